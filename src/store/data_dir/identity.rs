//! The IDENTITY file, which records the cluster and member that a data directory belongs to.

use std::path::Path;

use nezha_vlog::fs::{OsFs, sync_parent};
use serde::{Deserialize, Serialize};

use super::error::{DataDirError, io_error};
use super::{DataDir, Peers, checksummed_file};

pub(super) const IDENTITY: &str = "IDENTITY";
/// Files that belong to an identity, besides the directories of the log and of the stores.
const DATA_FILES: [&str; 2] = ["CURRENT", "PEERS"];
const NAME_BYTES_MAX: usize = 128;

/// Identity of a node. Written once, when its directory is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Id of the cluster: see [`Identity::new_cluster_id`]. `kvd recover` replaces it by a random number.
    pub cluster_id: u64,
    /// Id of the node in the cluster; never reused.
    pub node_id: u64,
    /// Random number that distinguishes this directory from others with the same node id. Above 0.
    pub incarnation: u64,
    /// Name of the node; 1 to 128 bytes, no control characters.
    pub name: String,
}

impl Identity {
    /// Creates an identity with a new incarnation.
    pub fn fresh(cluster_id: u64, node_id: u64, name: &str) -> Identity {
        let incarnation = rand::random_range(1..=u64::MAX);
        Identity {
            cluster_id,
            node_id,
            incarnation,
            name: name.to_owned(),
        }
    }

    /// Returns the id of a new cluster. Its upper half is the hash of the first members and the token, by
    /// which a node recognizes its cluster. Its lower half is random, so that clusters with the same
    /// configuration differ.
    pub fn new_cluster_id(config_hash: u32) -> u64 {
        u64::from(config_hash) << 32 | u64::from(rand::random::<u32>())
    }

    /// Returns the upper half of a cluster id.
    pub fn config_hash_of(cluster_id: u64) -> u32 {
        (cluster_id >> 32) as u32
    }

