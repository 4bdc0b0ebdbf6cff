//! Brings back a member that cannot catch up for lack of disk space (I19). This runs on the leader.
//!
//! A member is *stranded* if a snapshot does not fit next to its store, or if its disk is too full for the
//! next entries, so that the deletes behind them never reach it. The cure is the same: the leader purges the
//! entries that the member needs, which makes openraft send a snapshot, and allows the member to discard its
//! store for it.
//!
//! The permission names a committed index that a majority of the voters has applied without this member, and
//! the member uses it only while its own store is older. A delayed permission therefore cannot take away a
//! store on which a later one relies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nezha_api::peer::IdentifyResponse;
use nezha_gc::policy::LogHolder;
use nezha_health::Health;
use nezha_store::index::feature_level;
use tokio::time::Instant;

use super::log_usage::LogRetention;
use super::status::{RaftMonitor, RaftStatus};
use crate::network::discard_permit::Granted;
use crate::types::NodeId;

/// For this long after a discard, the member's next snapshot must leave a sixteenth of its space free. With
/// less, overwrites fill it with garbage that is too thin for GC, and it would discard one store after
/// another.
const REPEAT_PERIOD: Duration = Duration::from_hours(24);

/// A member, and its response to the leader. That is empty if it has not responded.
struct Report {
    id: NodeId,
    is_voter: bool,
    state: IdentifyResponse,
    /// It has discarded a store within [`REPEAT_PERIOD`].
    is_repeating: bool,
}

/// Looks for stranded members while a follower lags. Runs until Raft stops.
pub(super) async fn run(monitor: Arc<RaftMonitor>, log: Arc<LogRetention>) {
    let permit = &monitor.network.discard_permit;
    let mut status = monitor.metrics();
    let mut discarded_at = BTreeMap::new();
    let mut chosen = None;
    while status.stopped.is_none() {
        // Healthy followers apply this index during the pause.
        let committed = status.committed;
        tokio::time::sleep(monitor.timing().repeat_interval()).await;
        status = monitor.metrics();
        let has_lagging = status
            .members
            .iter()
            .any(|member| member.matched < Some(committed));
        if !status.is_leader() || !has_lagging {
            permit.set(None);
            continue;
        }
        discarded_at.retain(|_, at: &mut Instant| at.elapsed() < REPEAT_PERIOD);
        let mut reports = request_reports(&monitor, &status, &discarded_at).await;
        // The member that was chosen last may be in the middle of its discard.
        reports.sort_by_key(|report| Some(report.id) != chosen);
        chosen = choose_now(&monitor, &status, &reports, committed).await;
        permit.set(chosen.map(|member| Granted {
            member,
            index: committed,
            term: status.term,
            membership_at: status.membership_at,
            metrics: monitor.raft.metrics(),
        }));
        for Report { id, state, .. } in &reports {
            if state.is_discarded {
                discarded_at.insert(*id, Instant::now());
            }
            if state.is_discarded || chosen == Some(*id) {
                force_snapshot(&monitor, &log, *id, state).await;
            }
        }
    }
}

async fn request_reports(
    monitor: &RaftMonitor,
    status: &RaftStatus,
    discarded_at: &BTreeMap<NodeId, Instant>,
) -> Vec<Report> {
    let requests = status.members.iter().map(async |member| Report {
        id: member.id,
        is_voter: member.voter,
        is_repeating: discarded_at.contains_key(&member.id),
        state: if member.id == *monitor.raft.node_id() {
            monitor.local.describe()
        } else {
            monitor.network.describe(member.id, &member.node).await
        },
    });
    join_all(requests).await
}

/// Like [`choose`], with the conditions that depend on this leader.
async fn choose_now(
    monitor: &RaftMonitor,
    status: &RaftStatus,
    reports: &[Report],
    committed: u64,
) -> Option<NodeId> {
    let has_stranded = reports
        .iter()
        .any(|report| report.state.snapshot_space_bytes.is_some());
    let is_changing = status.is_joint || status.membership_at.is_none_or(|at| at.index > committed);
    // A leader of an older release would not know that a member without a store needs a snapshot.
    let is_supported = monitor.store.index().state().feature_level >= feature_level::V0_6;
    let can_send = monitor.local.describe().intact_index > 0;
    if !has_stranded || is_changing || !is_supported || !can_send {
        return None;
    }
    let disk_usage = monitor.local.store.disk_usage().clone();
    let executor = monitor.store.executor();
    let snapshot_bytes = executor.spawn_blocking(move || disk_usage.staged_bytes()).await;
    choose(reports, committed, snapshot_bytes.ok()?)
}

