//! kvd's options, each with its help text, default and range.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use humantime::parse_duration;
use nezha_vlog::Codec;

use super::addresses::{PortAddr, parse_listen_addr, parse_listen_addr_or_socket, parse_name};
use super::auth::AuthOptions;
use super::etcd_settings::EtcdSettings;
use super::history::{HistoryConfig, HistoryOptions};
use super::membership::{Bootstrap, InitialClusterState, SizeSource, parse_cluster_state, parse_size_source};
use super::restore::RestoreOptions;
use super::tls::{PortTls, TlsOptions};
use super::{MIB, VALUE_BYTES_CEILING};

/// Default log level. It silences openraft's warnings, which fire on every attempt to reach an unreachable
/// member and on late responses in a healthy cluster. The `raft` crate logs each outage once instead.
pub const LOG_LEVEL: &str = "info,openraft=error";

// When a default depends on other options, the field stays 0 or empty until `check.rs` computes it. That file
// also fills in the fields that are not options. All other doc comments here are the `--help` text.
/// The configuration of one node.
#[derive(Debug, Clone, PartialEq, Args)]
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "help texts contain the address [::]"
)]
pub struct Config {
    /// Name of this node, unique in the cluster
    #[arg(long, required = false, value_parser = parse_name)]
    pub name: String,
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR", required = false)]
    pub data_dir: PathBuf,
    /// Address to listen on for clients. A host name binds all of its addresses, and [::] binds both IPv4 and
    /// IPv6
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7379", value_parser = parse_listen_addr)]
    pub(super) listen_client: String,
    /// Extra address, or unix:PATH, to listen on for etcd clients [default without a value: 127.0.0.1:2379]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_addr_or_socket)]
    #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1:2379")]
    pub(super) listen_etcd: Option<String>,
    /// Address to listen on for other members. A host name binds all of its addresses, and [::] binds both
    /// IPv4 and IPv6
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7380", value_parser = parse_listen_addr)]
    pub(super) listen_peer: String,
    /// All addresses of the client port.
    #[arg(skip)]
    pub client_addrs: Vec<PortAddr>,
    /// All addresses of the peer port.
    #[arg(skip)]
    pub peer_addrs: Vec<PortAddr>,
    /// Allow a non-loopback --listen-peer without --peer-trusted-ca-file. Unless you set
    /// --peer-secret-file, anyone who can reach the port can then read and destroy all data
    #[arg(long, value_name = "BOOL", default_value = "false")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure: bool,
    /// Private file with the secret that members prove to each other while authentication is on; created if
    /// missing. Keep it outside the data directory [default without --peer-trusted-ca-file and --insecure:
    /// /dev/shm/nezha-peer-secret-UID]
    #[arg(long, value_name = "FILE")]
    pub peer_secret_file: Option<PathBuf>,
    /// Also accept plaintext connections from clients and members, and connect to members without TLS. Use it
    /// while adding TLS to a running cluster. Requires --insecure
    #[arg(long, value_name = "BOOL", default_value = "false", help_heading = "TLS")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub allow_plaintext: bool,
    /// Extra addresses for /metrics and health checks, such as http://[::]:2381; https:// requires
    /// --cert-file
    #[arg(long, value_name = "URL,...")]
    pub(super) listen_metrics_urls: Option<String>,
    /// The items of `--listen-metrics-urls`.
    #[arg(skip)]
    pub listen_metrics: Vec<PortAddr>,
    /// Address to advertise to clients [default: --listen-client]
    #[arg(long, value_name = "HOST:PORT", default_value = "", hide_default_value = true)]
    pub advertise_client: String,
    /// Whether clients use TLS at the advertised address.
    #[arg(skip)]
    pub advertises_tls: bool,
    /// Address to advertise to other members [default: --listen-peer]
    #[arg(long, value_name = "HOST:PORT", default_value = "", hide_default_value = true)]
    pub advertise_peer: String,
    /// Members of a new cluster, as NAME=PEER[/CLIENT],...; use the same list on every member
    #[arg(long, value_name = "LIST")]
    pub initial_cluster: Option<String>,
    /// Whether empty nodes may create the cluster: new, existing or configmap:NAME. With existing, an empty
    /// node joins through the other members of --initial-cluster instead. With configmap:NAME, members use
    /// that ConfigMap in their pod's namespace to remember that the cluster already exists
    #[arg(long, value_name = "STATE", default_value = "new", value_parser = parse_cluster_state)]
    pub initial_cluster_state: InitialClusterState,
    /// Join a running cluster through these peer addresses (HOST:PORT,...); run `kvctl member add` first
    #[arg(long, value_name = "LIST", conflicts_with = "initial_cluster")]
    pub(super) join: Option<String>,
    /// How a new node becomes a member, from the three options above.
    #[arg(skip)]
    pub bootstrap: Bootstrap,
    /// Token that tells this cluster apart from others with the same member list; nodes and data directories
    /// with a different token are refused
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    pub cluster_token: String,
    /// Maximum value size before compression, up to 64MiB
    #[arg(long, value_name = "BYTES", default_value = "16MiB")]
    #[arg(value_parser = bytes_in(1024..=VALUE_BYTES_CEILING))]
    pub value_bytes_max: u64,
    /// Maximum size of the writes that wait for their commit, and of the values in the response to a
    /// transaction that writes, in bytes.
    #[arg(skip)]
    pub values_bytes_max: u64,
    /// How this member compresses new values while it is the leader. Every member can read all forms, so you
    /// can change it at any restart
    #[arg(long, value_name = "CODEC", default_value = "lz4")]
    pub compression: Compression,
    /// Memory for the requests, responses, watches and leases of all clients, at least 16MiB [default: an
    /// eighth of the memory of the machine or container, at least 64MiB]
    #[arg(long, value_name = "BYTES", default_value = "0", hide_default_value = true)]
    #[arg(value_parser = parse_bytes)]
    pub client_memory_bytes: u64,
    /// How long a request may wait for admission before it is rejected
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    pub admission_timeout: Duration,
    /// Approximate size of a message of a scan, in bytes. Only simulations change it.
    #[arg(skip = MIB)]
    pub scan_chunk_bytes: u64,
    /// Maximum number of comparisons or operations in each of a transaction's lists, up to 10000; use the
    /// same value on all members
    #[arg(long, value_name = "N", default_value = "128")]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::from(1..=10_000))]
    pub max_txn_ops: usize,
    /// How long a scan, or the response to a large range request, may stay open
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    pub scan_lifetime: Duration,
    /// Memory for caching recent watch events; older ones are read from the history
    #[arg(long, value_name = "BYTES", default_value = "32MiB", value_parser = parse_bytes)]
    pub watch_cache_bytes: u64,
    /// How often idle watches receive a progress notification, if they ask for them
    #[arg(long = "watch-progress-notify-interval")]
    #[arg(value_name = "DURATION", default_value = "5s", value_parser = parse_progress_interval)]
    pub watch_progress_interval: Duration,
    /// Log segment size; capped at 1/128 of the disk
    #[arg(long, hide = true, value_name = "BYTES", default_value = "128MiB")]
    #[arg(value_parser = bytes_in(MIB..=2048 * MIB))]
    pub log_segment_bytes: u64,
    /// Memory for caching recent log entries; more than 32MiB is used only for large entries that are not yet
    /// replicated or applied [default, or 0: a sixteenth of the machine's or cgroup's memory, from 32MiB to
    /// 256MiB]
    #[arg(long, hide = true, value_name = "BYTES", default_value = "0")]
    #[arg(hide_default_value = true, value_parser = parse_bytes)]
    pub log_cache_bytes: u64,
    /// Memory for caching the key index [default, or 0: a quarter of the machine's or cgroup's memory,
    /// divided among the nodes of kvd local; down to an eighth if the rest of the node needs more]
    #[arg(long, value_name = "BYTES", default_value = "0", hide_default_value = true)]
    #[arg(value_parser = parse_bytes)]
    pub index_cache_bytes: u64,
    /// Number of nodes that share this machine's memory; set by kvd local and the benchmarks
    #[arg(long, hide = true, value_name = "N", default_value = "1")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(super) machine_nodes: u64,
    /// Share of this node in the memory of the machine or cgroup, in bytes; 0 if it is unknown.
    #[arg(skip)]
    pub memory_bytes: u64,
    /// Memory for a GC job, in bytes.
    #[arg(skip)]
    pub gc_memory_bytes: u64,
    /// When garbage collection (GC) runs
    #[arg(long, value_name = "MODE", default_value = "auto")]
    pub gc: GcMode,
    /// How often this member verifies all of its checksums; with 0s, only when you run `kvctl scrub`
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_duration)]
    pub scrub_interval: Duration,
    /// Space amplification that GC aims to stay under: bytes of log and values on disk per live byte. Near
    /// this limit, puts are slowed so that GC can keep up, but never rejected. Applies only with --gc auto
    #[arg(long = "space-amplification-max", value_name = "RATIO", default_value = "2.0")]
    #[arg(value_parser = parse_per_mille)]
    pub space_amplification_max_per_mille: u32,
    /// Amount of garbage that is always tolerated, regardless of --space-amplification-max [default: 1GiB, or
    /// eight log segments if that is more]
    #[arg(long, hide = true, value_name = "BYTES", default_value = "0")]
    #[arg(hide_default_value = true, value_parser = parse_bytes)]
    pub space_floor_bytes: u64,
    /// Free disk space reserved for GC; puts that would eat into it are rejected [default: enough for the
    /// largest GC job and index compaction, plus 5% of the disk up to 512MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub disk_reserve_bytes: Option<u64>,
    /// How much garbage the log may retain for a member that has stopped making progress; beyond this, the
    /// member may need a snapshot. Also limits the log retained for a continuous backup
    #[arg(long, value_name = "BYTES", default_value = "4GiB", value_parser = bytes_in(MIB..=u64::MAX))]
    pub lagging_log_bytes_max: u64,
    /// Combined rate limit for outgoing snapshots and backups in bytes per second, or 0 for none. They yield
    /// to client requests either way
    #[arg(long, value_name = "BYTES", default_value = "0", value_parser = parse_bytes)]
    pub snapshot_bytes_per_second: u64,
    /// How often the leader sends heartbeats
    #[arg(long, value_name = "DURATION", default_value = "200ms", value_parser = parse_duration)]
    pub heartbeat_interval: Duration,
    /// How long a follower waits without a heartbeat before it starts an election, plus up to a third more at
    /// random [default, or 0s: 1s, or five heartbeats if that is more]
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "0s",
        hide_default_value = true
    )]
    #[arg(value_parser = parse_duration)]
    pub election_timeout: Duration,
    /// Log requests that take at least this long, with the time spent in each stage
    #[arg(
        long = "warning-unary-request-duration",
        value_name = "DURATION",
        default_value = "300ms"
    )]
    #[arg(value_parser = parse_duration)]
    pub slow_request: Duration,
    /// How long a stopping node may take to finish its requests and transfer leadership
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub shutdown_timeout: Duration,
    /// Format of log lines on stderr
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log level, or a list of target=level,... [default: info, but error for openraft]
    #[arg(long, value_name = "LEVEL", default_value = LOG_LEVEL, hide_default_value = true)]
    pub log_level: String,
    /// TOML file with any of these options, named without the leading dashes
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Join as a read replica, which serves reads and watches but never votes. Requires --auto-membership or
    /// `kvctl member add --read-replica`. A member that already has data keeps its role
    #[arg(long, value_name = "BOOL", default_value = "false")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub read_replica: bool,
    /// Become leader only if no other member can. Meant for a small voter at a third site; it still stores
    /// all data
    #[arg(long, value_name = "BOOL", default_value = "false")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub tie_breaker: bool,
    /// Add, promote and replace members automatically; set it on all members. A node with an empty data
    /// directory joins under a new id and replaces the member of the same name. A removed member sets its
    /// data aside and rejoins
    #[arg(
        long,
        value_name = "BOOL",
        default_value = "false",
        help_heading = "Automatic membership"
    )]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub auto_membership: bool,
    /// Read the cluster size N from statefulset:NAME or file:PATH, and remove members named PREFIX-ORDINAL
    /// whose ordinal is N or higher. Members of --initial-cluster are never removed, and nothing is removed
    /// if N is smaller than the initial cluster. Requires --auto-membership
    #[arg(long, value_name = "SOURCE", value_parser = parse_size_source)]
    #[arg(help_heading = "Automatic membership")]
    pub cluster_size_from: Option<SizeSource>,
    #[command(flatten)]
    pub(super) history_options: HistoryOptions,
    /// Which past revisions the cluster keeps while this node is the leader.
    #[arg(skip)]
    pub history: HistoryConfig,
    /// The backup from which a new cluster starts.
    #[command(flatten)]
    pub restore: RestoreOptions,
    /// Tokens and the audit log.
    #[command(flatten)]
    pub auth: AuthOptions,
    #[command(flatten)]
    pub(super) tls_options: TlsOptions,
    /// TLS of the client port.
    #[arg(skip)]
    pub client_tls: PortTls,
    /// Whether the name in a client certificate identifies no user.
    #[arg(skip)]
    pub ignores_certificate_names: bool,
    /// TLS of the peer port and of the connections to other members.
    #[arg(skip)]
    pub peer_tls: PortTls,
    /// Further settings under the name `etcd`.
    #[arg(skip)]
    pub etcd: EtcdSettings,
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Text
    Text,
    /// One JSON object per line
    Json,
}

