//! Backup storage in a folder or an S3 bucket. `kvctl backup` writes the files, and kvd restores from them.
//!
//! A backup file contains either a snapshot or a run of log entries, and never changes once written. A
//! **chain** is a folder of snapshots and consecutive log files, so a restore can load a snapshot and replay
//! the log up to the point it wants. File names include their log positions, which means that a directory
//! listing is enough to build the [`Catalog`]. Files are ordered by these positions rather than by time,
//! because any clock may be wrong.
#![forbid(unsafe_code)]

#[macro_use(planted)]
extern crate nezha_vlog;

mod bucket;
mod catalog;
mod error;
mod file;
mod format;
mod idle;
mod listing;
mod lock;
mod owner;
mod retention;
mod span;
mod target;
mod upload;

pub use catalog::{Catalog, RestorePoint};
pub use error::BackupError;
pub use file::{BackupFile, EXTENSION, Header, IndexHash, chain_name};
pub use format::{FileWriter, Item};
pub use idle::is_idle_log;
pub use lock::TargetLock;
pub use span::{JUMP_MS, Span};
pub use target::Target;
pub use upload::IfExists;
