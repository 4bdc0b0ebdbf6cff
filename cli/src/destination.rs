//! Writes a local file so that its name never holds half of it.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::context::{DeletedAtExit, Progress};

/// A local file that is being written. Only the user can read a new one.
pub enum Destination {
    /// A pipe or a device.
    Stream(File),
    Staged(Staged),
}

/// A temporary file, which is deleted unless it is renamed to its target.
pub struct Staged {
    file: NamedTempFile,
    target: PathBuf,
    _deleted_at_exit: DeletedAtExit,
}

impl Destination {
    /// For a path that the user has named. A link, a pipe or a device is written to, and stays what it is.
    pub fn following_links(path: &Path, progress: &Progress) -> io::Result<Destination> {
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            return File::options().write(true).open(path).map(Destination::Stream);
        }
        Self::replacing(path.canonicalize().unwrap_or_else(|_| path.to_owned()), progress)
    }

    /// Replaces whatever is at `target`, even a link.
    pub fn replacing(target: PathBuf, progress: &Progress) -> io::Result<Destination> {
        let (file, _deleted_at_exit) = progress.temporary_file(target.parent().unwrap_or(&target))?;
        Ok(Destination::Staged(Staged {
            file,
            target,
            _deleted_at_exit,
        }))
    }

    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Destination::Stream(file) => file.write_all(bytes),
            Destination::Staged(staged) => staged.file.write_all(bytes),
        }
    }

    /// Syncs the file, and gives it its name. Blocks.
    pub fn finish(self) -> io::Result<()> {
        if let Destination::Staged(staged) = self {
            staged.file.as_file().sync_all()?;
            staged.file.persist(&staged.target)?;
        }
        Ok(())
    }
}
