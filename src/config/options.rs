//! Options of `kvd serve`, parsed from flags, environment and TOML file, and merged by precedence.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, CommandFactory, Parser};

use super::membership::{InitialClusterState, parse_cluster_state};
use super::{Config, ConfigError, GcMode, HistoryOptions, LogFormat, MembershipOptions, TlsOptions};

/// Options of one source; an unset option is taken from the next source.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub struct Options {
    /// Name of this node, unique in the cluster
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address to listen on for clients; for a host name, all its addresses [default: 127.0.0.1:7379]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen_client: Option<String>,
    /// Additional address for clients of etcd [default without a value: 127.0.0.1:2379]
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = "127.0.0.1:2379")]
    pub listen_etcd: Option<String>,
    /// Address to listen on for other members; for a host name, all its addresses [default: 127.0.0.1:7380]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen_peer: Option<String>,
    /// Additional addresses for /metrics and health checks, such as http://0.0.0.0:2381; https:// needs --cert-file
    #[arg(long, value_name = "URL,...")]
    pub listen_metrics_urls: Option<String>,
    /// Address to advertise to clients [default: --listen-client]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// Address to advertise to other members [default: --listen-peer]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_peer: Option<String>,
    /// Members of a new cluster: NAME=PEER[/CLIENT],...; use the same list on each
    #[arg(long, value_name = "LIST")]
    pub initial_cluster: Option<String>,
    /// Whether empty nodes may create the cluster: new, existing or configmap:NAME. With existing, an empty node joins through the other
    /// members of --initial-cluster. With configmap:NAME, the members record in this ConfigMap of their pod's namespace that the cluster
    /// exists [default: new]
    #[arg(long, value_name = "STATE", value_parser = parse_cluster_state)]
    pub initial_cluster_state: Option<InitialClusterState>,
    /// Peer addresses of a running cluster to join, after `kvctl member add`: HOST:PORT,...
    #[arg(long, value_name = "LIST", conflicts_with = "initial_cluster")]
    pub join: Option<String>,
    /// Token that distinguishes this cluster from others with the same member list; nodes and data directories with another token are refused
    #[arg(long, value_name = "TOKEN")]
    pub cluster_token: Option<String>,
    /// Maximum value size, up to 64MiB [default: 16MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub value_bytes_max: Option<u64>,
    /// Limit on the bytes of client requests in flight [default: four values of --value-bytes-max, at least 64MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub proposal_bytes_max: Option<u64>,
    /// Limit on the bytes of values in responses in flight, except large ranges [default: four values of --value-bytes-max, at least 64MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub read_bytes_max: Option<u64>,
    /// Maximum time that a request waits for admission before it is rejected [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub admission_timeout: Option<Duration>,
    /// Maximum number of open scans [default: 64]
    #[arg(long, value_name = "N")]
    pub scans_max: Option<usize>,
    /// Maximum number of comparisons or operations in each list of a transaction, up to 10000; use the same value on all
    /// members [default: 128]
    #[arg(long, value_name = "N")]
    pub max_txn_ops: Option<usize>,
    /// Maximum lifetime of a scan, and of the response to a large range [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub scan_lifetime: Option<Duration>,
    /// Memory for recent events; watches read older ones from the history [default: 32MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub watch_cache_bytes: Option<u64>,
    /// Interval of progress notifications for idle watches that request them [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(alias = "experimental-watch-progress-notify-interval")]
    pub watch_progress_notify_interval: Option<Duration>,
    /// Size at which a log segment is sealed [default: 128MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub log_segment_bytes: Option<u64>,
    /// Memory for recent log entries, used by replication and reads [default: 32MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub log_cache_bytes: Option<u64>,
    /// Memory for the key index [default: a quarter of the memory of this machine or cgroup, divided by --machine-nodes]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub index_cache_bytes: Option<u64>,
    /// Number of nodes that share the memory of this machine; kvd local sets it [default: 1]
    #[arg(long, value_name = "N")]
    pub machine_nodes: Option<u64>,
    /// When gc runs [default: auto]
    #[arg(long, value_name = "MODE")]
    pub gc: Option<GcMode>,
    /// Limit on space amplification: bytes of log and values per live byte. Near the limit, writes are delayed, then
    /// rejected. Only with --gc auto [default: 2.0]
    #[arg(long, value_name = "RATIO")]
    pub space_amplification_max: Option<f64>,
    /// Garbage that is allowed regardless of --space-amplification-max [default: 1GiB, or eight log segments if that is
    /// more]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub space_floor_bytes: Option<u64>,
    /// Free disk space reserved for gc; puts that would use it are rejected [default: 5% of the disk, at most 512MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub disk_reserve_bytes: Option<u64>,
    /// Limit on the rate of gc in bytes per second, 0 for none; under load, gc slows down automatically [default: 0]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub gc_bytes_per_second: Option<u64>,
    /// Maximum log size kept for a lagging member; a member that needs more receives a snapshot. With --gc auto, log that no
    /// member needs is purged when it exceeds this size [default: 4GiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub lagging_log_bytes_max: Option<u64>,
    /// Limit on the rate of outgoing snapshots in bytes per second, 0 for none [default: 0]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub snapshot_bytes_per_second: Option<u64>,
    /// Interval between heartbeats of the leader [default: 200ms]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub heartbeat_interval: Option<Duration>,
    /// Time without a heartbeat after which a follower starts an election; a random part of up to a third is added
    /// [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub election_timeout: Option<Duration>,
    /// Log requests that take at least this time, with the time of each stage [default: 300ms]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub warning_unary_request_duration: Option<Duration>,
    /// Maximum time to finish requests and transfer leadership when the node stops [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub shutdown_timeout: Option<Duration>,
    /// Format of log lines on stderr [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Log level, or target=level,... [default: info, for openraft warn]
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Automatic changes of the members.
    #[command(flatten)]
    pub membership: MembershipOptions,
    /// Past revisions.
    #[command(flatten)]
    pub history: HistoryOptions,
    /// TLS of both ports.
    #[command(flatten)]
    pub tls: TlsOptions,
    /// TOML file with any of these options, named without the leading dashes
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Parser for the options of one source, given as arguments.
#[derive(Parser)]
#[command(
    name = "kvd",
    no_binary_name = true,
    disable_help_flag = true,
    disable_version_flag = true
)]
struct Layer {
    #[command(flatten)]
    options: Options,
}

