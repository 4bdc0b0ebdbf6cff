//! Command line arguments.

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::cmd::{self, admin, auth, data};
use crate::encoding::Encoding;
use crate::password::LoginArgs;
use crate::tls::TlsArgs;

/// Version of this build.
pub const VERSION: &str =
    nezha_support::version::of_build(env!("CARGO_PKG_VERSION"), option_env!("NEZHA_VERSION"));

const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    key not found, or condition not met
  2    invalid usage, or an error of a local file or a backup target
  3    cannot connect, or no leader
  4    rejected by the server
  5    timeout; the outcome of a write is unknown
  6    the cluster or a member is unhealthy
  7    a disk is almost full
  8    stored data is corrupt
  9    replicas are inconsistent
  10   not all replicas could be compared
  11   the lock was lost
  12   the source of an import was changed
  13   the target of an import or a revert was changed
  14   login failed, user required, or permission denied
  130  interrupted
`lock` and `watch --exec` also pass on the exit code of their command.

Examples:
  kvctl put greeting hello
  kvctl get greeting
  kvctl scan user/ --keys-only
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 status";

/// Command line client of Nezha
///
/// Results go to stdout, hints and errors to stderr.
#[derive(Debug, Parser)]
#[command(name = "kvctl", version = VERSION, after_help = EXIT_CODES, disable_help_subcommand = true)]
#[command(infer_subcommands = true, arg_required_else_help = true, max_term_width = 110)]
pub struct Cli {
    /// Options of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Options of every command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Client addresses of members; one reachable member is enough
    #[arg(long, global = true, value_name = "HOST:PORT,...")]
    #[arg(env = "KVCTL_ENDPOINTS", default_value = "127.0.0.1:7379", value_parser = Endpoints::parse)]
    pub endpoints: Endpoints,
    /// Output format [default: simple; table for status and members on a terminal]
    #[arg(short = 'w', long = "write-out", global = true, value_name = "FORMAT")]
    pub format: Option<Format>,
    /// Time after which the command ends, such as 500ms, 5s or 2m. For lock, it limits only the wait, and for
    /// watch only the start [default: none; a request fails after 10s without progress, and a large value has
    /// one more minute for each MiB]
    #[arg(long, global = true, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub timeout: Option<Duration>,
    /// Encoding of keys in arguments and output
    #[arg(long, global = true, value_enum, default_value_t = Encoding::Auto, value_name = "ENCODING")]
    pub encoding: Encoding,
    /// Print the resolved settings to stderr first
    #[arg(long, global = true)]
    pub debug: bool,
    #[command(flatten)]
    pub tls: TlsArgs,
    #[command(flatten)]
    pub login: LoginArgs,
}

/// Addresses of members.
#[derive(Clone, Debug)]
pub struct Endpoints(pub Vec<String>);

impl Endpoints {
    /// Parses a list with commas, which may end with one.
    pub fn parse(list: &str) -> Result<Endpoints, String> {
        let endpoints = list
            .split(',')
            .map(str::trim)
            .filter(|endpoint| !endpoint.is_empty());
        let endpoints: Vec<String> = endpoints.map(str::to_owned).collect();
        if endpoints.is_empty() {
            Err("expected at least one HOST:PORT".to_owned())
        } else {
            Ok(Endpoints(endpoints))
        }
    }
}

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Plain text
    Simple,
    /// A table
    Table,
    /// One JSON document
    Json,
    /// One JSON document per line
    Jsonl,
}

/// Consistency of reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// Returns every write that was acknowledged before
    #[default]
    Linearizable,
    /// Returns what the member has applied, which may be old
    Stale,
}

impl From<Consistency> for nezha_api::v1::Consistency {
    fn from(level: Consistency) -> Self {
        match level {
            Consistency::Linearizable => nezha_api::v1::Consistency::Linearizable,
            Consistency::Stale => nezha_api::v1::Consistency::Stale,
        }
    }
}

/// Commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a key
    Put(data::put::PutArgs),
    /// Read a key
    Get(data::get::GetArgs),
    /// Delete a key, a prefix or a range, and print the number of deleted keys
    Del(data::del::DelArgs),
    /// List keys and values in key order
    Scan(data::scan::ScanArgs),
    /// List one level of a tree of keys
    #[command(after_help = data::tree::LS_EXAMPLES)]
    Ls(data::tree::LsArgs),
    /// Show the number and size of the keys below a prefix, the largest subtree first
    #[command(after_help = data::tree::DU_EXAMPLES)]
    Du(data::tree::DuArgs),
    /// Write the keys of a file in the format of `scan -w jsonl`
    Load(data::load::LoadArgs),
    /// Print each change of the keys with a prefix, or run a command for it
    Watch(data::watch::WatchArgs),
    /// List the past versions of a key
    History(data::history::HistoryArgs),
    /// List the keys with a prefix that have changed since a past time or revision
    Diff(data::undo::diff::DiffArgs),
    /// Restore the keys with a prefix to a past time or revision
    Revert(data::undo::revert::RevertArgs),
    /// Drop the history before a revision
    Compact(data::compact::CompactArgs),
    /// Write, list and verify backups
    #[command(subcommand, after_help = cmd::backup::EXAMPLES)]
    Backup(cmd::backup::BackupCommand),
    /// Copy the keys, leases and users of etcd into an empty cluster
    Import(data::import::ImportArgs),
    /// Compare keys, and run one of two lists of requests atomically
    Txn(data::txn::TxnArgs),
    /// Grant, renew, list and revoke leases, which delete their keys when they end
    #[command(subcommand)]
    Lease(data::lease::LeaseCommand),
    /// Run a command while holding a lock
    Lock(data::lock::LockArgs),
    /// Check whether each endpoint serves linearizable reads and writes
    Health(admin::health::HealthArgs),
    /// Show the health of the cluster and each member
    Status(admin::status::StatusArgs),
    /// List the connections of all members, with their load and memory
    Clients(admin::clients::ClientsArgs),
    /// List, add, promote, update and remove members
    #[command(subcommand)]
    Member(admin::member::MemberCommand),
    /// Show the leader or transfer leadership
    #[command(subcommand)]
    Leader(admin::leader::LeaderCommand),
    /// Manage users, their passwords and their roles
    #[command(subcommand)]
    User(auth::user::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(auth::role::RoleCommand),
    /// Enable or disable authentication, and check the access of a user
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Show or change the log level of each endpoint
    LogLevel(admin::log_level::LogLevelArgs),
    /// Purge the Raft log of each endpoint
    Purge(admin::purge::PurgeArgs),
    /// Verify all checksums of each endpoint, and wait for repairs
    Scrub(admin::scrub::ScrubArgs),
    /// Show and control garbage collection on each endpoint
    #[command(subcommand)]
    Gc(admin::gc::GcCommand),
    /// Check the consistency of the data
    #[command(subcommand)]
    Check(admin::check::CheckCommand),
    /// Benchmark the cluster, a disk or the network
    #[command(after_help = cmd::bench::EXAMPLES)]
    Bench(nezha_ycsb::BenchArgs),
}

/// Conditions of a write.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub struct ConditionArgs {
    /// Write only if the key does not exist; otherwise exit with 1
    #[arg(long)]
    pub if_absent: bool,
    /// Write only if the last write of the key has this revision; otherwise exit with 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_revision: Option<u64>,
}

impl ConditionArgs {
    pub fn condition(&self) -> nezha_client::Condition {
        use nezha_client::Condition;
        match self.if_revision {
            Some(revision) => Condition::ModRevision(revision),
            None if self.if_absent => Condition::Absent,
            None => Condition::None,
        }
    }
}