    fn validate(&self) -> Result<(), DataDirError> {
        let bad = self.name.is_empty()
            || self.name.len() > NAME_BYTES_MAX
            || self.name.chars().any(char::is_control);
        if bad {
            return Err(DataDirError::BadName {
                name: self.name.clone(),
                bytes_max: NAME_BYTES_MAX,
            });
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct IdentityFile {
    identity: Identity,
    /// Differs from the current id after `kvd recover`. The configuration may still list the first members,
    /// which determine its upper half.
    first_cluster_id: u64,
    /// Whether `kvd recover` has started and not finished.
    is_recovering: bool,
    /// Whether a restore has started and not finished. No other member knows the identity until then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restoring: bool,
    /// The restore options of the member's first start; empty if it had none. `None` in files of 0.5.0 and
    /// earlier, which ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restore_options: Option<String>,
}

/// Returns the cluster of a directory that another process may have locked; `None` if it is unknown.
pub fn read_cluster_id(dir: &Path) -> Option<u64> {
    let file: IdentityFile = checksummed_file::read(&OsFs, &dir.join(IDENTITY), "identity").ok()??;
    Some(file.identity.cluster_id)
}

impl DataDir {
    /// Reads the identity; `None` if the directory contains no data.
    ///
    /// Errors: `Missing` if there is data without an identity, `UnknownVersion`, `Corruption`.
    pub fn identity(&self) -> Result<Option<Identity>, DataDirError> {
        match self.read_identity()? {
            Some(file) if file.is_recovering => Err(DataDirError::Recovering {
                dir: self.path.clone(),
            }),
            Some(file) if file.is_restoring => Err(DataDirError::Restoring {
                dir: self.path.clone(),
            }),
            found => Ok(found.map(|file| file.identity)),
        }
    }

    fn read_identity(&self) -> Result<Option<IdentityFile>, DataDirError> {
        let file = checksummed_file::read(self.fs.as_ref(), &self.path.join(IDENTITY), "identity")?;
        if file.is_none()
            && let Some(found) = self.find_data()?
        {
            let dir = self.path.clone();
            return Err(DataDirError::Missing { dir, found });
        }
        self.identity_file.lock().clone_from(&file);
        Ok(file)
    }

    fn write_identity(&self, identity: &Identity, is_recovering: bool) -> Result<(), DataDirError> {
        let old = self.read_identity()?;
        self.write_identity_file(&IdentityFile {
            identity: identity.clone(),
            first_cluster_id: old
                .as_ref()
                .map_or(identity.cluster_id, |old| old.first_cluster_id),
            is_recovering,
            is_restoring: false,
            restore_options: old.and_then(|old| old.restore_options),
        })
    }

    fn write_identity_file(&self, file: &IdentityFile) -> Result<(), DataDirError> {
        checksummed_file::write(self.fs.as_ref(), &self.path.join(IDENTITY), "identity", file)?;
        *self.identity_file.lock() = Some(file.clone());
        Ok(())
    }

    /// Writes IDENTITY again if it is corrupt, and returns whether it was.
    pub(crate) fn repair_identity(&self) -> Result<bool, DataDirError> {
        self.identity_file.lock().as_ref().map_or(Ok(false), |file| {
            checksummed_file::repair(self.fs.as_ref(), &self.path.join(IDENTITY), "identity", file)
        })
    }

    /// Like [`DataDir::identity`], but also returns the identity of an interrupted recovery.
    pub fn identity_to_recover(&self) -> Result<Option<Identity>, DataDirError> {
        match self.read_identity()? {
            Some(file) if file.is_recovering => Ok(Some(file.identity)),
            _ => self.identity(),
        }
    }

    /// Replaces the identity by that of a new cluster, and removes the records of the old members. The
    /// directory cannot be used until [`DataDir::finish_recovery`].
    pub fn begin_recovery(&self, identity: &Identity) -> Result<(), DataDirError> {
        self.write_identity(identity, true)?;
        Peers::remove(self.fs.as_ref(), &self.path)
    }

    /// Removes the marker of an unfinished recovery or restore.
    pub fn finish_recovery(&self) -> Result<(), DataDirError> {
        let file = self.read_identity()?;
        file.map_or(Ok(()), |file| self.write_identity(&file.identity, false))
    }

    /// Like [`DataDir::create_identity`], but the directory cannot be used until
    /// [`DataDir::finish_recovery`].
    pub fn begin_restore(&self, identity: &Identity, restore_options: &str) -> Result<(), DataDirError> {
        self.create(identity, restore_options, true)
    }

    /// Returns the restore options with which the identity was created; `None` if they are not recorded.
    pub fn restore_options(&self) -> Result<Option<String>, DataDirError> {
        Ok(self.read_identity()?.and_then(|file| file.restore_options))
    }

    /// Deletes the data and the identity of an unfinished restore, if there is one.
    pub fn discard_unfinished_restore(&self) -> Result<(), DataDirError> {
        if let Err(DataDirError::Restoring { .. }) = self.identity() {
            self.remove_data()?;
            let path = self.path.join(IDENTITY);
            self.fs.remove(&path).map_err(io_error("remove", &path))?;
        }
        Ok(())
    }

    /// Writes the identity of a new directory, with the restore options of this start; durable on return.
    pub fn create_identity(&self, identity: &Identity, restore_options: &str) -> Result<(), DataDirError> {
        self.create(identity, restore_options, false)
    }

    fn create(
        &self,
        identity: &Identity,
        restore_options: &str,
        is_restoring: bool,
    ) -> Result<(), DataDirError> {
        identity.validate()?;
        if self.identity()?.is_some() {
            return Err(DataDirError::Exists {
                dir: self.path.clone(),
            });
        }
        self.write_identity_file(&IdentityFile {
            identity: identity.clone(),
            first_cluster_id: identity.cluster_id,
            is_recovering: false,
            is_restoring,
            restore_options: Some(restore_options.to_owned()),
        })?;
        self.sync_parent()
    }

    /// Deletes the data of a removed member, if there is any, and writes a new identity; durable on return.
    /// `config_hash` is that of the configuration, if it lists the first members.
    ///
    /// After a crash, the directory may still have the old identity with a part of its data. The cluster has
    /// removed that identity, so the node repeats this call when another member responds at its start.
    pub fn reset(
        &self,
        identity: &Identity,
        config_hash: Option<u32>,
        restore_options: &str,
    ) -> Result<(), DataDirError> {
        identity.validate()?;
        self.remove_data()?;
        self.write_identity_file(&IdentityFile {
            identity: identity.clone(),
            first_cluster_id: config_hash.map_or(identity.cluster_id, |hash| u64::from(hash) << 32),
            is_recovering: false,
            is_restoring: false,
            restore_options: Some(restore_options.to_owned()),
        })?;
        self.sync_parent()
    }

    fn remove_data(&self) -> Result<(), DataDirError> {
        while let Some(name) = self.find_data()? {
            let path = self.path.join(&name);
            let removed = if DATA_FILES.contains(&name.as_str()) {
                self.fs.remove(&path)
            } else {
                self.fs.remove_dir_all(&path)
            };
            removed.map_err(io_error("remove", &path))?;
        }
        // Old data must never appear with the new identity.
        self.fs.sync_dir(&self.path).map_err(io_error("sync", &self.path))
    }

    /// Syncs the parent directory. The process that created the directory may have been killed before it was
    /// durable.
    fn sync_parent(&self) -> Result<(), DataDirError> {
        sync_parent(self.fs.as_ref(), &self.path)
            .map_err(io_error("sync the parent directory of", &self.path))
    }

    /// Checks that the identity belongs to node `name` of a cluster that was created with `config_hash`
    /// (`None`: any).
    pub fn expect(
        &self,
        found: &Identity,
        name: Option<&str>,
        config_hash: Option<u32>,
    ) -> Result<(), DataDirError> {
        if let Some(wanted) =
            config_hash.filter(|wanted| *wanted != Identity::config_hash_of(found.cluster_id))
            && self
                .read_identity()?
                .map(|file| Identity::config_hash_of(file.first_cluster_id))
                != Some(wanted)
        {
            return Err(DataDirError::OtherCluster {
                dir: self.path.clone(),
                found: found.cluster_id,
                wanted,
            });
        }
        if let Some(wanted) = name.filter(|wanted| *wanted != found.name) {
            return Err(DataDirError::OtherNode {
                dir: self.path.clone(),
                found: found.name.clone(),
                found_id: found.node_id,
                wanted: wanted.to_owned(),
            });
        }
        Ok(())
    }

    fn find_data(&self) -> Result<Option<String>, DataDirError> {
        Ok(self.names(is_data)?.into_iter().next())
    }
}

/// Whether this entry of a data directory contains data of a member.
pub(super) fn is_data(name: &str) -> bool {
    let is_store = name
        .strip_prefix("store-")
        .is_some_and(|number| number.parse::<u64>().is_ok());
    DATA_FILES.contains(&name) || name == "log" || is_store
}