/// Returns the member that may discard its store for a snapshot of `snapshot_bytes`.
fn choose(reports: &[Report], committed: u64, snapshot_bytes: u64) -> Option<NodeId> {
    // One at a time. A voter that does not respond may have discarded its store.
    let may_be_discarded =
        |report: &Report| report.state.is_discarded || report.is_voter && !report.state.initialized;
    if reports.iter().any(may_be_discarded) {
        return None;
    }
    let would_fit = |report: &&Report| {
        let spare_bytes = if report.is_repeating {
            snapshot_bytes / 15
        } else {
            0
        };
        report.state.snapshot_space_bytes >= Some(snapshot_bytes + spare_bytes)
    };
    let stranded = reports.iter().find(would_fit)?;
    let voters = reports.iter().filter(|report| report.is_voter);
    let holders = voters.clone().filter(|voter| {
        let is_healthy = Health::from_peer(&voter.state).can_lead();
        voter.id != stranded.id && is_healthy && voter.state.intact_index >= committed
    });
    (2 * holders.count() > voters.count()).then_some(stranded.id)
}

/// Purges the entry that `member` needs next, because openraft sends a snapshot for no other reason.
async fn force_snapshot(monitor: &RaftMonitor, log: &LogRetention, id: NodeId, member: &IdentifyResponse) {
    let store = &monitor.store;
    // The member's log may end with entries that were never committed.
    let next = store.applied_index().min(member.last_log_index + 1);
    let purged = store.log().purged().map_or(0, |id| id.index);
    if purged >= next {
        return;
    }
    // A backup must not get a gap, nor another member's snapshot lose its continuation. But the majority may
    // be waiting for a discarded store.
    let mut pins = log.log_usage().pins.into_iter();
    let other = pins.find(|pin| match pin.holder {
        _ if pin.index >= next || pin.index < purged => false,
        LogHolder::Backup => true,
        LogHolder::Snapshot(receiver) => receiver != Some(id),
        LogHolder::Member(_) | LogHolder::Leader => false,
    });
    if let Some(pin) = other.filter(|_| !member.is_discarded) {
        let holder = pin.holder;
        tracing::warn!(
            peer = id,
            ?holder,
            "snapshot for a full member postponed: the log is pinned"
        );
        return;
    }
    match log.purge(next).await {
        Ok(purged) => tracing::info!(
            peer = id,
            purged,
            "purged the log to send a snapshot to a full member"
        ),
        Err(error) => tracing::warn!(peer = id, %error, "purging the log for a full member failed, retrying"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMITTED: u64 = 100;
    const SNAPSHOT_BYTES: u64 = 600;

    /// Each letter is one member, and an upper-case one is a learner.
    fn chosen(members: &str) -> Option<NodeId> {
        let report = |(id, letter): (NodeId, char)| {
            let mut state = IdentifyResponse {
                initialized: true,
                intact_index: COMMITTED,
                ..IdentifyResponse::default()
            };
            match letter.to_ascii_lowercase() {
                'h' => {}
                's' | 'r' => state.snapshot_space_bytes = Some(SNAPSHOT_BYTES),
                't' => state.snapshot_space_bytes = Some(SNAPSHOT_BYTES - 1),
                'l' => state.intact_index = COMMITTED - 1,
                'm' => state.intact_index = 0,
                'q' => state.is_stopping = true,
                'd' => state.is_discarded = true,
                'u' => state = IdentifyResponse::default(),
                other => panic!("unknown member {other}"),
            }
            let is_voter = letter.is_lowercase();
            Report {
                id,
                is_voter,
                state,
                is_repeating: letter == 'r',
            }
        };
        let reports = Vec::from_iter((1..).zip(members.chars()).map(report));
        choose(&reports, COMMITTED, SNAPSHOT_BYTES)
    }

    #[test]
    fn a_store_is_discarded_only_if_a_healthy_majority_has_everything_without_it() {
        for (members, expected, why) in [
            ("hhs", Some(3), "two healthy voters, and a stranded one"),
            ("hhhS", Some(4), "a stranded learner"),
            ("hhsU", Some(3), "an unreachable learner"),
            ("hhhss", Some(4), "two are stranded"),
            ("hhhts", Some(5), "the first one has too small a disk"),
            ("hhh", None, "none is stranded"),
            ("hht", None, "the snapshot would not fit anyway"),
            ("hhr", None, "it would barely fit, and that has failed before"),
            ("hs", None, "the other voter is no majority"),
            ("hsH", None, "a learner does not count"),
            ("hls", None, "a voter lags"),
            ("hms", None, "a voter is marked"),
            ("hqs", None, "a voter is stopping"),
            ("hhhus", None, "a voter is unreachable"),
            ("hhhds", None, "another member has discarded its store"),
        ] {
            assert_eq!(chosen(members), expected, "{why}");
        }
    }
}
