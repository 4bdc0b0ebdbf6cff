//! Replaces a leader whose process has died, without waiting for the election timeout.
//!
//! When a follower's append stream closes, it tries to connect to the leader. If the connection is refused,
//! it asks the other voters to try too, and if a majority is refused, it transfers leadership to the best of
//! them on the old leader's behalf. A wrong guess is safe, because no read depends on a leader lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use nezha_api::peer::{ProbeLeaderResponse, TransferLeaderRequest};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::client::NetworkFactory;
use super::local_state::LocalState;
use crate::leadership::rank::rank;
use crate::state_machine::Raft;
use crate::types::codec::{log_id_from_peer, log_id_to_peer, vote_to_peer};
use crate::types::{LogId, NodeId, StoredMembership, Vote, is_quorum, is_voter};

/// The first retry pause is the heartbeat interval divided by this, and it doubles from there. Retries are
/// needed because an exiting process may close its connections before its listening port.
const FIRST_PAUSE_DIVISOR: u32 = 100;

/// Detects the end of the leader's process. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LeaderProbe {
    pub(crate) raft: Raft,
    pub(crate) network: NetworkFactory,
    pub(crate) local: Arc<LocalState>,
}

impl LeaderProbe {
    /// Runs until the runtime ends.
    pub(crate) async fn run(self) {
        let identity = self.network.identity();
        loop {
            identity.append_stream_ended.notified().await;
            let leader = self.vote();
            let timing = self.network.timing;
            let attempts = async {
                let mut pause = timing.heartbeat / FIRST_PAUSE_DIVISOR;
                while self.vote() == leader && !identity.has_append_stream() && !self.replace(leader).await {
                    sleep(pause).await;
                    pause *= 2;
                }
            };
            // If this times out, a normal election follows.
            let _ = timeout(timing.leader_timeout(), attempts).await;
        }
    }

    fn vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    fn membership(&self) -> Arc<StoredMembership> {
        self.raft.metrics().borrow_watched().membership_config.clone()
    }

    /// Checks whether this member follows the leader with this vote, and whether its port refuses.
    pub(super) async fn probe(&self, leader: Vote) -> ProbeLeaderResponse {
        let id = leader.leader_id.node_id;
        let membership = self.membership();
        let is_followed = leader.committed && id != *self.raft.node_id() && self.vote() == leader;
        let is_refused = match membership.membership().get_node(&id).filter(|_| is_followed) {
            Some(node) => self.network.is_refused_by(id, node).await,
            None => false,
        };
        match self.raft_state().await {
            Some((vote, last_log_id)) if is_refused && vote == leader => ProbeLeaderResponse {
                is_refused,
                last_log_id: last_log_id.as_ref().map(log_id_to_peer),
                member: Some(self.local.describe()),
            },
            _ => ProbeLeaderResponse::default(),
        }
    }

    /// Returns the vote and the last log id. Unlike the metrics, they include the last entries of the leader,
    /// and a vote that is being synced.
    async fn raft_state(&self) -> Option<(Vote, Option<LogId>)> {
        let (sender, state) = oneshot::channel();
        let read = self.raft.external_request(|state| {
            let _ = sender.send((*state.vote_ref(), state.log_ids.last().copied()));
        });
        read.await.ok()?;
        state.await.ok()
    }

