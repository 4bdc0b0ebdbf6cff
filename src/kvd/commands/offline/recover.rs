//! `kvd recover`: makes a stopped member the only member of a new cluster.

use std::path::Path;
use std::sync::Arc;

use serde::Serialize;

use super::OfflineError;
use nezha_raft::{MemberAddrs, OfflineStore};
use nezha_store::data_dir::{DataDir, Identity};

/// Result of [`recover`].
#[derive(Debug, Serialize)]
pub struct Recovered {
    /// Name of the member.
    pub name: String,
    /// Id of the member.
    pub node_id: u64,
    /// Id of the new cluster, 16 hexadecimal digits.
    pub cluster_id: String,
    /// Id of the old cluster.
    pub old_cluster_id: String,
    /// Last log index of the member. All writes up to it are kept, with their revisions.
    pub last_index: u64,
    /// Revision of the new cluster.
    pub revision: u64,
}

/// Makes the member in `dir` the only member of a new cluster, with all its keys. Unless `keeps_revision`,
/// raises the revision and drops the history, so that the watches of the old cluster are canceled.
///
/// After a crash at any point, kvd refuses to start until this has been run again.
/// Errors: `NoNode` if `dir` contains no data of a member; errors of the store. Blocking: opens the store,
/// and applies its log.
pub fn recover(dir: &Path, keeps_revision: bool) -> Result<Recovered, OfflineError> {
    let data = Arc::new(DataDir::open_existing(dir)?);
    let Some(old) = data.identity_to_recover()? else {
        return Err(OfflineError::NoNode {
            dir: dir.to_path_buf(),
            reason: "no IDENTITY".to_owned(),
        });
    };
    data.make_private()?;
    let store = OfflineStore::open(data.clone())?;
    let last = store.store.log().last_log_id();
    // Change the identity first, so that the member cannot disturb its old cluster or another recovered copy.
    // If opening the store has failed, the directory still belongs to the old cluster.
    let new = Identity::fresh(rand::random_range(1..=u64::MAX), old.node_id, &old.name);
    data.begin_recovery(&new)?;
    // The member records its addresses when it starts.
    let node = MemberAddrs {
        name: new.name.clone(),
        ..MemberAddrs::default()
    };
    let revision = store.force_new_cluster(new.node_id, [(new.node_id, node)].into(), keeps_revision)?;
    data.finish_recovery()?;
    Ok(Recovered {
        name: new.name,
        node_id: new.node_id,
        cluster_id: format!("{:016x}", new.cluster_id),
        old_cluster_id: format!("{:016x}", old.cluster_id),
        last_index: last.map_or(0, |last| last.index),
        revision,
    })
}
