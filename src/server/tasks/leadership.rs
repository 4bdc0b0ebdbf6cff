//! Transfers leadership away from a leader whose keys differ from those of the majority, whose files are
//! corrupt, or whose disk is almost full. Such a leader serves no calls, cannot send snapshots, or rejects
//! writes.
//!
//! The leader requests the state of the voters from their peer ports. If no voter is in a better state, it
//! keeps leadership: otherwise leadership would move from one full disk to the next.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::v1::{GcSpace, GcStatusRequest, StatusRequest};
use nezha_raft::MemberInfo;
use nezha_transport::Dialer;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::membership::member_client;
use crate::node_state::NodeState;
use crate::space::WriteController;

/// Interval between checks of this node.
const INTERVAL: Duration = Duration::from_millis(250);
/// The disk must be full for this time, because gc may free space soon.
const DISK_FULL_DELAY: Duration = Duration::from_secs(1);
/// Delay after no voter could take over leadership.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Voters that lack more entries are not considered: catching up would block writes for longer than a full
/// disk.
const LAG_MAX: u64 = 1000;

/// Why the leader must transfer leadership.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TransferReason {
    Minority,
    Corruption,
    DiskFull,
}

/// Transfers leadership if this node cannot serve as the leader.
pub struct Leadership {
    node: Arc<NodeState>,
    write_controller: Arc<WriteController>,
    dialer: Dialer,
}

impl Leadership {
    /// Creates the check for `node`; `write_controller` knows its disk space.
    pub fn new(node: Arc<NodeState>, write_controller: Arc<WriteController>, dialer: Dialer) -> Self {
        Self {
            node,
            write_controller,
            dialer,
        }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        let mut full_since = None;
        loop {
            sleep(INTERVAL).await;
            let why = self.is_leader().then(|| self.transfer_reason()).flatten();
            if why != Some(TransferReason::DiskFull) {
                full_since = None;
            }
            let Some(why) = why else {
                continue;
            };
            if why == TransferReason::DiskFull
                && full_since.get_or_insert_with(Instant::now).elapsed() < DISK_FULL_DELAY
            {
                continue;
            }
            full_since = None;
            if !self.transfer(why).await && why != TransferReason::Minority {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn transfer_reason(&self) -> Option<TransferReason> {
        if self.node.store.is_minority() {
            return Some(TransferReason::Minority);
        }
        if self.node.store.marks().is_corrupt() {
            return Some(TransferReason::Corruption);
        }
        let full = self.write_controller.space().disk.low;
        full.then_some(TransferReason::DiskFull)
    }

    fn is_leader(&self) -> bool {
        let info = self.node.responder.leader_info();
        info.leader
            .as_ref()
            .is_some_and(|leader| leader.id == self.node.node_id)
    }

    /// Returns whether another member is the leader now.
    async fn transfer(&self, why: TransferReason) -> bool {
        let metrics = self.node.raft.metrics();
        let mut voters: Vec<&MemberInfo> = metrics
            .members
            .iter()
            .filter(|member| member.voter && member.id != self.node.node_id)
            .filter(|member| member.matched.unwrap_or(0) + LAG_MAX >= metrics.last_log_index)
            .collect();
        voters.sort_by_key(|member| std::cmp::Reverse(member.matched));
        for voter in voters {
            let name = &voter.node.name;
            match timeout(REQUEST_TIMEOUT, self.can_lead(voter)).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => continue,
                Ok(Err(error)) => {
                    tracing::debug!(name, error, "requesting the state of a member failed");
                    continue;
                }
                Err(_) => {
                    tracing::debug!(name, "requesting the state of a member timed out");
                    continue;
                }
            }
            if let Err(reason) = self.node.raft.choose_successor(&metrics, Some(voter.id)).await {
                tracing::debug!(reason, "member cannot take over leadership");
                continue;
            }
            match self.node.raft.transfer_leader(Some(voter.id)).await {
                Ok(_) => {
                    let reason = match why {
                        TransferReason::Minority => "keys differ from the majority",
                        TransferReason::Corruption => "corrupt files",
                        TransferReason::DiskFull => "disk almost full",
                    };
                    tracing::warn!(to = name, reason, "transferred leadership");
                    return true;
                }
                Err(error) => tracing::warn!(%error, to = name, "leadership transfer failed"),
            }
        }
        // A full disk or a corrupt file is better than wrong keys.
        why == TransferReason::Minority && self.node.raft.transfer_leader(None).await.is_ok()
    }

    /// Returns whether `member` accepts writes and has no corrupt files. A transfer also refuses a member in
    /// the minority.
    async fn can_lead(&self, member: &MemberInfo) -> Result<bool, String> {
        let mut member = member_client::connect(&self.dialer, &self.node.raft, member).await?;
        let refused = |status: Status| status.message().to_owned();
        let gc = member.gc_status(GcStatusRequest {}).await.map_err(refused)?;
        let has_space = |space: &GcSpace| !space.disk_low && space.state != "stopped";
        if !gc.into_inner().space.as_ref().is_some_and(has_space) {
            return Ok(false);
        }
        let status = member.status(StatusRequest::default()).await.map_err(refused)?;
        Ok(status.into_inner().corrupt_files.is_empty())
    }
}
