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
  2    invalid usage, or a problem with a local file or backup target
  3    cannot connect, or no leader
  4    rejected by the server
  5    timeout; the outcome of a write is unknown
  6    the cluster or a member is unhealthy
  7    a disk is almost full
  8    stored data is corrupt
  9    replicas are inconsistent
  10   not all replicas could be compared
  11   the lock was lost
  12   the source changed during an import
  13   the target changed during an import, or an undo or a copy of a folder left something out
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
    /// Show or change how long until a key expires
    Ttl(data::ttl::TtlArgs),
    /// List keys and values in key order
    Scan(data::scan::ScanArgs),
    /// List one level of the key hierarchy, like a directory
    #[command(after_help = data::tree::LS_EXAMPLES)]
    Ls(data::tree::LsArgs),
    /// Show key counts and sizes for each subtree of a prefix
    #[command(after_help = data::tree::DU_EXAMPLES)]
    Du(data::tree::DuArgs),
    /// Run a transaction: compare keys, then run one of two request lists atomically
    Txn(data::txn::TxnArgs),
    /// Upload, download, list and remove files of any size
    #[command(subcommand, after_help = data::file::EXAMPLES)]
    File(data::file::FileCommand),
    /// Print each change under a prefix, or run a command for it
    Watch(data::watch::WatchArgs),
    /// Grant, renew, list and revoke leases, which make keys expire
    #[command(subcommand)]
    Lease(data::lease::LeaseCommand),
    /// Run a command while holding a lock
    Lock(data::lock::LockArgs),
    /// List a key's past versions
    History(data::history::HistoryArgs),
    /// List the keys that have changed since a past time or revision
    Diff(data::undo::diff::DiffArgs),
    /// Roll the keys under a prefix back to a past time or revision
    Revert(data::undo::revert::RevertArgs),
    /// Restore the keys of one delete
    Undelete(data::undo::undelete::UndeleteArgs),
    /// Drop the history before a revision
    Compact(data::compact::CompactArgs),
    /// Take, list and verify backups
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::BackupCommand),
    /// Load keys from a file written by `scan -w jsonl`
    Load(data::load::LoadArgs),
    /// Copy keys, leases and users from etcd into an empty cluster
    Import(data::import::ImportArgs),
    /// Show the health of the cluster and each member
    Status(admin::status::StatusArgs),
    /// Check whether each endpoint serves linearizable reads and writes
    Health(admin::health::HealthArgs),
    /// List client connections on all members, with their load and memory use
    Clients(admin::clients::ClientsArgs),
    /// Show or change each endpoint's log level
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
    /// Enable or disable authentication, and check a user's access
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Check that the replicas are consistent
    #[command(subcommand)]
    Check(admin::check::CheckCommand),
    /// Verify all checksums on each endpoint, and wait for repairs
    Scrub(admin::scrub::ScrubArgs),
    /// Show and control garbage collection on each endpoint
    #[command(subcommand)]
    Gc(admin::gc::GcCommand),
    /// Purge old entries from each endpoint's Raft log
    Purge(admin::purge::PurgeArgs),
    #[command(flatten)]
    Local(local::LocalCommand),
}
