//! Decides how long a call waits: for a leader, and until this member may read its own files.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_raft::ReadError;
use nezha_store::txn::Refusal;
use tokio::time::{Instant, timeout_at};

use super::call_context::CallContext;
use super::refusal::refusal_error;
use crate::node_state::{LeaderInfo, Readiness};

/// Maximum time for which a call of the etcd API waits until its member has started, and again until there is
/// a leader. etcd waits too, so its clients do not repeat writes. Longer than a normal election, and shorter
/// than Patroni's timeout of 1.7 s.
pub const LEADER_WAIT: Duration = Duration::from_millis(1500);
/// Maximum time for which other calls are repeated at a leader that does not serve them. The members need it
/// to notice that its process has ended.
const RETRY_WAIT: Duration = Duration::from_millis(200);
/// Shortest and longest pause before a call is repeated at the same leader.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(50);

/// The attempts of a call that needs a leader.
pub struct LeaderSearch {
    started: Instant,
    /// The leader before the last attempt.
    pub info: Arc<LeaderInfo>,
    /// Doubles with each attempt at the same leader.
    pause: Duration,
}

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
        let mut search = self.search_leader();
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
            if !lacks_leader || !self.wait_for_leader(call, &mut search).await {
                return Err(self.responder.read_error(&error));
            }
            self.check_not_stopping()?;
        }
    }

    /// Starts the attempts of a call.
    pub fn search_leader(&self) -> LeaderSearch {
        LeaderSearch {
            started: Instant::now(),
            info: self.responder.leader_info(),
            pause: RETRY_PAUSE_MIN,
        }
    }

    /// Waits until the next attempt of a call may find a leader. Returns `false` if the call waits no longer.
    ///
    /// Each call waits while this member [expects a leader](Readiness::expects_leader), and a call of the
    /// etcd API for up to [`LEADER_WAIT`] in any case.
    pub async fn wait_for_leader(&self, call: &CallContext, search: &mut LeaderSearch) -> bool {
        let (changed, now) = (self.leader_changed.notified(), Instant::now());
        let info = self.responder.leader_info();
        let has_leader = info.leader.is_some();
        let is_new = has_leader && info != search.info;
        let until = if call.may_forward() && (is_new || self.expects_leader()) {
            call.deadline
        } else if call.waits_for_leader() {
            search.started + LEADER_WAIT
        } else if call.may_forward() && has_leader {
            search.started + RETRY_WAIT
        } else {
            now
        };
        // The last attempt must have time to fail with its own error.
        let until = until.min(call.deadline - RETRY_PAUSE_MAX);
        if now >= until {
            return false;
        }
        if !is_new {
            let _ = timeout_at(if has_leader { now + search.pause } else { until }, changed).await;
        }
        let info = self.responder.leader_info();
        search.pause = if info == search.info {
            (search.pause * 2).min(RETRY_PAUSE_MAX)
        } else {
            RETRY_PAUSE_MIN
        };
        search.info = info;
        true
    }
}
