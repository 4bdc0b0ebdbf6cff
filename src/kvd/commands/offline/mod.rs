//! Commands that work on a stopped node's files. `kvd check` verifies them and `kvd dump` prints them, both
//! read-only, while `kvd recover` turns them into a new cluster.

mod check;
mod check_deadlines;
mod check_history;
mod dump;
mod records;
mod recover;
mod report;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::node::exit;
use nezha_gc::ValueSegments;

use nezha_store::StoreError;
use nezha_store::data_dir::{DataDir, DataDirError, FileBudget, Identity};
use nezha_store::index::{Index, IndexError, RocksIndex, RocksOptions};
use nezha_vlog::fs::FileCache;

pub use check::check;
pub use dump::{DumpFormat, dump};
pub use recover::{RecoverOptions, Recovered, recover};
pub use report::{CheckReport, HistoryReport, IndexReport, LogReport, Problem, ValuesReport};

/// Error that prevents a command from reading a directory. Corruption in the files is not an error, but part
/// of the report.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The directory is in use, its identity is corrupt, or similar.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The directory does not belong to a node.
    #[error("{} is not a node's data directory: {reason}", dir.display())]
    NoNode {
        /// Path of the directory, as given on the command line.
        dir: PathBuf,
        /// What is missing: IDENTITY, CURRENT or the keys.
        reason: String,
    },
    /// `kvd recover` would lose writes.
    #[error(
        "the end of the log is corrupt or missing; nothing was changed. A recovery loses {0}. Next: prefer \
         another member or a backup. Otherwise copy the directory, and add --accept-loss"
    )]
    Loss(String),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] nezha_vlog::Error),
    /// The value segments cannot be listed.
    #[error(transparent)]
    Values(#[from] nezha_gc::Error),
    /// The index cannot be opened.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The output could not be written.
    #[error("writing the output failed: {0}")]
    Output(#[from] io::Error),
}

impl OfflineError {
    /// Returns the exit code of `kvd check`, `kvd dump` and `kvd recover` for this error.
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::DataDir(error) => exit::data_dir_exit(error),
            Self::NoNode { .. } => exit::WRONG_DIRECTORY,
            Self::Output(_)
            | Self::Log(nezha_vlog::Error::Io { .. })
            | Self::Values(nezha_gc::Error::Io { .. }) => exit::OTHER,
            Self::Loss(_) | Self::Store(_) | Self::Log(_) | Self::Values(_) | Self::Index(_) => {
                exit::DATA_REFUSED
            }
        }
    }
}

/// The files of a stopped node, locked and opened for reading.
struct StoppedNode {
    data: DataDir,
    identity: Identity,
    store: u64,
    index: Box<dyn Index>,
    values: ValueSegments,
    /// Value segments that could not be opened.
    unreadable: Vec<nezha_gc::Error>,
}

impl StoppedNode {
    fn open(dir: &Path) -> Result<StoppedNode, OfflineError> {
        let data = DataDir::open_existing(dir)?;
        let no_node = |reason: &str| OfflineError::NoNode {
            dir: dir.to_path_buf(),
            reason: reason.to_owned(),
        };
        let identity = data.identity()?.ok_or_else(|| no_node("no IDENTITY"))?;
        let fs = Arc::clone(data.fs());
        let store = data
            .read_current()?
            .ok_or_else(|| no_node("no CURRENT, the node was never started"))?;
        let cache = FileCache::new(FileBudget::of_process().segments as usize);
        let (values, unreadable) = ValueSegments::open_each(&fs, &data.values_dir(store), &cache)?;
        let index = RocksIndex::open_read_only(&data.index_dir(store), &RocksOptions::default())?;
        Ok(StoppedNode {
            data,
            identity,
            store,
            index: Box::new(index),
            values,
            unreadable,
        })
    }
}
