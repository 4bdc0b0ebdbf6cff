//! Decides whether a learner has caught up, and makes it a voter.

use std::collections::BTreeSet;

use openraft::ChangeMembers;

use super::membership::RaftMembership;
use super::status::{MemberInfo, RaftStatus};
use crate::types::NodeId;
use crate::types::errors::AdminError;

/// A learner is promoted only if it is at most this many log entries behind.
const PROMOTE_LAG_MAX: u64 = 1000;
/// The promotion lag limit in bytes of committed log. Writes may have to wait until the new voter has
/// received this much.
const PROMOTE_LAG_BYTES_MAX: u64 = 64 << 20;

impl RaftMembership {
    /// Returns whether the leader has reached `member`, and it lags by at most 1,000 entries and 64 MiB.
    /// A voter that does not respond would weaken the quorum.
    pub fn has_caught_up(&self, metrics: &RaftStatus, member: &MemberInfo) -> bool {
        let log = self.store.log();
        let is_close = |matched| {
            matched > 0
                && metrics.last_log_index.saturating_sub(matched) <= PROMOTE_LAG_MAX
                && log.bytes_since(matched) <= log.bytes_since(metrics.committed) + PROMOTE_LAG_BYTES_MAX
        };
        !member.is_unstarted() && member.matched.is_some_and(is_close)
    }

    /// Makes a learner a voter. Errors: `Refused` with the lag if the learner has not caught up;
    /// `Refused` for a read replica.
    pub async fn promote(&self, id: NodeId) -> Result<(), AdminError> {
        let metrics = self.complete_change().await?;
        // For a member that is already a voter, this only waits until the change is committed.
        let learner = metrics.members.iter().find(|m| m.id == id && !m.voter);
        if let Some(replica) = learner.filter(|m| m.node.read_replica) {
            let reason = format!(
                "a read replica is never promoted. Next: stop it, run `{}`, and add it again with an empty \
                 data directory and without --read-replica",
                nezha_support::shell::member_remove(&replica.node.name)
            );
            return Err(AdminError::Refused { reason, lag: None });
        }
        if let Some(matched) = learner
            .filter(|m| !self.has_caught_up(&metrics, m))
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
