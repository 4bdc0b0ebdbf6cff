//! The file LOCK, which keeps a second process out of a data directory.

use std::fs;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

use super::error::{DataDirError, io_error};

pub(super) const LOCK: &str = "LOCK";

/// Locks the file LOCK of a directory.
pub(super) fn lock(dir: &Path) -> Result<fs::File, DataDirError> {
    let path = dir.join(LOCK);
    let opened = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path);
    let file = opened.map_err(io_error("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let holder = fs::read_to_string(&path)
                .ok()
                .and_then(|pid| pid.trim().parse().ok());
            Err(DataDirError::Locked {
                dir: dir.into(),
                holder,
            })
        }
        Err(error) => Err(io_error("lock", &path)(error.into())),
    }
}
