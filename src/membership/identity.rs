//! Data directory of a node: its identity, its lock, and the paths of its files.
//!
//! ```text
//! data-dir/  IDENTITY   cluster id, node id, incarnation, name; written once
//!            LOCK       held (flock) by the running process
//!            PEERS      incarnations and starts of the other members (see peers)
//!            CURRENT    names the live store (see store)
//!            log/  store-<n>/
//! ```

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nezha_vlog::fs::{Fs, OsFs, create_dir_durable, sync_parent};
use rustix::fs::{FlockOperation, flock};

use super::error::IdentityError;
use super::{Peers, checksummed_file};

const IDENTITY: &str = "IDENTITY";
const LOCK: &str = "LOCK";
/// Fields that `kvd recover` adds: the first cluster of the directory, and a marker of an unfinished recovery.
const FIRST_CLUSTER: &str = "first_cluster_id";
const RECOVERY: &str = "recovery";
const NAME_BYTES_MAX: usize = 128;

/// Identity of a node. Written once, when its directory is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Id of the cluster.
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

    fn fields(&self) -> checksummed_file::Fields {
        vec![
            ("cluster_id".to_owned(), self.cluster_id.to_string()),
            ("node_id".to_owned(), self.node_id.to_string()),
            ("incarnation".to_owned(), self.incarnation.to_string()),
            ("name".to_owned(), self.name.clone()),
        ]
    }

    fn validate(&self) -> Result<(), IdentityError> {
        let bad = self.name.is_empty()
            || self.name.len() > NAME_BYTES_MAX
            || self.name.chars().any(char::is_control);
        if bad {
            return Err(IdentityError::BadName {
                name: self.name.clone(),
                bytes_max: NAME_BYTES_MAX,
            });
        }
        Ok(())
    }
}

/// Data directory of a node, locked until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    /// The kernel releases the lock when this file is closed, also if the process is killed.
    _lock: Option<fs::File>,
}

impl DataDir {
    /// Locks the directory, and creates it if needed.
    ///
    /// Errors: `Locked` if another process, or another `DataDir` in this process, has locked it.
    pub fn open(path: &Path) -> Result<DataDir, IdentityError> {
        DataDir::open_on(Arc::new(OsFs), path)
    }

    /// Like [`DataDir::open`], but accesses all files except LOCK through `on`, which must use the same files as the
    /// operating system.
    pub fn open_on(on: Arc<dyn Fs>, path: &Path) -> Result<DataDir, IdentityError> {
        create_dir_durable(on.as_ref(), path).map_err(|error| match fs::read_link(path) {
            Ok(target) => IdentityError::DanglingLink {
                link: path.to_path_buf(),
                target,
            },
            Err(_) => checksummed_file::io_error("create", path)(error),
        })?;
        let lock = lock(path)?;
        // The process id is only for error messages, so it is not synced.
        let noted = lock
            .set_len(0)
            .and_then(|()| writeln!(&lock, "{}", std::process::id()));
        noted.map_err(checksummed_file::io_error("write", &path.join(LOCK)))?;
        Ok(DataDir {
            fs: on,
            path: path.into(),
            _lock: Some(lock),
        })
    }

    /// Locks an existing directory without changing its files, for commands that read a stopped node.
    pub fn open_existing(path: &Path) -> Result<DataDir, IdentityError> {
        if !path.is_dir() {
            return Err(checksummed_file::io_error("open", path)(
                io::ErrorKind::NotFound.into(),
            ));
        }
        Ok(DataDir {
            fs: Arc::new(OsFs),
            path: path.into(),
            _lock: Some(lock(path)?),
        })
    }

