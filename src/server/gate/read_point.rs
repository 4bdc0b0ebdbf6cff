//! Decides how long a call waits for a leader, and for this member to be ready to read its own files.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_raft::ReadError;
use nezha_store::txn::Refusal;
use tokio::time::{Instant, timeout_at};

use super::call_context::CallContext;
use super::refusal::refusal_error;
use crate::node_state::{LeaderInfo, Readiness};

/// Shortest and longest pause before a call is repeated at the same leader.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(50);

/// The attempts of a call that needs a leader.
pub struct LeaderSearch {
    started: Instant,
    /// The leader before the last attempt.
    pub(crate) info: Arc<LeaderInfo>,
    /// End of the first failed attempt at this leader.
    failing_since: Option<Instant>,
    /// Doubles with each attempt at the same leader.
    pause: Duration,
}

impl Readiness {
    /// Like [`Readiness::wait_readable`], for a read of keys. Errors: also IMPORTING.
    pub(crate) async fn read_point(&self, is_stale: bool, call: &CallContext) -> Result<u64, CallError> {
        let revision = self.wait_readable(is_stale, call).await?;
        self.check_not_importing().map(|()| revision)
    }

    /// Checks that no import is unfinished. A client would conclude that the keys and leases that are still
    /// missing were deleted. Errors: IMPORTING.
    pub(crate) fn check_not_importing(&self) -> Result<(), CallError> {
        if self.store.system().is_importing() {
            return Err(refusal_error(Refusal::Importing));
        }
        Ok(())
    }

    /// Waits until this member may serve a read. Returns a revision: the read sees all writes up to it. A
    /// linearizable read waits for a leader like a forwarded call.
    ///
    /// Errors: NOT_LEADER, NO_LEADER, TIMED_OUT, NOT_READY, STOPPING. Those of a follower name the leader.
    pub async fn wait_readable(&self, is_stale: bool, call: &CallContext) -> Result<u64, CallError> {
        self.check_has_keys()?;
        if is_stale {
            self.check_local_read()?;
            return self.wait_known_revision(call.deadline).await;
        }
        self.wait_acknowledged(call).await
    }

    /// Waits until this member has applied all acknowledged writes, even if its keys are wrong. Returns its
    /// revision.
    pub(crate) async fn wait_acknowledged(&self, call: &CallContext) -> Result<u64, CallError> {
        let mut search = self.search_leader();
        loop {
            let error = match timeout_at(call.deadline, self.raft_reader.read_barrier()).await {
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
    pub(crate) fn search_leader(&self) -> LeaderSearch {
        LeaderSearch {
            started: Instant::now(),
            info: self.responder.leader_info(),
            failing_since: None,
            pause: RETRY_PAUSE_MIN,
        }
    }

    /// Waits until the next attempt of a call may find a leader. Returns `false` if the call waits no longer.
    ///
    /// Each call waits while this member [expects a leader](Readiness::expects_leader) or may be losing one,
    /// and a call of the etcd API for up to [`nezha_raft::Timing::leader_wait`] in any case.
    pub(crate) async fn wait_for_leader(&self, call: &CallContext, search: &mut LeaderSearch) -> bool {
        let changed = self.leader_changed.notified();
        let now = Instant::now();
        let info = self.responder.leader_info();
        let has_leader = info.leader.is_some();
        let is_new = has_leader && info != search.info;
        let failing_since = *search.failing_since.get_or_insert(now);
        let may_change = has_leader && self.may_replace_leader(failing_since);
        let until = if call.may_forward() && (is_new || may_change || self.expects_leader(&info)) {
            call.deadline
        } else if call.waits_for_leader() {
            search.started + self.raft.timing().leader_wait()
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
        if info == search.info {
            search.pause = (search.pause * 2).min(RETRY_PAUSE_MAX);
        } else {
            search.pause = RETRY_PAUSE_MIN;
            search.failing_since = None;
        }
        search.info = info;
        true
    }

    /// Whether an election may replace the leader that has served no call since `failing_since`. If the
    /// leader still sends heartbeats, or if this member reaches no majority, the client must try another one.
    fn may_replace_leader(&self, failing_since: Instant) -> bool {
        // The last messages of a dead leader may still be on their way.
        let silent_from = failing_since + self.raft.timing().heartbeat;
        self.raft.may_reach_majority() && !self.raft.leader_contact().has_heard_leader_since(silent_from)
    }
}
