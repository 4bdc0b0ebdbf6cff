//! `kvd recover`: makes a stopped member the only member of a new cluster.

use std::fmt;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;

use super::OfflineError;
use nezha_raft::{MemberAddrs, OfflineStore};
use nezha_store::data_dir::{DataDir, Identity};
use nezha_store::index::{Index, RocksIndex, RocksOptions, ScanItem, ScanRange, ValueLocation};
use nezha_store::{StoreError, StoreOptions};
use nezha_vlog::recover::IntactLog;

/// Maximum number of keys that a message names.
const KEYS_SHOWN_MAX: usize = 20;

/// Options of `kvd recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverOptions {
    /// Keep the revision and history. Watches carried over from the old cluster may then miss changes
    #[arg(long)]
    keep_revision: bool,
    /// If the end of the log is corrupt or missing, discard the writes in it. Without this option, the
    /// command lists them and changes nothing
    #[arg(long, conflicts_with = "keep_revision")]
    accept_loss: bool,
}

/// The writes that are lost with the end of the log.
struct Loss {
    log: IntactLog,
    /// Log index up to which the log or the index has the writes.
    kept_index: u64,
    /// Keys that are known to have a write after `kept_index`.
    undone_keys: Vec<Bytes>,
    /// Keys that the index has, but whose value was in the lost bytes.
    deleted_keys: Vec<Bytes>,
}

impl Loss {
    /// Returns `None` if the log is intact, and has all entries that the index has applied.
    fn find(data: &DataDir) -> Result<Option<Loss>, StoreError> {
        let fs = data.fs().as_ref();
        let dir = data.log_dir();
        let failed = |error| StoreError::log(&dir, error);
        let Some(store) = data.read_current()? else {
            return Ok(None);
        };
        let Some(log) = IntactLog::find(fs, &dir).map_err(failed)? else {
            return Ok(None);
        };
        let index = RocksIndex::open_read_only(&data.index_dir(store), &RocksOptions::default())?;
        let state = index.state();
        let applied = state.applied.map_or(0, |id| id.index);
        let last = log.last.map_or(0, |id| id.index);
        if !log.is_corrupt && (applied <= last || state.installed_at == state.applied) {
            return Ok(None);
        }
        let mut deleted_keys = Vec::new();
        index.scan(&ScanRange::all(), &mut |item| {
            if let ScanItem::Row { key, entry } = item
                && let ValueLocation::At(at) = entry.location
                && at.segment == log.segment
                && at.offset >= log.end
            {
                deleted_keys.push(key);
            }
            ControlFlow::Continue(())
        })?;
        let later_keys = log.later_keys(fs, &dir).map_err(failed)?.into_iter();
        Ok(Some(Loss {
            log,
            kept_index: applied.max(last),
            undone_keys: later_keys
                .filter(|later| later.log_index > applied)
                .map(|later| later.key)
                .collect(),
            deleted_keys,
        }))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all writes after log index {}", self.kept_index)?;
        let lists = [
            (", among them those of", &self.undone_keys),
            (
                ". These keys lose their values, and are deleted:",
                &self.deleted_keys,
            ),
        ];
        for (label, keys) in lists.into_iter().filter(|(_, keys)| !keys.is_empty()) {
            f.write_str(label)?;
            for key in keys.iter().take(KEYS_SHOWN_MAX) {
                write!(f, " \"{}\"", key.escape_ascii())?;
            }
            if keys.len() > KEYS_SHOWN_MAX {
                write!(f, " and {} more", keys.len() - KEYS_SHOWN_MAX)?;
            }
        }
        Ok(())
    }
}

fn is_discarded(data: &DataDir) -> Result<bool, StoreError> {
    let Some(store) = data.read_current()? else {
        return Ok(false);
    };
    let index = RocksIndex::open_read_only(&data.index_dir(store), &RocksOptions::default())?;
    Ok(index.state().is_discarded)
}

/// Result of [`recover`].
#[derive(Debug, Serialize)]
pub struct Recovered {
    /// Name of the member, which the recovery does not change.
    pub name: String,
    /// Id of the member, which is the same in both clusters.
    pub node_id: u64,
    /// Id of the new cluster, 16 hexadecimal digits.
    pub cluster_id: String,
    /// Id of the old cluster, 16 hexadecimal digits.
    pub old_cluster_id: String,
    /// Last log index of the member. All writes up to it are kept, with their revisions.
    pub last_index: u64,
    /// Revision at which the new cluster starts. It is raised unless `--keep-revision` is set.
    pub revision: u64,
    /// With `--accept-loss`: the writes that are lost.
    pub lost: Option<String>,
}

/// Makes the member in `dir` the only member of a new cluster, with all its keys. Unless `--keep-revision`,
/// raises the revision and drops the history, so that the watches of the old cluster are canceled.
///
/// After a crash at any point, kvd refuses to start until this has been run again.
/// Errors: `NoNode` if `dir` contains no data of a member; `Loss`; errors of the store.
/// Blocking: opens the store, and applies its log.
pub fn recover(dir: &Path, options: &RecoverOptions) -> Result<Recovered, OfflineError> {
    let data = Arc::new(DataDir::open_existing(dir)?);
    let Some(old) = data.identity_to_recover()? else {
        return Err(OfflineError::NoNode {
            dir: dir.to_path_buf(),
            reason: "no IDENTITY".to_owned(),
        });
    };
    if is_discarded(&data)? {
        return Err(OfflineError::NoNode {
            dir: dir.to_path_buf(),
            reason: "its store was discarded to make room for a snapshot, so it has no keys. Next: recover \
                     another member, or restore a backup"
                .to_owned(),
        });
    }
    data.make_private()?;
    // The identity changes before the data, so that the member cannot disturb its old cluster or another
    // recovered copy. If the store cannot be opened, the directory still belongs to the old cluster.
    let new = Identity::fresh(rand::random_range(1..=u64::MAX), old.node_id, &old.name);
    let mut store_options = StoreOptions::default();
    let loss = match Loss::find(&data)? {
        Some(loss) if !options.accept_loss => return Err(OfflineError::Loss(loss.to_string())),
        loss => loss,
    };
    if let Some(loss) = &loss {
        data.begin_recovery(&new)?;
        loss.log.truncate(data.fs().as_ref(), &data.log_dir())?;
        store_options.truncated_segment = Some(loss.log.segment);
    }
    let mut store = OfflineStore::open(data.clone(), store_options)?;
    let last = store.store.log().last_log_id();
    match &loss {
        Some(loss) => store.delete(&loss.deleted_keys)?,
        None => data.begin_recovery(&new)?,
    }
    // The member records its addresses when it starts.
    let node = MemberAddrs {
        name: new.name.clone(),
        ..MemberAddrs::default()
    };
    let revision =
        store.force_new_cluster(new.node_id, [(new.node_id, node)].into(), options.keep_revision)?;
    data.finish_recovery()?;
    Ok(Recovered {
        name: new.name,
        node_id: new.node_id,
        cluster_id: format!("{:016x}", new.cluster_id),
        old_cluster_id: format!("{:016x}", old.cluster_id),
        last_index: last.map_or(0, |last| last.index),
        revision,
        lost: loss.map(|loss| loss.to_string()),
    })
}
