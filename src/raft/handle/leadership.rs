//! Chooses a successor, and transfers leadership to it. `leadership/rank.rs` ranks the members.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nezha_api::peer::IdentifyResponse;
use openraft::{RaftMetrics, ServerState};

use super::RaftHandle;
use super::status::{MemberInfo, RaftStatus};
use crate::types::errors::AdminError;
use crate::leadership::rank::{Handicap, rank};
use crate::types::{NodeId, TypeConfig};

/// Maximum time for another member to become leader after a transfer, and the interval of the checks.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(5);
const TRANSFER_INTERVAL: Duration = Duration::from_millis(5);
/// Time for the successor of a leader with corrupt files to receive the whole log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// A voter that lacks more committed entries is no better leader: writes would wait until it has caught up.
const LAG_MAX: u64 = 1000;
/// A leader with a slow or hanging disk needs a successor whose syncs are this many times faster.
const SPEEDUP_MIN: u32 = 4;

impl RaftHandle {
    /// Returns why this member should not lead.
    pub fn handicap(&self) -> Handicap {
        Handicap::of(&self.local.describe())
    }

    /// Returns for how long the log has waited for the disk, if this is longer than an election timeout.
    pub fn disk_hang(&self) -> Option<Duration> {
        self.local.disk_latency().hanging
    }

    /// Records whether this member would reject puts as the leader.
    pub fn set_lacks_space(&self, lacks_space: bool) {
        self.local.lacks_space.store(lacks_space, Ordering::Relaxed);
    }

    /// Sets whether this member starts an election after its timeout. It accepts a transfer in either case.
    pub fn set_may_campaign(&self, may_campaign: bool) {
        self.raft.runtime_config().elect(may_campaign);
    }

    /// Transfers leadership to `target`, or to the best other voter. Returns the new leader.
    pub async fn transfer_leader(&self, target: Option<NodeId>) -> Result<NodeId, AdminError> {
        let (metrics, own) = (self.metrics(), self.handicap());
        if target == Some(*self.raft.node_id()) && metrics.role == ServerState::Leader {
            return Ok(*self.raft.node_id());
        }
        let problem = |_: &MemberInfo, state: &IdentifyResponse| match Handicap::of(state) {
            Handicap::None | Handicap::SlowDisk | Handicap::NoSpace => None,
            handicap if handicap.is_better_than(own) => None,
            Handicap::Unreachable => Some("is unreachable; start it, or choose another member".to_owned()),
            handicap => Some(format!("{handicap}; choose another member")),
        };
        self.transfer_to_best(&metrics, target, problem).await
    }

    /// Transfers leadership to the best other voter, if it is better than this member. Returns the new
    /// leader. Errors: `Refused` if none is.
    pub async fn transfer_to_better(&self) -> Result<NodeId, AdminError> {
        let (metrics, own, disk) = (self.metrics(), self.handicap(), self.local.disk_latency());
        let own_sync = match own {
            Handicap::HangingDisk => disk.hanging,
            Handicap::SlowDisk => disk.slow,
            _ => Some(Duration::MAX),
        };
        let problem = |voter: &MemberInfo, state: &IdentifyResponse| {
            let handicap = Handicap::of(state);
            if !handicap.is_better_than(own) {
                Some(handicap.to_string())
            } else if Some(Duration::from_millis(state.sync_ms_max) * SPEEDUP_MIN) > own_sync {
                Some("has no faster disk".to_owned())
            } else {
                // A leader in the minority serves nothing.
                let lags = voter.matched.unwrap_or(0) + LAG_MAX < metrics.committed;
                (lags && own != Handicap::Minority).then(|| "lags".to_owned())
            }
        };
        self.transfer_to_best(&metrics, None, problem).await
    }

