//! Decides which cluster owns a backup target. Only the owner may write to it, and a restore prefers the
//! owner's files.
//!
//! By default, the owner is the cluster that wrote the newest chain or, failing that, the newest single
//! backup. Once an operator lets another cluster adopt the target, the OWNER file lists the owners' ids, one
//! per line, with the current owner last.

use object_store::ObjectStoreExt;

use crate::error::BackupError;
use crate::file::{EXTENSION, RootListing, cluster_of, parse_cluster_id};
use crate::target::Target;

const OWNER: &str = "OWNER";
/// Sanity limit on the size of the OWNER file.
const BYTES_MAX: u64 = 1 << 20;

/// The clusters that have written to a target.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    /// The current one is last.
    pub(crate) clusters: Vec<u64>,
    /// Whether an operator has chosen the current one. Otherwise the times in the names give the order.
    pub(crate) is_adopted: bool,
}

impl Owners {
    /// Returns a number that is higher for a later owner; 0 for an unknown cluster.
    pub(crate) fn rank(&self, cluster_id: u64) -> usize {
        let position = self.clusters.iter().position(|id| *id == cluster_id);
        position.map_or(0, |position| position + 1)
    }

    fn push(&mut self, cluster_id: u64) {
        self.clusters.retain(|id| *id != cluster_id);
        self.clusters.push(cluster_id);
    }
}

impl Target {
    /// Returns the owners, from the names in `root` and from the file OWNER.
    pub(crate) async fn owners(&self, root: &RootListing) -> Result<Owners, BackupError> {
        let RootListing { chains, files } = root;
        let names = files.iter().filter_map(|meta| meta.location.filename());
        let singles = names.filter_map(|name| Some((false, name.strip_suffix(EXTENSION)?)));
        let mut names = Vec::from_iter(singles.chain(chains.iter().map(|name| (true, name.as_str()))));
        names.sort_unstable();
        let mut owners = Owners::default();
        for cluster_id in names.into_iter().filter_map(|(_, name)| cluster_of(name)) {
            owners.push(cluster_id);
        }
        let Some(meta) = files.iter().find(|meta| meta.location.filename() == Some(OWNER)) else {
            return Ok(owners);
        };
        self.check_not_linked(OWNER)?;
        // A file with other contents is unrelated, and must not block a restore.
        if !(1..=BYTES_MAX).contains(&meta.size) {
            return Ok(owners);
        }
        let content = self.store.get(&meta.location).await?.bytes().await?;
        let content = String::from_utf8_lossy(&content);
        let adopted: Option<Vec<u64>> = content.lines().map(parse_cluster_id).collect();
        for cluster_id in adopted.unwrap_or_default() {
            owners.push(cluster_id);
            owners.is_adopted = true;
        }
        Ok(owners)
    }

    /// Checks that the cluster `cluster_id` may write to this folder. Errors: `OtherCluster`.
    pub async fn check_owner(&self, cluster_id: u64) -> Result<(), BackupError> {
        let root = self.list_root().await?;
        self.check_among(&self.owners(&root).await?, cluster_id)
    }

    pub(crate) fn check_among(&self, owners: &Owners, found: u64) -> Result<(), BackupError> {
        match owners.clusters.last() {
            Some(&owner) if owner != found => Err(BackupError::OtherCluster {
                target: self.to_string(),
                owner,
                found,
            }),
            _ => Ok(()),
        }
    }

    /// Makes `cluster_id` the owner of this folder. Returns the previous owner. Deletes no file.
    pub async fn adopt(&self, cluster_id: u64) -> Result<Option<u64>, BackupError> {
        let root = self.list_root().await?;
        if root.chains.is_empty() && root.files.is_empty() {
            return Err(self.invalid("no backup found, so any cluster may write there. Next: check the path"));
        }
        let mut owners = self.owners(&root).await?;
        let previous = owners.clusters.last().copied();
        owners.push(cluster_id);
        let lines = String::from_iter(owners.clusters.iter().map(|id| format!("{id:016x}\n")));
        self.store.put(&self.join(OWNER), lines.into()).await?;
        Ok(previous)
    }
}