    /// Returns whether the leader refuses a majority, and a successor has received the request to take over.
    async fn replace(&self, leader: Vote) -> bool {
        let me = *self.raft.node_id();
        let membership = self.membership();
        if !is_voter(&membership, me) {
            return false;
        }
        let own = self.probe(leader).await;
        if !own.is_refused {
            return false;
        }
        let others = membership
            .nodes()
            .filter(|(id, _)| ![me, leader.leader_id.node_id].contains(id) && is_voter(&membership, **id));
        // All followers must choose the same successor: a second one can depose the first and still lose.
        // Each of them therefore waits for all voters that are up, however far away they are.
        let requests = others
            .filter(|(id, _)| self.network.links.responds(**id))
            .map(|(id, node)| async move { (*id, self.network.probe_leader(*id, node, &leader).await) });
        let mut refused = BTreeMap::from([(me, own)]);
        let mut is_unanimous = true;
        for (id, response) in join_all(requests).await {
            match response {
                Some(response) if response.is_refused => _ = refused.insert(id, response),
                Some(_) => is_unanimous = false,
                None => {}
            }
        }
        // A voter that disagrees may already be the successor, whose vote request is on its way.
        if !is_unanimous && is_quorum(&membership, |id| refused.contains_key(&id)) {
            sleep(self.network.timing.heartbeat).await;
        }
        if self.raft_state().await.is_none_or(|(vote, _)| vote != leader) {
            return false;
        }
        let Some(to) = choose(&membership, &refused).or(planted!("depose-alone").then_some(me)) else {
            return false;
        };
        tracing::warn!(
            leader = leader.leader_id.node_id,
            successor = to,
            "leader refuses connections, replacing it"
        );
        let last_log_id = refused[&to].last_log_id;
        if to == me {
            let request =
                openraft::raft::TransferLeaderRequest::new(leader, to, last_log_id.map(log_id_from_peer));
            return matches!(self.raft.handle_transfer_leader(request).await, Ok(Ok(())));
        }
        let request = TransferLeaderRequest {
            from_leader: Some(vote_to_peer(&leader)),
            to,
            last_log_id,
        };
        let node = membership
            .membership()
            .get_node(&to)
            .expect("the successor is a voter");
        self.network.request_transfer(node, request).await
    }
}

/// Returns the best of the refused voters for which a majority of them would vote.
fn choose(membership: &StoredMembership, refused: &BTreeMap<NodeId, ProbeLeaderResponse>) -> Option<NodeId> {
    let last = |voter: &ProbeLeaderResponse| voter.last_log_id.map(log_id_from_peer);
    let can_win = |candidate: &&ProbeLeaderResponse| {
        is_quorum(membership, |id| {
            refused
                .get(&id)
                .is_some_and(|voter| last(voter) <= last(candidate))
        })
    };
    let ranks = refused.values().filter(can_win).filter_map(|voter| {
        Some(rank(
            voter.member.as_ref().filter(|member| !member.is_discarded)?,
            voter.last_log_id.map_or(0, |id| id.index),
        ))
    });
    ranks.min().map(|(.., id)| id)
}

#[cfg(test)]
mod tests {
    use nezha_api::peer::{IdentifyResponse, LogId};
    use openraft::Membership;

    use super::*;

    /// Each refused voter has an id, the length of its log, and whether it is a tie-breaker.
    fn successor(voters: u64, refused: &[(NodeId, u64, bool)]) -> Option<NodeId> {
        let membership = Membership::new_with_defaults(vec![(1..=voters).collect()], 1..=voters);
        let refused = refused.iter().map(|&(node_id, index, is_tie_breaker)| {
            let member = IdentifyResponse {
                node_id,
                is_tie_breaker,
                initialized: true,
                ..Default::default()
            };
            let last_log_id = Some(LogId {
                term: 1,
                node: 1,
                index,
            });
            (
                node_id,
                ProbeLeaderResponse {
                    is_refused: true,
                    last_log_id,
                    member: Some(member),
                },
            )
        });
        choose(&StoredMembership::new(None, membership), &refused.collect())
    }

    #[test]
    fn the_successor_needs_a_majority_that_would_vote_for_it() {
        assert_eq!(successor(3, &[(2, 9, false)]), None);
        assert_eq!(successor(5, &[(2, 9, false), (3, 9, false)]), None);
        assert_eq!(successor(3, &[(2, 9, true), (3, 9, false)]), Some(3));
        assert_eq!(
            successor(3, &[(2, 9, true), (3, 8, false)]),
            Some(2),
            "only it can win"
        );
        assert_eq!(
            successor(5, &[(2, 9, true), (3, 8, false), (4, 8, false), (5, 7, false)]),
            Some(3)
        );
    }
}
