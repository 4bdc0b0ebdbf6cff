//! A lease that renews itself, and that may hold a lock.

use std::time::Duration;

use bytes::Bytes;
use nezha_client::{Client, ClientError, ClientOptions, Session};
use pyo3::prelude::*;
use tokio::sync::watch::{Receiver, Sender};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::arguments::{Data, Seconds, WAIT_MAX};
use crate::call::{Call, DEADLINE_GRACE, Effect};
use crate::calls::Calls;
use crate::failure::{Class, Failure};
use crate::handle::Handle;

/// A task owns the lease until it is released or this object is dropped.
#[pyclass(frozen)]
pub(crate) struct Lease {
    handle: Handle<State>,
    timeout: Duration,
    /// When the lease and its lock must have been acquired.
    deadline: Instant,
}

struct State {
    /// Its sender is dropped once the lease has been revoked.
    stage: Receiver<Stage>,
    released: DropGuard,
}

#[derive(Clone)]
enum Stage {
    Granting,
    /// Others are ahead in the lock's queue.
    Waiting,
    Held(Holding),
    Ended(Failure),
}

/// The lease's id, and the key and the revision of its lock, if it has one.
type Holding = (i64, Bytes, u64);

#[pymethods]
impl Lease {
    #[new]
    fn new(calls: &Calls, ttl: Seconds, lock: Option<Data>) -> PyResult<Lease> {
        let (stages, stage) = tokio::sync::watch::channel(Stage::Granting);
        let released = CancellationToken::new();
        let owner = Owner {
            client: calls.client.clone(),
            ttl: ttl.ttl()?,
            lock: lock.map(|name| name.0),
            stages,
        };
        calls.scope.runtime.spawn(owner.run(released.clone()));
        let released = released.drop_guard();
        Ok(Lease {
            handle: Handle::new(&calls.scope, "lease", State { stage, released }),
            timeout: calls.timeout,
            deadline: calls.deadline,
        })
    }

    /// Waits until the lease has been granted, and has its lock.
    fn acquire(&self) -> Result<Call, Failure> {
        let deadline = self.deadline;
        let seconds = self.timeout.as_secs_f64();
        self.handle.call(Effect::Read, deadline, |state| async move {
            let mut stage = state.stage.clone();
            let is_decided = |stage: &Stage| matches!(stage, Stage::Held(_) | Stage::Ended(_));
            drop(timeout_at(deadline, stage.wait_for(is_decided)).await);
            match state.stage.borrow().clone() {
                Stage::Granting => Err(Effect::Read.timed_out()),
                Stage::Waiting => {
                    Err(Class::Locked.with(format!("the lock was not free within {seconds} s")))
                }
                Stage::Held(holding) => Ok(holding),
                Stage::Ended(failure) => Err(failure),
            }
        })
    }

    fn is_held(&self) -> bool {
        let state = self.handle.state();
        state.is_ok_and(|state| matches!(*state.stage.borrow(), Stage::Held(_)))
    }

    /// Raises `Lost` if the lease or its lock has ended by itself.
    fn check(&self) -> Result<(), Failure> {
        match self.handle.state().map(|state| state.stage.borrow().clone()) {
            Ok(Stage::Ended(failure)) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns true once the lease or its lock has ended by itself, and false after `limit`.
    fn wait_lost(&self, limit: Option<Seconds>) -> PyResult<Call> {
        let end = Instant::now() + limit.map_or(Ok(WAIT_MAX), Seconds::timeout)?;
        Ok(self.handle.call(Effect::Read, end, |state| async move {
            let mut stage = state.stage.clone();
            let ending = stage.wait_for(|stage| matches!(stage, Stage::Ended(_)));
            Ok(timeout_at(end, ending).await.is_ok())
        })?)
    }

    /// Starts to revoke the lease, and returns the call that waits for this. `None` if the lease belongs to
    /// another process or a closed client.
    fn release(&self) -> Option<Call> {
        // After a failed acquisition, the caller's time may be used up.
        let patience = if self.is_held() {
            self.timeout
        } else {
            DEADLINE_GRACE
        };
        self.handle.state().ok()?.released.token().cancel();
        let revoked = |state: std::sync::Arc<State>| async move {
            let mut stage = state.stage.clone();
            drop(timeout(patience, stage.wait_for(|_| false)).await);
            Ok(())
        };
        self.handle
            .call(Effect::Read, Instant::now() + WAIT_MAX, revoked)
            .ok()
    }

    fn close(&self) {
        self.handle.close();
    }
}

/// The task behind a [`Lease`].
struct Owner {
    /// Has the deadline for the grant.
    client: Client,
    ttl: Duration,
    lock: Option<Bytes>,
    stages: Sender<Stage>,
}

impl Owner {
    async fn run(self, released: CancellationToken) {
        // A member that hangs must not use up the TTL.
        let timeout = ClientOptions::default().timeout.min(self.ttl / 2);
        let renewing = self
            .client
            .with_timeout(timeout.max(Duration::from_secs(1)), None);
        let grant = self.client.lease_grant(self.ttl.as_secs_f64().ceil() as i64, 0);
        let session = match Session::new(renewing, grant, |_| {}).await {
            Ok(session) => session,
            Err(error) => return self.fail(error),
        };
        released.run_until_cancelled(self.hold(&session)).await;
        // The holder of a lost lock still has the grace period to stop its work.
        released.cancelled().await;
        // If this fails, the lease expires.
        let _ = session.close().await;
    }

    async fn hold(&self, session: &Session) {
        let cause = match &self.lock {
            None => {
                self.stages
                    .send_replace(Stage::Held((session.lease(), Bytes::new(), 0)));
                session.lost().await
            }
            Some(name) => {
                self.stages.send_replace(Stage::Waiting);
                let lock = match session.lock(name).await {
                    Ok(lock) => lock,
                    Err(error) => return self.fail(error),
                };
                let key = Bytes::copy_from_slice(lock.key());
                self.stages
                    .send_replace(Stage::Held((session.lease(), key, lock.fencing_token())));
                lock.lost().await
            }
        };
        self.stages
            .send_replace(Stage::Ended(Class::Lost.with(cause.to_string())));
    }

    /// Reports a failed acquisition. Whatever it has left behind ends with the lease, so a retry is safe.
    fn fail(&self, error: ClientError) {
        let mut failure = Failure::from(error);
        if failure.class == Class::OutcomeUnknown {
            failure.class = Class::Unavailable;
        }
        self.stages.send_replace(Stage::Ended(failure));
    }
}