impl Options {
    /// Reads the options from environment variables: `KVD_NAME`, `KVD_DATA_DIR` and so on.
    ///
    /// Errors: `Malformed` if a value does not parse. Unknown variables are ignored, because orchestrators set such
    /// variables for services of the same name.
    pub fn from_env(get: impl Fn(&str) -> Option<OsString>) -> Result<Self, ConfigError> {
        let args = option_names().into_iter().filter_map(|name| {
            let value = get(&format!("KVD_{}", name.replace('-', "_").to_uppercase()))?;
            let mut arg = OsString::from(format!("--{name}="));
            arg.push(value);
            Some(arg)
        });
        Self::from_args("environment", args.collect())
    }

    /// Reads the options from a TOML file, whose keys are the names of the options.
    ///
    /// Errors: `Unreadable`; `Malformed` if it is not TOML or a value does not parse; `UnknownKey`.
    pub fn from_file(file: &Path) -> Result<Self, ConfigError> {
        let origin = file.display().to_string();
        let text = std::fs::read_to_string(file).map_err(|source| ConfigError::Unreadable {
            file: origin.clone(),
            source,
        })?;
        Self::from_toml(&origin, &text)
    }

    pub(super) fn from_toml(origin: &str, text: &str) -> Result<Self, ConfigError> {
        let malformed = |reason: String| ConfigError::Malformed {
            origin: origin.to_owned(),
            reason: reason.trim().to_owned(),
        };
        let table: toml::Table = text
            .parse()
            .map_err(|e: toml::de::Error| malformed(e.to_string()))?;
        let known: Vec<String> = option_names()
            .into_iter()
            .filter(|name| name != "config")
            .collect();
        let mut args = Vec::new();
        for (key, value) in &table {
            if !known.contains(key) {
                return Err(ConfigError::UnknownKey {
                    file: origin.to_owned(),
                    key: key.clone(),
                    known: known.join(", "),
                });
            }
            let text = plain_text(value).ok_or_else(|| {
                malformed(format!(
                    "key '{key}': expected a string, a number, a boolean or a list of strings"
                ))
            })?;
            args.push(OsString::from(format!("--{key}={text}")));
        }
        Self::from_args(origin, args)
    }

    pub(super) fn from_args(origin: &str, args: Vec<OsString>) -> Result<Self, ConfigError> {
        let layer = Layer::try_parse_from(args).map_err(|e| {
            let text = e.to_string();
            let first = text.lines().next().unwrap_or_default();
            ConfigError::Malformed {
                origin: origin.to_owned(),
                reason: first.trim_start_matches("error: ").to_owned(),
            }
        })?;
        Ok(layer.options)
    }

