//! What scans, watches, leases and transactions have in common.

use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::time::Instant;

use crate::call::{Call, Effect, Scope};
use crate::failure::{Class, Failure};
use crate::fork::ProcessLocal;

/// A state that several calls share. It belongs to one process, and any thread may close it.
pub(crate) struct Handle<S> {
    name: &'static str,
    open: ProcessLocal<Mutex<Option<Open<S>>>>,
}

struct Open<S> {
    scope: Scope,
    state: Arc<S>,
}

impl<S> Handle<S> {
    /// `client` is the scope of the client, whose end also closes the handle.
    pub(crate) fn new(client: &Scope, name: &'static str, state: S) -> Self {
        let scope = Scope {
            runtime: client.runtime.clone(),
            closed: client.closed.child_token(),
            name,
        };
        let state = Arc::new(state);
        let open = ProcessLocal::new(Mutex::new(Some(Open { scope, state })));
        Self { name, open }
    }

    pub(crate) fn state(&self) -> Result<Arc<S>, Failure> {
        self.with_open(|open| open.state.clone())
    }

    pub(crate) fn call<T, F>(
        &self,
        effect: Effect,
        deadline: Instant,
        future: impl FnOnce(Arc<S>) -> F,
    ) -> Result<Call, Failure>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        self.with_open(|open| open.scope.call(effect, deadline, future(open.state.clone())))
    }

    /// Ends the running calls. The last of them drops the state.
    pub(crate) fn close(&self) {
        if let Some(open) = self.open.get().and_then(|open| open.lock().take()) {
            open.scope.closed.cancel();
        }
    }

    /// Whether the handle or its client was closed in this process.
    pub(crate) fn is_closed(&self) -> bool {
        self.open.get().is_some() && self.with_open(|_| ()).is_err()
    }

    fn with_open<T>(&self, using: impl FnOnce(&Open<S>) -> T) -> Result<T, Failure> {
        let name = self.name;
        let inherited = || format!("the {name} was started before a fork, and belongs to the parent process");
        let open = self.open.get().ok_or_else(|| Class::Error.with(inherited()))?;
        match &*open.lock() {
            None => Err(Failure::closed(name)),
            Some(open) if open.scope.closed.is_cancelled() => Err(Failure::closed("client")),
            Some(open) => Ok(using(open)),
        }
    }
}

/// What a scan or a watch has received, until Python takes it. Were it the result of a call, it would be lost
/// whenever that call is canceled just as it finishes.
pub(crate) struct Inbox<T> {
    pub(crate) items: Vec<T>,
    /// The revision that a scan reads, or up to which a watch has received all events.
    pub(crate) revision: u64,
}

impl<T> Inbox<T> {
    pub(crate) fn new() -> Mutex<Self> {
        let items = Vec::new();
        Mutex::new(Self { items, revision: 0 })
    }

    pub(crate) fn take(&mut self) -> (Vec<T>, u64) {
        (std::mem::take(&mut self.items), self.revision)
    }
}