    /// Opens a directory without locking it, and creates it if needed; for tests and simulations, whose files no other
    /// process can access.
    pub fn unlocked(fs: Arc<dyn Fs>, path: &Path) -> Result<DataDir, IdentityError> {
        fs.create_dir_all(path)
            .map_err(checksummed_file::io_error("create", path))?;
        Ok(DataDir {
            fs,
            path: path.into(),
            _lock: None,
        })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file system of the directory.
    pub fn fs(&self) -> &Arc<dyn Fs> {
        &self.fs
    }

    /// Directory of the Raft log.
    pub fn log_dir(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Directory of store `number`.
    pub fn store_dir(&self, number: u64) -> PathBuf {
        self.path.join(format!("store-{number}"))
    }

    /// The file that names the live store.
    pub fn current_path(&self) -> PathBuf {
        self.path.join("CURRENT")
    }

    /// Returns the numbers of the existing stores, in no order.
    pub fn stores(&self) -> Result<Vec<u64>, IdentityError> {
        let names = self
            .fs
            .list(&self.path)
            .map_err(checksummed_file::io_error("list", &self.path))?;
        let number = |name: &PathBuf| name.to_str()?.strip_prefix("store-")?.parse().ok();
        Ok(names.iter().filter_map(number).collect())
    }

    /// Reads the identity; `None` if the directory contains no data.
    ///
    /// Errors: `Missing` if there is data without an identity, `UnknownVersion`, `Corruption`.
    pub fn identity(&self) -> Result<Option<Identity>, IdentityError> {
        match self.read_identity()? {
            Some((_, true)) => Err(IdentityError::Recovering {
                dir: self.path.clone(),
            }),
            found => Ok(found.map(|(identity, _)| identity)),
        }
    }

    /// Reads the identity, and whether a recovery of the directory is unfinished.
    fn read_identity(&self) -> Result<Option<(Identity, bool)>, IdentityError> {
        let path = self.path.join(IDENTITY);
        let Some(fields) = checksummed_file::read(self.fs.as_ref(), &path, "identity")? else {
            return match self.find_data()? {
                Some(found) => Err(IdentityError::Missing {
                    dir: self.path.clone(),
                    found,
                }),
                None => Ok(None),
            };
        };
        let identity = Identity {
            cluster_id: checksummed_file::field(&path, &fields, "cluster_id")?,
            node_id: checksummed_file::field(&path, &fields, "node_id")?,
            incarnation: checksummed_file::field(&path, &fields, "incarnation")?,
            name: checksummed_file::field(&path, &fields, "name")?,
        };
        let is_recovering = fields.iter().any(|(name, _)| name == RECOVERY);
        Ok(Some((identity, is_recovering)))
    }

    /// Returns the first cluster of a recovered directory.
    fn first_cluster(&self) -> Result<Option<u64>, IdentityError> {
        let path = self.path.join(IDENTITY);
        let fields = checksummed_file::read(self.fs.as_ref(), &path, "identity")?.unwrap_or_default();
        Ok(checksummed_file::field(&path, &fields, FIRST_CLUSTER).ok())
    }

    /// Like [`DataDir::identity`], but also returns the identity of an interrupted recovery.
    pub fn identity_to_recover(&self) -> Result<Option<Identity>, IdentityError> {
        Ok(self.read_identity()?.map(|(identity, _)| identity))
    }

    /// Replaces the identity by that of a new cluster, and removes the records of the old members. The directory cannot
    /// be used until [`DataDir::finish_recovery`].
    pub fn begin_recovery(&self, identity: &Identity) -> Result<(), IdentityError> {
        let path = self.path.join(IDENTITY);
        let old = checksummed_file::read(self.fs.as_ref(), &path, "identity")?.unwrap_or_default();
        // The configuration may still contain the list of the first members, from which this id is derived.
        let first: u64 = match checksummed_file::field(&path, &old, FIRST_CLUSTER) {
            Ok(first) => first,
            Err(_) => checksummed_file::field(&path, &old, "cluster_id")?,
        };
        let mut fields = identity.fields();
        fields.push((FIRST_CLUSTER.to_owned(), first.to_string()));
        fields.push((RECOVERY.to_owned(), "unfinished".to_owned()));
        checksummed_file::write(self.fs.as_ref(), &path, "identity", &fields)?;
        Peers::remove(self.fs.as_ref(), &self.path)
    }

    /// Removes the marker of an unfinished recovery.
    pub fn finish_recovery(&self) -> Result<(), IdentityError> {
        let path = self.path.join(IDENTITY);
        let mut fields = checksummed_file::read(self.fs.as_ref(), &path, "identity")?.unwrap_or_default();
        fields.retain(|(name, _)| name != RECOVERY);
        checksummed_file::write(self.fs.as_ref(), &path, "identity", &fields)
    }

    /// Writes the identity of a new directory; durable on return.
    pub fn create_identity(&self, identity: &Identity) -> Result<(), IdentityError> {
        identity.validate()?;
        if self.identity()?.is_some() {
            return Err(IdentityError::Exists {
                dir: self.path.clone(),
            });
        }
        checksummed_file::write(
            self.fs.as_ref(),
            &self.path.join(IDENTITY),
            "identity",
            &identity.fields(),
        )?;
        // The process that created the directory may have been killed before it was durable.
        sync_parent(self.fs.as_ref(), &self.path).map_err(checksummed_file::io_error(
            "sync the parent directory of",
            &self.path,
        ))
    }

    /// Checks that the identity is that of node `name` of cluster `cluster_id` (`None`: any).
    pub fn expect(
        &self,
        found: &Identity,
        name: Option<&str>,
        cluster_id: Option<u64>,
    ) -> Result<(), IdentityError> {
        if let Some(wanted) = cluster_id.filter(|wanted| *wanted != found.cluster_id)
            && self.first_cluster()? != Some(wanted)
        {
            return Err(IdentityError::OtherCluster {
                dir: self.path.clone(),
                found: found.cluster_id,
                wanted,
            });
        }
        if let Some(wanted) = name.filter(|wanted| *wanted != found.name) {
            return Err(IdentityError::OtherNode {
                dir: self.path.clone(),
                found: found.name.clone(),
                found_id: found.node_id,
                wanted: wanted.to_owned(),
            });
        }
        Ok(())
    }

    /// Opens the file PEERS.
    pub fn peers(&self) -> Result<Peers, IdentityError> {
        Peers::open(Arc::clone(&self.fs), &self.path)
    }

    fn find_data(&self) -> Result<Option<String>, IdentityError> {
        let names = self
            .fs
            .list(&self.path)
            .map_err(checksummed_file::io_error("list", &self.path))?;
        let is_data = |name: &str| matches!(name, "CURRENT" | "PEERS" | "log") || name.starts_with("store-");
        Ok(names
            .iter()
            .filter_map(|name| name.to_str())
            .find(|name| is_data(name))
            .map(str::to_owned))
    }
}

/// Locks the file LOCK of a directory.
fn lock(dir: &Path) -> Result<fs::File, IdentityError> {
    let path = dir.join(LOCK);
    let opened = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path);
    let file = opened.map_err(checksummed_file::io_error("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let holder = fs::read_to_string(&path)
                .ok()
                .and_then(|pid| pid.trim().parse().ok());
            Err(IdentityError::Locked {
                dir: dir.into(),
                holder,
            })
        }
        Err(error) => Err(checksummed_file::io_error("lock", &path)(error.into())),
    }
}
