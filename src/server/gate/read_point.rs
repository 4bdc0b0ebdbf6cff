//! Decides how long a call waits: for a leader, and until this member may read its own files.

use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_raft::ReadError;
use nezha_store::txn::Refusal;
use tokio::time::{Instant, timeout_at};

use super::call_context::CallContext;
use super::refusal::refusal_error;
use crate::node_state::Readiness;

/// Maximum time for which a call of the etcd API waits until its member has started, and again until there is
/// a leader. etcd waits too, so its clients do not repeat writes. Longer than a normal election, and shorter
/// than Patroni's timeout of 1.7 s.
pub const LEADER_WAIT: Duration = Duration::from_millis(1500);
/// Interval at which a waiting call looks for a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Readiness {
    /// Like [`Readiness::wait_readable`], for a read of keys. Errors: also IMPORTING.
    pub async fn read_point(&self, is_stale: bool, call: &CallContext) -> Result<u64, CallError> {
        let revision = self.wait_readable(is_stale, call).await?;
        self.check_not_importing().map(|()| revision)
    }

    /// Checks that no import is unfinished. A client would conclude that the keys and leases that are still
    /// missing were deleted. Errors: IMPORTING.
    pub fn check_not_importing(&self) -> Result<(), CallError> {
        if self.store.is_importing() {
            return Err(refusal_error(Refusal::Importing));
        }
        Ok(())
    }

    /// Waits until this member may serve a read. Returns a revision: the read sees all writes up to it. A
    /// linearizable read waits for a leader like a forwarded call.
    ///
    /// Errors: NOT_LEADER, NO_LEADER, TIMED_OUT, NOT_READY, STOPPING. Those of a follower name the leader.
    pub async fn wait_readable(&self, is_stale: bool, call: &CallContext) -> Result<u64, CallError> {
        self.check_not_minority()?;
        if is_stale {
            self.check_local_read()?;
            return self.wait_known_revision(call.deadline).await;
        }
        let started = Instant::now();
        loop {
            let error = match timeout_at(call.deadline, self.raft.read_barrier()).await {
                Ok(Ok(())) => return Ok(self.store.index().revision()),
                Ok(Err(error)) => error,
                Err(_) => {
                    let what = "a read index, or this member to apply it";
                    return Err(self
                        .responder
                        .with_leader(errors::timed_out(&self.responder.name, what)));
                }
            };
            let lacks_leader = matches!(error, ReadError::NotLeader | ReadError::Unavailable { .. });
            if !lacks_leader || !self.wait_for_leader(call, started).await {
                return Err(self.responder.read_error(&error));
            }
            self.check_not_stopping()?;
        }
    }

    /// Pauses a call that has looked for a leader since `started`. Returns `false` if it waits no longer.
    /// Each call waits while leadership is being transferred, and a call of the etcd API for up to
    /// [`LEADER_WAIT`].
    pub async fn wait_for_leader(&self, call: &CallContext, started: Instant) -> bool {
        let is_expected = call.may_forward() && self.raft.is_leader_changing();
        let is_patient = call.waits_for_leader() && started.elapsed() < LEADER_WAIT;
        let may_wait = (is_expected || is_patient) && Instant::now() + RETRY_INTERVAL < call.deadline;
        if may_wait {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        may_wait
    }
}
