//! Configuration of a node, from flags, environment and TOML file, in this order of precedence.
//!
//! The values of all three are converted to command-line arguments and go through one parser, so that they have the
//! same syntax and the same errors.

mod check;
mod error;
mod history;
mod membership;
mod memory;
mod options;
mod tls;

#[cfg(test)]
mod config_test;

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

pub use check::{addr_problem, name_problem};
pub use error::ConfigError;
pub use history::{HISTORY_BYTES_MIN, HistoryConfig, HistoryMode, HistoryOptions, Retention};
pub use membership::{InitialClusterState, MembershipOptions, SizeSource, split_ordinal};
pub use options::{Options, parse_bytes};
pub use tls::{PortTls, TlsOptions};

pub const MIB: u64 = 1 << 20;
/// Upper limit of `--value-bytes-max` in bytes.
pub const VALUE_BYTES_CEILING: u64 = 64 * MIB;

/// Default log level. openraft logs a warning at each attempt to reach an unreachable member; `raft` logs one in a
/// while.
const LOG_LEVEL: &str = "info,openraft=warn,openraft::replication=error,openraft::core::heartbeat=error,\
                         openraft::engine::handler::replication_handler=error";

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Text
    Text,
    /// One JSON object per line
    Json,
}

/// When gc runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GcMode {
    /// Automatically, when a limit is exceeded
    Auto,
    /// Only on request: `kvctl gc run`
    Manual,
}

/// One member in `--initial-cluster`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InitialMember {
    /// Name of the member.
    pub name: String,
    /// Its peer address.
    pub peer_addr: String,
    /// Its client address. If absent, the member itself reports it.
    pub client_addr: Option<String>,
}

/// One URL of `--listen-metrics-urls`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsUrl {
    /// `host:port`.
    pub addr: String,
    /// With the certificate of the client port; clients need none.
    pub tls: bool,
}

/// How a new node becomes a member of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bootstrap {
    /// Not configured: only nodes that are already members can start.
    None,
    /// As one of the first members of a new cluster; sorted by name.
    InitialCluster(Vec<InitialMember>),
    /// By joining a running cluster, at these peer addresses.
    Join(Vec<String>),
}

/// The resolved configuration of one node.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// Name of the node; 1 to 64 bytes of letters, digits, '-', '_' and '.'.
    pub name: String,
    /// Data directory.
    pub data_dir: PathBuf,
    /// `host:port` to listen on for clients; default 127.0.0.1:7379.
    pub listen_client: String,
    /// Additional `host:port` to listen on for clients of etcd; default none.
    pub listen_etcd: Option<String>,
    /// `host:port` to listen on for members; default 127.0.0.1:7380.
    pub listen_peer: String,
    /// Additional ports for metrics and health checks; default none.
    pub listen_metrics: Vec<MetricsUrl>,
    /// `host:port` advertised to clients; default `listen_client`.
    pub advertise_client: String,
    /// `host:port` advertised to members; default `listen_peer`.
    pub advertise_peer: String,
    /// TLS of the client port; default disabled.
    pub client_tls: PortTls,
    /// TLS of the peer port and of the connections to other members; default disabled.
    pub peer_tls: PortTls,
    /// How a new node becomes a member.
    pub bootstrap: Bootstrap,
    /// Whether empty nodes may create the cluster.
    pub initial_cluster_state: InitialClusterState,
    /// Distinguishes the id of a new cluster from others with the same members; default empty.
    pub cluster_token: String,
    /// Whether members are added, promoted and replaced automatically; default false.
    pub auto_membership: bool,
    /// Source of the desired number of members; default none.
    pub cluster_size_from: Option<SizeSource>,
    /// Maximum value size, bytes; default 16 MiB, range 1 KiB to 64 MiB.
    pub value_bytes_max: u64,
    /// Limit on requests in flight, bytes; default 64 MiB, at least four values.
    pub proposal_bytes_max: u64,
    /// Limit on responses in flight, bytes; default 64 MiB, at least four values.
    pub read_bytes_max: u64,
    /// Maximum wait for admission; default 5 s.
    pub admission_timeout: Duration,
    /// Maximum number of open scans; default 64, at least 1.
    pub scans_max: usize,
    /// Maximum number of comparisons or operations in a list of a transaction; default 128, range 1 to 10,000.
    pub max_txn_ops: usize,
    /// Maximum lifetime of a scan; default 10 min.
    pub scan_lifetime: Duration,
    /// Approximate size of a message of a scan, bytes; 1 MiB. Only simulations change it.
    pub scan_chunk_bytes: u64,
    /// Cache of recent events for watches, bytes; default 32 MiB.
    pub watch_cache_bytes: u64,
    /// Interval of progress notifications of idle watches; default 5 s, range 100 ms to one day.
    pub watch_progress_interval: Duration,
    /// Size of a log segment, bytes; default 128 MiB, at least 1 MiB.
    pub log_segment_bytes: u64,
    /// Cache of recent log entries, bytes; default 32 MiB.
    pub log_cache_bytes: u64,
    /// Cache of index blocks, bytes; default a quarter of the memory, divided by the number of nodes that share it.
    pub index_cache_bytes: u64,
    /// Which past revisions the cluster keeps while this node is the leader.
    pub history: HistoryConfig,
    /// When gc runs; default auto.
    pub gc: GcMode,
    /// Limit on space amplification: bytes of log and values per 1000 live bytes; default 2000, range 1100 to 100,000.
    pub space_amplification_max_per_mille: u32,
    /// Garbage that is always allowed, bytes; default 1 GiB, at least eight log segments.
    pub space_floor_bytes: u64,
    /// Free disk space reserved for gc, bytes; default 5% of the disk, at most 512 MiB.
    pub disk_reserve_bytes: Option<u64>,
    /// Limit on the rate of gc, bytes per second; default 0: unlimited.
    pub gc_bytes_per_second: u64,
    /// Maximum log size kept for a lagging member, bytes; default 4 GiB. A member that needs more receives a snapshot.
    /// With automatic gc, log that no member needs is purged when it exceeds this size.
    pub lagging_log_bytes_max: u64,
    /// Limit on the rate of all outgoing snapshots, bytes per second; default 0: unlimited, because the cluster has one
    /// replica less until the receiver has caught up. Set it if snapshots share a network link or a disk with clients.
    pub snapshot_bytes_per_second: u64,
    /// Heartbeat interval; default 200 ms, at least 20 ms.
    pub heartbeat_interval: Duration,
    /// Time without a heartbeat after which a follower starts an election, plus a random part of up to a third; default
    /// 1 s, at least four heartbeats.
    pub election_timeout: Duration,
    /// Requests that take at least this time are logged; default 300 ms.
    pub slow_request: Duration,
    /// Maximum time to finish requests and transfer leadership when the node stops; default 10 s.
    pub shutdown_timeout: Duration,
    /// Format of log lines; default text.
    pub log_format: LogFormat,
    /// Filter of log lines; default info, for openraft warn.
    pub log_level: String,
}
