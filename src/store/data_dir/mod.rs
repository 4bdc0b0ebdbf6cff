//! A node's data directory: who it belongs to, which process holds it, and where its files are.
//!
//! ```text
//! data-dir/  IDENTITY   cluster id, node id, incarnation, name, restore options; written once
//!            LOCK       held (flock) by the running process
//!            PEERS      incarnations and starts of the other members (see peers)
//!            CURRENT    names the live store (see stores)
//!            member     prevents a start of etcd (see etcd)
//!            ETCD       records that the directory has run under the name etcd
//!            log/  store-<n>/
//!            removed-<n>/   the data of a removed member (see kept)
//! ```

mod checksummed_file;
pub(crate) mod disk_budget;
mod error;
mod etcd;
mod file_budget;
mod identity;
mod kept;
mod lock;
mod marks_file;
mod monitored_fs;
mod peers;
mod permissions;
mod stores;
#[cfg(test)]
mod tests;
mod write_monitor;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nezha_vlog::fs::{Fs, OsFs, create_dir_durable};
use parking_lot::Mutex;

pub use error::{DataDirError, REPLACE_NODE, io_error};
pub use etcd::has_etcd_data;
pub use file_budget::{FileBudget, raise_open_files_limit};
use identity::IdentityFile;
pub use identity::{Identity, read_cluster_id};
use lock::{FileLock, LOCK, lock};
pub use marks_file::MarksFile;
use monitored_fs::MonitoredFs;
pub use peers::{OlderCopy, PeerError, PeerRecords, Peers, RecordError, StartRecord};
pub use write_monitor::WriteMonitor;

const LOG_DIR: &str = "log";

/// Data directory of a node, locked until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    write_monitor: Arc<WriteMonitor>,
    /// Content of IDENTITY when it was last read or written, for its repair.
    identity_file: Mutex<Option<IdentityFile>>,
    /// The kernel releases the lock if the process is killed.
    _lock: Option<FileLock>,
}

impl DataDir {
    /// Locks the directory and makes it private. Creates it if needed.
    ///
    /// Errors: `Locked` if another process, or another `DataDir` in this process, has locked it.
    pub fn open(path: &Path) -> Result<DataDir, DataDirError> {
        DataDir::open_on(Arc::new(OsFs), path)
    }

    /// Like [`DataDir::open`], but accesses all files except LOCK through `on`, which must use the same files
    /// as the operating system.
    pub fn open_on(on: Arc<dyn Fs>, path: &Path) -> Result<DataDir, DataDirError> {
        create_dir_durable(on.as_ref(), path).map_err(|error| match fs::read_link(path) {
            Ok(target) => DataDirError::DanglingLink {
                link: path.to_path_buf(),
                target,
            },
            Err(_) => io_error("create", path)(error),
        })?;
        let lock = lock(path)?;
        // The process id is only for error messages, so it is not synced, and a full disk does not prevent
        // the start.
        let mut file = &lock.0;
        let noted = file
            .set_len(0)
            .and_then(|()| writeln!(file, "{}", std::process::id()));
        if let Err(error) = noted
            && error.kind() != io::ErrorKind::StorageFull
        {
            return Err(io_error("write", &path.join(LOCK))(error));
        }
        let data = DataDir::new(on, path, Some(lock));
        data.make_private()?;
        Ok(data)
    }

    /// Locks an existing directory without changing its files, for commands that read a stopped node.
    pub fn open_existing(path: &Path) -> Result<DataDir, DataDirError> {
        if !path.is_dir() {
            return Err(io_error("open", path)(io::ErrorKind::NotFound.into()));
        }
        Ok(DataDir::new(Arc::new(OsFs), path, Some(lock(path)?)))
    }

    /// Opens a directory without locking it, and creates it if needed; for tests and simulations, whose files
    /// no other process can access.
    pub fn unlocked(fs: Arc<dyn Fs>, path: &Path) -> Result<DataDir, DataDirError> {
        fs.create_dir_all(path).map_err(io_error("create", path))?;
        Ok(DataDir::new(fs, path, None))
    }

    fn new(fs: Arc<dyn Fs>, path: &Path, lock: Option<FileLock>) -> DataDir {
        let write_monitor = Arc::<WriteMonitor>::default();
        DataDir {
            fs: Arc::new(MonitoredFs {
                inner: fs,
                monitor: write_monitor.clone(),
                log_dir: path.join(LOG_DIR),
            }),
            path: path.into(),
            write_monitor,
            identity_file: Mutex::default(),
            _lock: lock,
        }
    }

    /// The monitor of the writes through [`DataDir::fs`], and of the flushes of the index.
    pub fn write_monitor(&self) -> &WriteMonitor {
        &self.write_monitor
    }

    /// Returns the path of the directory that contains IDENTITY, the log and the stores.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file system of the directory.
    pub fn fs(&self) -> &Arc<dyn Fs> {
        &self.fs
    }

    /// Directory of the Raft log.
    pub fn log_dir(&self) -> PathBuf {
        self.path.join(LOG_DIR)
    }

    /// Opens the file PEERS.
    pub fn peers(&self) -> Result<Peers, DataDirError> {
        Peers::open(Arc::clone(&self.fs), &self.path)
    }
}