    /// Takes each option that is not set here from `lower`.
    #[must_use]
    pub fn over(self, lower: Self) -> Self {
        // `--join` and `--initial-cluster` are alternatives: a flag `--join` overrides an `initial-cluster` of a lower
        // source.
        let bootstrap_is_set = self.initial_cluster.is_some() || self.join.is_some();
        let (lower_initial, lower_join) = if bootstrap_is_set {
            (None, None)
        } else {
            (lower.initial_cluster, lower.join)
        };
        Self {
            name: self.name.or(lower.name),
            data_dir: self.data_dir.or(lower.data_dir),
            listen_client: self.listen_client.or(lower.listen_client),
            listen_etcd: self.listen_etcd.or(lower.listen_etcd),
            listen_peer: self.listen_peer.or(lower.listen_peer),
            listen_metrics_urls: self.listen_metrics_urls.or(lower.listen_metrics_urls),
            advertise_client: self.advertise_client.or(lower.advertise_client),
            advertise_peer: self.advertise_peer.or(lower.advertise_peer),
            initial_cluster: self.initial_cluster.or(lower_initial),
            join: self.join.or(lower_join),
            initial_cluster_state: self.initial_cluster_state.or(lower.initial_cluster_state),
            cluster_token: self.cluster_token.or(lower.cluster_token),
            value_bytes_max: self.value_bytes_max.or(lower.value_bytes_max),
            proposal_bytes_max: self.proposal_bytes_max.or(lower.proposal_bytes_max),
            read_bytes_max: self.read_bytes_max.or(lower.read_bytes_max),
            admission_timeout: self.admission_timeout.or(lower.admission_timeout),
            scans_max: self.scans_max.or(lower.scans_max),
            max_txn_ops: self.max_txn_ops.or(lower.max_txn_ops),
            scan_lifetime: self.scan_lifetime.or(lower.scan_lifetime),
            watch_cache_bytes: self.watch_cache_bytes.or(lower.watch_cache_bytes),
            watch_progress_notify_interval: self
                .watch_progress_notify_interval
                .or(lower.watch_progress_notify_interval),
            log_segment_bytes: self.log_segment_bytes.or(lower.log_segment_bytes),
            log_cache_bytes: self.log_cache_bytes.or(lower.log_cache_bytes),
            index_cache_bytes: self.index_cache_bytes.or(lower.index_cache_bytes),
            machine_nodes: self.machine_nodes.or(lower.machine_nodes),
            gc: self.gc.or(lower.gc),
            space_amplification_max: self.space_amplification_max.or(lower.space_amplification_max),
            space_floor_bytes: self.space_floor_bytes.or(lower.space_floor_bytes),
            disk_reserve_bytes: self.disk_reserve_bytes.or(lower.disk_reserve_bytes),
            gc_bytes_per_second: self.gc_bytes_per_second.or(lower.gc_bytes_per_second),
            lagging_log_bytes_max: self.lagging_log_bytes_max.or(lower.lagging_log_bytes_max),
            snapshot_bytes_per_second: self.snapshot_bytes_per_second.or(lower.snapshot_bytes_per_second),
            heartbeat_interval: self.heartbeat_interval.or(lower.heartbeat_interval),
            election_timeout: self.election_timeout.or(lower.election_timeout),
            warning_unary_request_duration: self
                .warning_unary_request_duration
                .or(lower.warning_unary_request_duration),
            shutdown_timeout: self.shutdown_timeout.or(lower.shutdown_timeout),
            log_format: self.log_format.or(lower.log_format),
            log_level: self.log_level.or(lower.log_level),
            membership: self.membership.over(lower.membership),
            history: self.history.over(lower.history),
            tls: self.tls.over(lower.tls),
            config: self.config.or(lower.config),
        }
    }

    /// Merges flags, environment and file, and validates the result.
    ///
    /// Errors: from each source, and `Missing` and `Invalid` for the result.
    pub fn resolve(self, env: impl Fn(&str) -> Option<OsString>) -> Result<Config, ConfigError> {
        let upper = self.over(Self::from_env(env)?);
        let file = match &upper.config {
            Some(file) => Self::from_file(file)?,
            None => Self::default(),
        };
        upper.over(file).check()
    }
}

fn option_names() -> Vec<String> {
    Layer::command()
        .get_arguments()
        .filter_map(|arg| arg.get_long().map(str::to_owned))
        .collect()
}

fn plain_text(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(value) => Some(value.to_string()),
        toml::Value::Array(items) => {
            let items: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
            Some(items?.join(","))
        }
        _ => None,
    }
}

/// Parses a size in bytes, such as `4096`, `64KiB` or `16MiB`.
pub fn parse_bytes(text: &str) -> Result<u64, parse_size::Error> {
    parse_size::parse_size(text)
}
