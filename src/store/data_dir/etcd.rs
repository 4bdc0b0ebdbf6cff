//! Prevents that Nezha and etcd start an empty store next to the data of the other.

use std::io;
use std::path::Path;

use nezha_vlog::fs::Fs;

use super::DataDir;
use super::error::{DataDirError, io_error};

/// The directory with all files of etcd.
pub(super) const MEMBER: &str = "member";

/// Whether `dir` is a data directory of etcd.
pub fn has_etcd_data(fs: &dyn Fs, dir: &Path) -> bool {
    match fs.list(&dir.join(MEMBER)) {
        Ok(names) => !names.is_empty(),
        // etcd makes the directory private to its user.
        Err(error) => {
            error.kind() == io::ErrorKind::PermissionDenied && fs.exists(&dir.join(MEMBER)).unwrap_or(false)
        }
    }
}

impl DataDir {
    /// Creates an empty file where etcd needs its directory. An upgrade of a package or an image may install
    /// etcd again, with the same flags.
    pub fn exclude_etcd(&self) -> Result<(), DataDirError> {
        let file = self.path.join(MEMBER);
        match self.fs.create(&file).and_then(|_| self.fs.sync_dir(&self.path)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.map_err(io_error("create", &file)),
        }
    }
}
