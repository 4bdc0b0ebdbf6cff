//! The commands, with one file or folder for each.

pub mod admin;
pub mod auth;
pub mod backup;
pub mod bench;
pub mod data;
pub mod local;

use clap::{Parser, Subcommand};

use crate::args::{Global, VERSION};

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

/// Commands, in the order of the groups in `help.rs`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a key
    #[command(visible_alias = "set")]
    Put(data::put::PutArgs),
    /// Read a key
    Get(data::get::GetArgs),
    /// Delete a key, a prefix or a range
    #[command(visible_alias = "delete")]
    Del(data::del::DelArgs),
    /// Show the time until a key expires
    Ttl(data::lease::ttl::TtlArgs),
    /// List keys and values in key order
    Scan(data::scan::ScanArgs),
    /// List one level of a tree of keys
    #[command(after_help = data::tree::LS_EXAMPLES)]
    Ls(data::tree::LsArgs),
    /// Show the number and size of the keys in each subtree of a prefix
    #[command(after_help = data::tree::DU_EXAMPLES)]
    Du(data::tree::DuArgs),
    /// Compare keys, and run one of two lists of requests atomically
    Txn(data::txn::TxnArgs),
    /// Print each change below a prefix, or run a command for it
    Watch(data::watch::WatchArgs),
    /// Grant, renew, list and revoke leases, which let keys expire
    #[command(subcommand)]
    Lease(data::lease::LeaseCommand),
    /// Run a command while holding a lock
    Lock(data::lock::LockArgs),
    /// List the past versions of a key
    History(data::history::HistoryArgs),
    /// List the keys that have changed since a past time or revision
    Diff(data::undo::diff::DiffArgs),
    /// Restore the keys with a prefix to a past time or revision
    Revert(data::undo::revert::RevertArgs),
    /// Drop the history before a revision
    Compact(data::compact::CompactArgs),
    /// Write, list and verify backups
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::BackupCommand),
    /// Write the keys of a file in the format of `scan -w jsonl`
    Load(data::load::LoadArgs),
    /// Copy the keys, leases and users of etcd into an empty cluster
    Import(data::import::ImportArgs),
    /// Show the health of the cluster and each member
    Status(admin::status::StatusArgs),
    /// Check whether each endpoint serves linearizable reads and writes
    Health(admin::health::HealthArgs),
    /// List the connections of all members, with their load and memory
    Clients(admin::clients::ClientsArgs),
    /// Show or change the log level of each endpoint
    LogLevel(admin::log_level::LogLevelArgs),
    /// Benchmark the cluster or a disk
    #[command(after_help = bench::EXAMPLES)]
    Bench(nezha_ycsb::BenchArgs),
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
    /// Check the consistency of the data
    #[command(subcommand)]
    Check(admin::check::CheckCommand),
    /// Verify all checksums of each endpoint, and wait for repairs
    Scrub(admin::scrub::ScrubArgs),
    /// Show and control garbage collection on each endpoint
    #[command(subcommand)]
    Gc(admin::gc::GcCommand),
    /// Purge the Raft log of each endpoint
    Purge(admin::purge::PurgeArgs),
    #[command(flatten)]
    Local(local::LocalCommand),
}
