//! A watch, which Python reads one update at a time.

use std::time::Duration;

use nezha_client::ClientError;
use nezha_client::etcd::WatchCreateRequest;
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::time::{Instant, timeout_at};

use crate::arguments::{Data, Revision, Seconds, WAIT_MAX};
use crate::call::{Call, Effect};
use crate::calls::Calls;
use crate::failure::Failure;
use crate::handle::{Handle, Inbox};
use crate::rows::Event;

#[pyclass(frozen)]
pub(crate) struct Watch {
    handle: Handle<State>,
    /// When the watch must have started.
    deadline: Instant,
}

struct State {
    watch: tokio::sync::Mutex<nezha_client::Watch>,
    inbox: Mutex<Inbox<Event>>,
}

#[pymethods]
impl Watch {
    #[new]
    fn new(calls: &Calls, key: Option<Data>, prefix: Option<Data>, start: Revision) -> PyResult<Watch> {
        let (key, range_end) = match (key, prefix) {
            (Some(key), None) => (key.0, Default::default()),
            (None, Some(prefix)) => nezha_client::prefix_range(&prefix.0),
            _ => return Err(PyValueError::new_err("a watch needs either a key or a prefix")),
        };
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: start.0.cast_signed(),
            ..WatchCreateRequest::default()
        };
        let state = State {
            watch: calls
                .client
                .with_timeout(calls.timeout, None)
                .watch(request)
                .into(),
            inbox: Inbox::new(),
        };
        Ok(Watch {
            handle: Handle::new(&calls.scope, "watch", state),
            deadline: calls.deadline,
        })
    }

    /// Waits until a member has accepted the watch, and returns the revision after which it starts.
    fn start(&self) -> Result<Call, Failure> {
        self.handle.call(Effect::Read, self.deadline, |state| async move {
            let mut watch = state.watch.lock().await;
            watch.start().await?;
            state.inbox.lock().revision = watch.revision();
            Ok(watch.revision())
        })
    }

    /// Waits until there are events to take, or for `timeout`.
    fn receive(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let timeout = timeout.map_or(Ok(WAIT_MAX), Seconds::timeout)?;
        // Running out of time is no error here, so the call's own deadline must never come first.
        let never = Instant::now() + 2 * WAIT_MAX;
        Ok(self.handle.call(Effect::Read, never, |state| async move {
            Ok(state.receive_for(timeout).await?)
        })?)
    }

    fn take(&self) -> Result<(Vec<Event>, u64), Failure> {
        Ok(self.handle.state()?.inbox.lock().take())
    }

    fn close(&self) {
        self.handle.close();
    }

    fn is_closed(&self) -> bool {
        self.handle.is_closed()
    }
}

impl State {
    async fn receive_for(&self, timeout: Duration) -> Result<(), ClientError> {
        let started = Instant::now();
        if let Ok(received) = timeout_at(started + timeout / 2, self.receive(false)).await {
            return received;
        }
        // The keys are quiet. A progress notification lets the watch's revision follow the store's.
        timeout_at(started + timeout, self.receive(true))
            .await
            .unwrap_or(Ok(()))
    }

    async fn receive(&self, wants_progress: bool) -> Result<(), ClientError> {
        let mut watch = self.watch.lock().await;
        if wants_progress {
            watch.request_progress();
        }
        while self.inbox.lock().items.is_empty() {
            let events = watch.next().await?.events;
            let mut inbox = self.inbox.lock();
            inbox.items.extend(events.into_iter().map(Event));
            inbox.revision = watch.revision();
        }
        Ok(())
    }
}
