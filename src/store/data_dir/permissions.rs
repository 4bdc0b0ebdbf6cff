//! Makes an existing data directory private to its owner. For new files, `kvd`'s umask does the same.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use super::DataDir;
use super::error::{DataDirError, io_error};
use super::etcd::{ETCD, MEMBER};
use super::identity::{IDENTITY, is_data};
use super::kept::is_kept_folder;
use super::lock::LOCK;

/// Permissions of the group and of other users.
const SHARED: u32 = 0o077;

impl DataDir {
    /// Removes all permissions of other users from the files of the node, and from the directory unless it
    /// has other files.
    ///
    /// A directory with other files may be shared on purpose, like `/tmp`.
    pub fn make_private(&self) -> Result<(), DataDirError> {
        let mut has_other_files = false;
        for name in self.fs.list(&self.path).map_err(io_error("list", &self.path))? {
            let text = name.to_string_lossy();
            if is_data(&text)
                || is_kept_folder(&text)
                || [IDENTITY, LOCK, MEMBER, ETCD].contains(&&*text)
                || text.starts_with("kvd.")
            {
                let path = self.path.join(&name);
                restrict_all(&path).map_err(io_error("set the permissions of", &path))?;
            } else {
                has_other_files |= text != "lost+found";
            }
        }
        if has_other_files {
            return Ok(());
        }
        restrict(&self.path).map_err(io_error("set the permissions of", &self.path))
    }
}

fn restrict_all(path: &Path) -> io::Result<()> {
    restrict(path)?;
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            restrict_all(&entry?.path())?;
        }
    }
    Ok(())
}

/// Skips a file of another user, such as the root of a Kubernetes volume, which the process reaches through
/// its group. Skips a file that is gone: `kvd local` renames its own files at any time.
fn restrict(path: &Path) -> io::Result<()> {
    let restricted = fs::metadata(path).and_then(|metadata| match metadata.permissions().mode() {
        mode if mode & SHARED == 0 => Ok(()),
        mode => fs::set_permissions(path, fs::Permissions::from_mode(mode & !SHARED)),
    });
    restricted.or_else(|error| match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound | io::ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}
