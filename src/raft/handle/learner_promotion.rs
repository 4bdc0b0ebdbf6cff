//! Decides whether a learner has caught up, and makes it a voter.

use std::collections::BTreeSet;

use openraft::ChangeMembers;

use super::RaftHandle;
use super::status::{MemberInfo, RaftStatus};
use crate::raft::types::NodeId;
use crate::raft::types::errors::AdminError;

/// Maximum lag of a learner that is promoted, in log entries.
const PROMOTE_LAG_MAX: u64 = 1000;

impl RaftStatus {
    /// Returns whether the leader has reached `member`, and it lags by at most 1,000 entries. A voter that
    /// does not respond would weaken the quorum.
    pub fn has_caught_up(&self, member: &MemberInfo) -> bool {
        let is_close =
            |matched| matched > 0 && self.last_log_index.saturating_sub(matched) <= PROMOTE_LAG_MAX;
        member.matched.is_some_and(is_close)
    }
}

impl RaftHandle {
    /// Makes a learner a voter. Errors: `Refused` with the lag if the learner was never reached or lags by
    /// more than 1,000 entries; `Refused` for a read replica.
    pub async fn promote(&self, id: NodeId) -> Result<(), AdminError> {
        let metrics = self.complete_change().await?;
        // For a member that is already a voter, this only waits until the change is committed.
        let learner = metrics.members.iter().find(|m| m.id == id && !m.voter);
        if let Some(replica) = learner.filter(|m| m.node.read_replica) {
            let reason = format!(
                "a read replica is never promoted. Next: stop it, run `kvctl member remove {}`, and add it \
                 again with an empty data directory and without --read-replica",
                replica.node.name
            );
            return Err(AdminError::Refused { reason, lag: None });
        }
        if let Some(matched) = learner
            .filter(|m| !metrics.has_caught_up(m))
            .and_then(|m| m.matched)
        {
            let lag = metrics.last_log_index.saturating_sub(matched);
            let reason = format!(
                "member {id} lags by {lag} log entries; start it if it is down, and wait until it has \
                 caught up"
            );
            return Err(AdminError::Refused {
                reason,
                lag: Some(lag),
            });
        }
        self.check_majority(&metrics, &[id], &[]).await?;
        self.change(&metrics, ChangeMembers::AddVoterIds(BTreeSet::from([id])), true)
            .await
    }
}
