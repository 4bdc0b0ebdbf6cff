//! Backup files of Nezha, in a folder or in an S3 bucket. `kvctl backup` writes them, and kvd restores them.
//!
//! A file contains a snapshot or log entries, and never changes. A **chain** is a folder whose log files
//! follow each other. The names of the files state their positions, so that a listing is the [`Catalog`].
//! The log orders the files, because each clock may be wrong.
#![forbid(unsafe_code)]

#[macro_use(planted)]
extern crate nezha_vlog;

mod catalog;
mod error;
mod file;
mod format;
mod lock;
mod owner;
mod retention;
mod span;
mod target;

pub use catalog::{Catalog, RestorePoint};
pub use error::BackupError;
pub use file::{BackupFile, EXTENSION, Header, IndexHash, chain_name};
pub use format::{FileWriter, Item};
pub use lock::TargetLock;
pub use span::{JUMP_MS, Span};
pub use target::Target;
