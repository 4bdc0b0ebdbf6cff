//! Refuses membership changes that would leave the cluster without a quorum.

use futures::future::join_all;

use super::membership::RaftMembership;
use super::status::{MemberInfo, RaftStatus};
use crate::types::NodeId;
use crate::types::errors::AdminError;

impl RaftMembership {
    /// Rejects a change unless a majority of the resulting voters responds. Without a majority, no further
    /// write or membership change could be committed. Waits about one second.
    pub(super) async fn check_majority(
        &self,
        metrics: &RaftStatus,
        added: &[NodeId],
        removed: &[NodeId],
    ) -> Result<(), AdminError> {
        let me = *self.raft.node_id();
        let is_voter = |m: &&MemberInfo| (m.voter || added.contains(&m.id)) && !removed.contains(&m.id);
        let voters: Vec<&MemberInfo> = metrics.members.iter().filter(is_voter).collect();
        // A member without a store acknowledges no entry.
        let is_live = async |voter: &MemberInfo| {
            let state = self.network.describe(voter.id, &voter.node).await;
            state.initialized && !state.is_discarded
        };
        let responds = join_all(
            voters
                .iter()
                .map(async |voter| voter.id == me || is_live(voter).await),
        )
        .await;
        let names = |live: bool| {
            let chosen = voters
                .iter()
                .zip(&responds)
                .filter(|(_, responds)| **responds == live);
            let names: Vec<&str> = chosen.map(|(voter, _)| voter.node.name.as_str()).collect();
            names.join(", ")
        };
        if responds.iter().filter(|responds| **responds).count() * 2 > voters.len() {
            return Ok(());
        }
        let silent = names(false);
        Err(AdminError::Refused {
            reason: format!(
                "the new voters would have no live majority (responding: {}; not responding: {silent}). \
                 Next: start {silent} again, or remove it first; then repeat this change",
                names(true),
            ),
            lag: None,
        })
    }
}
