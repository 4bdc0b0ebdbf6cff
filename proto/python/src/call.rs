//! A call that has not started yet, and the two ways of waiting for it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::failure::{Class, Failure};
use crate::fork::ProcessLocal;
use crate::mailbox::Mailbox;
use crate::runtime::Runtime;

/// How often a blocking call lets Python handle signals, such as Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// How long after its deadline a call is cut off. Until then, the Rust client can report the exact causes.
pub(crate) const DEADLINE_GRACE: Duration = Duration::from_millis(20);

/// A result that becomes a Python object once the caller holds the GIL.
type Output = Result<Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>, Failure>;

/// Whether a call that is cut off may have changed something.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    Read,
    Write,
}

/// Where calls run, and what ends them.
#[derive(Clone)]
pub(crate) struct Scope {
    pub(crate) runtime: Arc<Runtime>,
    /// Cancelled when the client is closed, or the scan or watch to which the calls belong.
    pub(crate) closed: CancellationToken,
    /// What `closed` belongs to.
    pub(crate) name: &'static str,
}

impl Scope {
    /// Returns a call that runs `future` until `deadline`.
    pub(crate) fn call<T, F>(&self, effect: Effect, deadline: Instant, future: F) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let closed = self.closed.clone();
        let name = self.name;
        let future = Box::pin(async move {
            let value = tokio::select! {
                biased;
                result = future => result?,
                () = closed.cancelled() => return Err(effect.closed(name)),
                () = tokio::time::sleep_until(deadline + DEADLINE_GRACE) => return Err(effect.timed_out()),
            };
            Ok(Box::new(move |py: Python<'_>| value.into_py_any(py)) as Box<_>)
        });
        Call {
            effect,
            state: ProcessLocal::new(Mutex::new(State::New(self.runtime.clone(), future))),
        }
    }
}

impl Effect {
    fn closed(self, what: &str) -> Failure {
        match self {
            Effect::Read => Failure::closed(what),
            Effect::Write => unknown_outcome("the client was closed"),
        }
    }

    pub(crate) fn timed_out(self) -> Failure {
        match self {
            Effect::Read => Class::Unavailable.with("no member served the request in time"),
            Effect::Write => unknown_outcome("no member responded in time"),
        }
    }
}

fn unknown_outcome(cause: &str) -> Failure {
    let advice = "the write may or may not take effect, so read before you repeat it";
    Class::OutcomeUnknown.with(format!("{cause}; {advice}"))
}

/// A call, which runs once.
#[pyclass(frozen)]
pub(crate) struct Call {
    effect: Effect,
    state: ProcessLocal<Mutex<State>>,
}

enum State {
    New(Arc<Runtime>, BoxFuture<'static, Output>),
    Started(Started),
    Over,
}

/// A call in the background, which ends when this is dropped.
struct Started {
    _runtime: Arc<Runtime>,
    task: Option<JoinHandle<()>>,
    output: oneshot::Receiver<Output>,
}

impl Drop for Started {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

#[pymethods]
impl Call {
    /// Runs the call on this thread, without the GIL.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let State::New(runtime, mut future) = self.replace(State::Over) else {
            return self.finish(py, None);
        };
        loop {
            match py.detach(|| runtime.block_on(run_briefly(&mut future))) {
                None => return self.finish(py, None),
                Some(None) => py.check_signals()?,
                Some(output) => return self.finish(py, output),
            }
        }
    }

    /// Runs the call in the background. The mailbox receives `number` when [`Call::result`] is ready.
    fn start(&self, mailbox: &Mailbox, number: u64) {
        let notice = mailbox.notice(number);
        let State::New(runtime, future) = self.replace(State::Over) else {
            return;
        };
        let (sender, output) = oneshot::channel();
        let task = runtime.spawn(async move {
            let _ = sender.send(future.await);
            drop(notice);
        });
        self.replace(State::Started(Started {
            _runtime: runtime,
            task,
            output,
        }));
    }

    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self.replace(State::Over) {
            State::Started(mut started) => self.finish(py, started.output.try_recv().ok()),
            State::New(..) | State::Over => self.finish(py, None),
        }
    }

    fn cancel(&self) {
        self.replace(State::Over);
    }
}

/// Returns the output of `future`, or `None` after [`SIGNAL_INTERVAL`].
async fn run_briefly(future: &mut BoxFuture<'static, Output>) -> Option<Output> {
    // Unlike tokio's `timeout`, this never ends right after polling the future. If parts of it had just
    // yielded, `block_on` would drop their wakers, and they would never run again.
    tokio::select! {
        biased;
        () = tokio::time::sleep(SIGNAL_INTERVAL) => None,
        output = future => Some(output),
    }
}

impl Call {
    fn replace(&self, next: State) -> State {
        let state = self.state.get();
        state.map_or(State::Over, |state| std::mem::replace(&mut state.lock(), next))
    }

    /// `output` is missing if the runtime has ended first.
    fn finish(&self, py: Python<'_>, output: Option<Output>) -> PyResult<Py<PyAny>> {
        output.ok_or_else(|| self.effect.closed("client"))??(py)
    }
}