/// How the leader compresses values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Compression {
    /// Store values as they are
    None,
    /// LZ4, which takes the least CPU time
    Lz4,
    /// Zstandard, which takes the least disk space
    Zstd,
}

impl Compression {
    /// Returns the codec; `None` if values are stored as they are.
    pub fn codec(self) -> Option<Codec> {
        match self {
            Compression::None => None,
            Compression::Lz4 => Some(Codec::Lz4),
            Compression::Zstd => Some(Codec::Zstd),
        }
    }
}

/// When GC runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GcMode {
    /// Automatically, when a limit is exceeded
    Auto,
    /// Only when you run `kvctl gc run`
    Manual,
}

/// Parses a size in bytes, such as `4096`, `64KiB` or `16MiB`.
pub fn parse_bytes(text: &str) -> Result<u64, parse_size::Error> {
    parse_size::parse_size(text)
}

/// Returns a parser of sizes that accepts only those in `range`.
fn bytes_in(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match parse_bytes(text) {
        Ok(bytes) if range.contains(&bytes) => Ok(bytes),
        Ok(_) => Err(format!("must be {} to {}", range.start(), range.end())),
        Err(error) => Err(error.to_string()),
    }
}

fn parse_progress_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).map_err(|error| error.to_string())?;
    if !(Duration::from_millis(100)..=Duration::from_hours(24)).contains(&interval) {
        return Err("must be between 100ms and 24h".to_owned());
    }
    Ok(interval)
}

/// Parses the limit on space amplification, and converts it to thousandths.
fn parse_per_mille(text: &str) -> Result<u32, &'static str> {
    match text.parse::<f64>() {
        // NaN is in no range.
        Ok(ratio) if (1.1..=100.0).contains(&ratio) => Ok((ratio * 1000.0).round() as u32),
        _ => Err("must be 1.1 to 100; below 1.6, gc rewrites each byte more than twice"),
    }
}
