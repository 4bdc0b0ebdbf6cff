//! The `removed-<n>/` folders, which keep the data of removed members when their node joins again.
//!
//! Such data may have the only copy of a write, so only the operator deletes these folders. Each one is a
//! complete data directory, which `kvd check` and `kvd recover` accept.

use std::path::{Path, PathBuf};

use super::DataDir;
use super::error::{DataDirError, io_error};
use super::identity::{IDENTITY, is_data};

const PREFIX: &str = "removed-";

impl DataDir {
    /// Moves the data and the identity into a new folder, and returns its path; durable on return.
    ///
    /// After a crash, the directory may still have the identity with a part of its data. Another call moves
    /// the rest into the same folder.
    pub fn keep_data(&self) -> Result<PathBuf, DataDirError> {
        let data = self.names(is_data)?;
        let folder = self.folder_for(&data)?;
        self.fs
            .create_dir_all(&folder)
            .map_err(io_error("create", &folder))?;
        self.fs
            .sync_dir(&self.path)
            .map_err(io_error("sync", &self.path))?;
        // The identity comes last, because a node refuses to start on data without one.
        for names in [data, vec![IDENTITY.to_owned()]] {
            for name in names {
                let path = self.path.join(&name);
                self.fs
                    .rename(&path, &folder.join(name))
                    .map_err(io_error("move", &path))?;
            }
            for dir in [&folder, &self.path] {
                self.fs.sync_dir(dir).map_err(io_error("sync", dir))?;
            }
        }
        Ok(folder)
    }

    /// Returns the names of the folders that [`DataDir::keep_data`] has created.
    pub fn kept_folders(&self) -> Result<Vec<String>, DataDirError> {
        self.names(is_kept_folder)
    }

    /// Returns the size of the files that [`DataDir::keep_data`] would move, as far as they can be measured.
    pub fn data_bytes(&self) -> Result<u64, DataDirError> {
        let names = self.names(is_data)?;
        Ok(names
            .iter()
            .map(|name| self.bytes_in(&self.path.join(name)))
            .sum())
    }

    fn bytes_in(&self, path: &Path) -> u64 {
        match self.fs.list(path) {
            Ok(names) => names.iter().map(|name| self.bytes_in(&path.join(name))).sum(),
            Err(_) => self.fs.len(path).unwrap_or(0),
        }
    }

    /// Returns the first folder in which neither `data` nor the identity would replace a file.
    fn folder_for(&self, data: &[String]) -> Result<PathBuf, DataDirError> {
        let mut number = 1;
        loop {
            let folder = self.path.join(format!("{PREFIX}{number}"));
            let mut is_taken = false;
            for name in data.iter().map(String::as_str).chain([IDENTITY]) {
                let path = folder.join(name);
                is_taken |= self.fs.exists(&path).map_err(io_error("look for", &path))?;
            }
            if !is_taken {
                return Ok(folder);
            }
            number += 1;
        }
    }

    /// Returns the entries of the directory that match `filter`, sorted.
    pub(super) fn names(&self, filter: fn(&str) -> bool) -> Result<Vec<String>, DataDirError> {
        let names = self.fs.list(&self.path).map_err(io_error("list", &self.path))?;
        let names = names.iter().filter_map(|name| name.to_str());
        Ok(names.filter(|name| filter(name)).map(str::to_owned).collect())
    }
}

/// Whether this entry of a data directory keeps the data of a removed member.
pub(super) fn is_kept_folder(name: &str) -> bool {
    name.strip_prefix(PREFIX)
        .is_some_and(|number| number.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::Identity;

    #[test]
    fn each_removed_member_has_a_complete_folder_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        for id in 1..=2 {
            data.reset(&Identity::fresh(7, id, "n"), None, "").unwrap();
            data.create_store_dir(id).unwrap();
            data.write_current(id).unwrap();
            std::fs::write(data.values_dir(id).join("value"), [1; 5000]).unwrap();
            let current_bytes = data.current_path().metadata().unwrap().len();
            assert_eq!(data.data_bytes().unwrap(), 5000 + current_bytes);
            // A crash has interrupted the move.
            let folder = dir.path().join(format!("removed-{id}"));
            std::fs::create_dir(&folder).unwrap();
            std::fs::rename(data.current_path(), folder.join("CURRENT")).unwrap();
            assert_eq!(data.keep_data().unwrap(), folder);
            assert_eq!(data.identity().unwrap(), None);
        }
        assert_eq!(data.kept_folders().unwrap(), ["removed-1", "removed-2"]);
        for id in 1..=2 {
            let kept = DataDir::open_existing(&dir.path().join(format!("removed-{id}"))).unwrap();
            assert_eq!(kept.identity().unwrap().unwrap().node_id, id);
            assert_eq!(kept.read_current().unwrap(), Some(id));
            assert!(kept.values_dir(id).join("value").exists());
        }
    }
}