    /// Transfers leadership to the best of the voters for which `problem` returns `None`.
    async fn transfer_to_best(
        &self,
        metrics: &RaftStatus,
        target: Option<NodeId>,
        problem: impl Fn(&MemberInfo, &IdentifyResponse) -> Option<String>,
    ) -> Result<NodeId, AdminError> {
        if metrics.role != ServerState::Leader {
            let leader = metrics.leader.clone();
            return Err(AdminError::NotLeader { leader });
        }
        let me = *self.raft.node_id();
        let is_wanted = |m: &&MemberInfo| m.voter && m.id != me && target.is_none_or(|id| id == m.id);
        let mut voters = Vec::from_iter(metrics.members.iter().filter(is_wanted));
        // A voter that does not respond has the fewest entries, and so rarely delays the search.
        voters.sort_by_key(|voter| Reverse(voter.matched));
        let (mut problems, mut ranks) = (Vec::new(), Vec::new());
        for voter in voters {
            let state = self.network.describe(voter.id, &voter.node).await;
            let mut problem = problem(voter, &state);
            if problem.is_none()
                && self
                    .may_wait_at_corruption(voter.id, metrics.last_log_index)
                    .await
            {
                let text =
                    "lags, and the leader has corrupt files; wait for the repair, or choose another member";
                problem = Some(text.to_owned());
            }
            match problem {
                Some(problem) => problems.push(format!("{} {problem}", voter.node.name)),
                None => ranks.push(rank(&state, voter.matched.unwrap_or(0))),
            }
            if matches!(ranks.last(), Some((Handicap::None, ..))) {
                break;
            }
        }
        let reason = match (ranks.into_iter().min(), target) {
            (Some((.., to)), _) => return self.transfer_to(to).await,
            _ if !problems.is_empty() => problems.join(". "),
            (_, Some(id)) if metrics.is_read_replica(id) => {
                format!("member {id} is a read replica; choose a voter")
            }
            (_, Some(id)) => format!("member {id} is not a voter; promote it first"),
            (_, None) => "the cluster has no other voter".to_owned(),
        };
        Err(AdminError::Refused { reason, lag: None })
    }

    async fn transfer_to(&self, to: NodeId) -> Result<NodeId, AdminError> {
        let unknown = |reason| AdminError::Unknown { reason };
        self.contact.expect_successor();
        let started = self.raft.trigger().transfer_leader(to).await;
        started.map_err(|error| unknown(error.to_string()))?;
        // The metrics of Raft do not change while its disk hangs.
        let successor = async {
            loop {
                match self.contact.current_leader() {
                    Some(leader) if leader != *self.raft.node_id() => return leader,
                    _ => tokio::time::sleep(TRANSFER_INTERVAL).await,
                }
            }
        };
        match tokio::time::timeout(TRANSFER_DEADLINE, successor).await {
            Ok(leader) if leader == to => Ok(to),
            Ok(other) => Err(AdminError::Refused {
                reason: format!("member {to} did not become leader; the leader is member {other}"),
                lag: None,
            }),
            Err(_) => Err(unknown(format!(
                "no other member became leader within {TRANSFER_DEADLINE:?}"
            ))),
        }
    }

    /// Returns whether this leader has corrupt files, and member `id` does not reach `index` in time.
    /// A transfer to a member that needs a corrupt entry would fail, and stop all writes.
    async fn may_wait_at_corruption(&self, id: NodeId, index: u64) -> bool {
        let has_matched = |member: &MemberInfo| member.id == id && member.matched >= Some(index);
        let caught_up = async {
            while !self.metrics().members.iter().any(has_matched) {
                tokio::time::sleep(CATCH_UP_TIMEOUT / 20).await;
            }
        };
        let is_corrupt = !self.store.marks().corrupt_files().is_empty();
        is_corrupt && tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err()
    }

    /// Transfers leadership before a stop, if this member has it. First waits for at most `limit` until the
    /// log is committed: the successor might discard entries that it has not received yet. Returns `false` if
    /// the transfer has failed.
    pub async fn resign(&self, limit: Duration) -> bool {
        self.network.identity().is_stopping.store(true, Ordering::Relaxed);
        let is_settled = |m: &RaftMetrics<TypeConfig>| {
            self.contact.leader(m).is_none_or(|leader| leader.node_id != m.id)
                || m.local_committed.map(|id| id.index) >= m.last_log_index
        };
        let wait = self.raft.wait(Some(limit));
        // After a timeout, the transfer is still better than an election.
        let _ = wait.metrics(is_settled, "the log is committed").await;
        if self.metrics().role == ServerState::Leader
            && let Err(error) = self.transfer_leader(None).await
        {
            tracing::warn!(%error, "leadership transfer failed; the other members will elect a leader");
            return false;
        }
        true
    }
}
