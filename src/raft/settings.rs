//! Raft settings, and their conversion to openraft's configuration.

use openraft::{Config, ConfigError, SnapshotPolicy};

use super::state_machine::FlushPolicy;
use super::timing::Timing;

/// The options of one member for [`RaftHandle::start`](crate::RaftHandle::start).
#[derive(Debug, Clone)]
pub struct RaftSettings {
    /// Heartbeat interval and election timeout.
    pub timing: Timing,
    /// When to flush the index.
    pub flush: FlushPolicy,
    /// Maximum size of a message between members in bytes. Must exceed the maximum value size plus overhead.
    pub message_bytes_max: usize,
    /// Rate limit of all outgoing snapshots together, in bytes per second. Default 0: unlimited.
    pub snapshot_bytes_per_second: u64,
    /// Limit with which the leader switches the history on before a write, in bytes. Default 0: it stays off.
    pub history_bytes_max: u64,
    /// Whether that limit grows by the amount by which the store shrinks. Default false.
    pub history_keeps_shrinkage: bool,
    /// Whether this member leads only if no other can. Default false.
    pub is_tie_breaker: bool,
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            timing: Timing::default(),
            flush: FlushPolicy::default(),
            message_bytes_max: 80 << 20,
            snapshot_bytes_per_second: 0,
            history_bytes_max: 0,
            history_keeps_shrinkage: false,
            is_tie_breaker: false,
        }
    }
}

impl RaftSettings {
    /// Returns openraft's configuration. Errors: the timeouts are inconsistent.
    pub(crate) fn to_openraft(&self, cluster_id: u64) -> Result<Config, ConfigError> {
        let heartbeat_ms = self.timing.heartbeat.as_millis() as u64;
        let lease_ms = self.timing.lease().as_millis() as u64;
        let pauses = [4, 2, 1, 1, 1].map(|divisor| format!("{}ms", heartbeat_ms / divisor));
        Config {
            cluster_name: format!("{cluster_id:016x}"),
            heartbeat_interval: heartbeat_ms,
            // `leadership/election_timer.rs` starts the elections. openraft uses its maximum timeout as the
            // lease, and needs a lower minimum.
            enable_elect: false,
            election_timeout_min: lease_ms - 1,
            election_timeout_max: lease_ms,
            // Snapshots are built before a purge, and only GC or an operator purges the log, because it
            // contains the values.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // The log reader limits requests by bytes.
            max_payload_entries: 4096,
            enable_pre_vote: Some(true),
            // A member that restarts receives entries again after at most the longest of these pauses.
            backoff: Some(pauses.join(" ")),
            // While this queue of commits is full, Raft neither sends nor answers heartbeats.
            state_machine_channel_size: Some(1 << 16),
            // A restarted leader would otherwise depose its successor, without a pre-vote.
            enable_leader_restore: Some(false),
            // Otherwise a member that lost its log could rejoin unnoticed, and a quorum could lose committed
            // entries.
            allow_log_reversion: Some(false),
            ..Config::default()
        }
        .validate()
    }
}
