//! Prepares a node's storage at startup: checks disk space, opens the data directory and the store, creates
//! or restores the cluster, and derives each component's settings.

use std::io;
use std::path::Path;
use std::sync::Arc;

use nezha_config::{Bootstrap, Config, GcMode, MIB};
use nezha_gc::plan::Limits;
use nezha_gc::policy;
use nezha_membership::bootstrap::{self, BootstrapError, PeerCaller, auto_join};
use nezha_membership::{DirContents, Phase, StartPhase};
use nezha_raft::{OfflineStore, RaftHandle, RaftSettings};
use nezha_server::disk_size_warning;
use nezha_store::data_dir::{DataDir, DataDirError, FileBudget, Identity, has_etcd_data};
use nezha_store::{Disk, Executor, SpaceUser, Store, StoreError, StoreOptions};
use nezha_vlog::fs::{DiskSpace, Fs};

use super::replacement::replaced_identity;
use super::{NodeParts, systemd};
use crate::node::exit::NodeError;
use crate::restore::restore;

/// Free disk space that a node needs to start with a new data directory.
const START_FREE_BYTES_MIN: u64 = 64 * MIB;

async fn run_blocking<T: Send + 'static>(
    executor: &Executor,
    what: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    let done = executor.spawn_blocking(work).await;
    done.map_err(|e| NodeError::System {
        what: what.to_owned(),
        source: io::Error::other(e),
    })
}

/// The data directory of a starting node, and the member in it.
pub(super) struct OpenedDir {
    pub data: Arc<DataDir>,
    /// `None` if the directory is new, or if its member was removed.
    pub identity: Option<Identity>,
    /// With `--auto-membership`: the member in this directory, if it is removed or corrupt.
    pub removed: Option<Identity>,
    /// The incarnation of `identity`, or a new one.
    pub incarnation: u64,
}

impl OpenedDir {
    pub fn contents(&self) -> DirContents {
        match (&self.identity, &self.removed) {
            (Some(_), _) => DirContents::Member,
            (None, Some(_)) => DirContents::RemovedMember,
            (None, None) => DirContents::Empty,
        }
    }
}

/// Opens the data directory, and creates it if needed. With `--auto-membership`, asks the other members
/// whether the cluster has removed this member.
///
/// Errors: `NoSpace` if the disk is too full for a new member; the directory is locked, or belongs
/// to another node or cluster, or to etcd; `OtherRestore`.
pub(super) async fn open_data_dir(
    config: &mut Config,
    parts: &NodeParts,
    caller: &PeerCaller,
) -> Result<OpenedDir, NodeError> {
    let dir = config.data_dir.clone();
    let fs = parts.fs.clone();
    // Next to these files, an empty store would look as if all keys were lost.
    if has_etcd_data(fs.as_ref(), &dir) {
        return Err(NodeError::EtcdData(dir.display().to_string()));
    }
    let exists = fs.exists(&dir).unwrap_or(false);
    // A removed member needs no free space yet, because the leader may let it delete its data.
    let checks_removal = config.auto_membership && exists;
    let space = disk_space(&dir, fs.as_ref())?;
    if let Some(warning) = disk_size_warning(&space) {
        tracing::warn!(warning, "unsuitable file system");
    }
    if !exists {
        check_space(config, space, exists)?;
    }
    let open = if parts.lock {
        DataDir::open_on
    } else {
        DataDir::unlocked
    };
    let executor = &parts.platform.executor;
    let data = run_blocking(executor, "opening the data directory", move || open(fs, &dir)).await?;
    let data = Arc::new(data.map_err(BootstrapError::from)?);
    data.check_etcd_record().map_err(BootstrapError::from)?;
    if config.etcd.is_enabled {
        data.exclude_etcd().map_err(BootstrapError::from)?;
    }
    if config.restore.restore_from.is_some() {
        data.discard_unfinished_restore().map_err(BootstrapError::from)?;
        if let Ok(Some(_)) = data.identity() {
            check_restore_options(config, &data)?;
            tracing::warn!("ignoring --restore-from: the data directory is not empty");
        }
    }
    let mut found = bootstrap::existing_identity(config, &data);
    // etcd reads these flags only at its first start, so tools rewrite them later.
    if config.etcd.is_enabled
        && let Err(BootstrapError::DataDir(DataDirError::OtherCluster { .. })) = found
    {
        tracing::warn!("ignoring the changed initial cluster: this member stays in the cluster of its data");
        config.bootstrap = Bootstrap::None;
        found = bootstrap::existing_identity(config, &data);
    }
    let (identity, removed) = match (replaced_identity(&found), found) {
        (Some(corrupt), _) if checks_removal => (None, Some(corrupt)),
        (_, Ok(Some(old))) if checks_removal && auto_join::was_removed(caller, config, &old).await => {
            (None, Some(old))
        }
        (_, found) => {
            let identity = found?;
            // `open_store` judges the space of a member that has data.
            if identity.is_none() {
                check_space(config, disk_space(data.path(), data.fs().as_ref())?, true)?;
            }
            (identity, None)
        }
    };
    let incarnation = identity
        .as_ref()
        .map_or_else(|| rand::random_range(1..=u64::MAX), |found| found.incarnation);
    Ok(OpenedDir {
        data,
        incarnation,
        identity,
        removed,
    })
}

/// Checks that the member in `data` was created with the restore options of this start. Otherwise it would
/// serve another state than the requested one.
fn check_restore_options(config: &Config, data: &DataDir) -> Result<(), NodeError> {
    let given = config.restore.command_line();
    let recorded = match data.restore_options().map_err(BootstrapError::from)? {
        Some(recorded) if recorded.is_empty() => "no restore options".to_owned(),
        Some(recorded) if recorded != given => recorded,
        Some(_) | None => return Ok(()),
    };
    Err(NodeError::OtherRestore {
        dir: config.data_dir.display().to_string(),
        recorded,
        given,
    })
}

/// Returns the space of the file system that contains `dir`, or on which `dir` will be created.
fn disk_space(mut dir: &Path, fs: &dyn Fs) -> Result<DiskSpace, NodeError> {
    while !dir.as_os_str().is_empty() && !fs.exists(dir).unwrap_or(false) {
        let Some(parent) = dir.parent() else { break };
        dir = parent;
    }
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    fs.space(dir).map_err(|source| NodeError::System {
        what: format!("getting the free space of {} failed", dir.display()),
        source,
    })
}

/// Returns `NoSpace` if the disk is too full for a start. An existing directory needs only half of what the
/// member's own work always leaves free.
fn check_space(config: &Config, space: DiskSpace, exists: bool) -> Result<(), NodeError> {
    let disk = Disk::new(space, config.disk_reserve_bytes);
    let needed = if exists {
        START_FREE_BYTES_MIN.min(disk.floor_bytes(SpaceUser::Maintenance) / 2)
    } else {
        START_FREE_BYTES_MIN
    };
    if disk.free_bytes < needed {
        return Err(NodeError::NoSpace {
            dir: config.data_dir.display().to_string(),
            free: space.free,
            needed,
        });
    }
    Ok(())
}

/// Opens the store. Errors: `NoSpace` if the disk is too full even without the leftovers of interrupted work;
/// those of [`Store::open`].
pub(super) async fn open_store(
    config: &Config,
    parts: &NodeParts,
    data: &Arc<DataDir>,
) -> Result<(Store, nezha_vlog::Writer), NodeError> {
    systemd::set_status("opening the store");
    let log = nezha_vlog::Options::default()
        .with_segment_bytes(config.log_segment_bytes)
        .with_open_files(FileBudget::of_process().segments)
        .with_cache_bytes(config.log_cache_bytes);
    let options = StoreOptions {
        log,
        inline_value_max: parts.inline_value_max,
        value_segment_bytes: value_segment_bytes(config),
        gc_memory_bytes: config.gc_memory_bytes,
        disk_reserve_bytes: config.disk_reserve_bytes,
        executor: parts.platform.executor.clone(),
        ..StoreOptions::default()
    };
    let check_space = || check_space(config, disk_space(data.path(), data.fs().as_ref())?, true);
    let is_full = check_space().is_err();
    let data = data.clone();
    let engine = parts.engine.clone();
    let executor = &parts.platform.executor;
    let opened = run_blocking(executor, "opening the store", move || {
        if is_full {
            Store::remove_leftovers(&data)?;
        }
        // The file of the marks must exist before the disk is full.
        Store::open(data, engine, options).inspect(|(store, ..)| store.reader().marks().save())
    });
    let opened = opened.await?;
    // Only an open index knows which of the remaining files are leftovers.
    if is_full && opened.as_ref().err().is_none_or(StoreError::is_no_space) {
        check_space()?;
    }
    let (store, writer, recovered) = opened?;
    if let Some(cut) = &recovered.truncated {
        tracing::warn!(?cut, "removed an unfinished write at the end of the log");
    }
    let segments = recovered.segments.len();
    let last = recovered.last.map_or(0, |last| last.index);
    tracing::info!(case = ?recovered.case, segments, last, "log opened");
    Ok((store, writer))
}

/// Restores the backup of `--restore-from`, if the member with this new identity must do so.
pub(super) async fn restore_backup(
    config: &Config,
    parts: &NodeParts,
    caller: &PeerCaller,
    data: &Arc<DataDir>,
    identity: &Identity,
    phase: &StartPhase,
) -> Result<(), NodeError> {
    if let Some(target) = bootstrap::backup_to_restore(config, identity)
        && let Some(initial) = bootstrap::initial_members(caller, config, identity).await?
    {
        let (store, writer) = open_store(config, parts, data).await?;
        let target = target.to_owned();
        let options = config.restore.clone();
        let id = identity.node_id;
        let voters = initial.members;
        systemd::set_status("restoring the backup");
        phase.set(Phase::Restoring);
        let work = move || restore(&target, &options, OfflineStore::new(store, writer), (id, voters));
        run_blocking(&parts.platform.executor, "restoring the backup", work).await??;
        data.finish_recovery().map_err(BootstrapError::from)?;
    }
    Ok(())
}

/// Whether this node has never voted nor received an entry or a snapshot.
pub(super) fn is_new_store(store: &Store) -> bool {
    store.log().last_log_id().is_none()
        && store.log().vote().is_none()
        && store.reader().index().state().applied.is_none()
}

/// Creates the cluster if it does not exist yet and this node is responsible for it.
pub(super) async fn create_cluster(
    caller: &PeerCaller,
    config: &Config,
    identity: &Identity,
    raft: &RaftHandle,
) -> Result<(), NodeError> {
    if raft.membership().is_initialized().await? {
        return Ok(());
    }
    systemd::report_waiting();
    if let Some(initial) = bootstrap::initial_members(caller, config, identity).await? {
        tracing::info!(members = initial.members.len(), "creating the cluster");
        raft.membership()
            .initialize(initial.members, initial.feature_level)
            .await?;
    }
    Ok(())
}

pub(super) fn raft_settings(config: &Config, message_bytes_max: usize) -> RaftSettings {
    RaftSettings {
        timing: config.timing(),
        message_bytes_max,
        snapshot_bytes_per_second: config.snapshot_bytes_per_second,
        history_bytes_max: config.history.limit().bytes(0),
        history_keeps_shrinkage: config.history.limit() == policy::HistoryLimit::Relative,
        is_tie_breaker: config.tie_breaker,
        ..RaftSettings::default()
    }
}

pub(super) fn gc_settings(config: &Config) -> policy::Settings {
    policy::Settings {
        history: config.history.limit(),
        is_automatic: config.gc == GcMode::Auto,
        lagging_log_bytes_max: config.lagging_log_bytes_max,
        memory_bytes: config.memory_bytes,
        limits: Limits {
            space_amplification_max_per_mille: config.space_amplification_max_per_mille,
            space_floor_bytes: config.space_floor_bytes,
            segment_bytes: value_segment_bytes(config),
            ..Limits::default()
        },
    }
}

/// Returns half the size of a log segment, so that the two outputs of the smallest GC job are not larger than
/// its input.
fn value_segment_bytes(config: &Config) -> u64 {
    (config.log_segment_bytes / 2).min(StoreOptions::default().value_segment_bytes)
}

#[cfg(test)]
mod tests {
    use nezha_config::Options;
    use nezha_vlog::fs::OsFs;

    use super::*;

    #[test]
    fn free_space_is_checked_on_the_file_system_of_the_future_directory() {
        let dir = tempfile::tempdir().unwrap();
        let total = |dir: &Path| disk_space(dir, &OsFs).unwrap().total;
        assert_eq!(total(&dir.path().join("not/there/yet")), total(dir.path()));
        assert_eq!(total(Path::new("relative/not/there")), total(Path::new(".")));
    }

    #[test]
    fn required_space_depends_on_the_reserve_and_on_whether_the_directory_exists() {
        let starts = |reserve: u64, free: u64, exists: bool| {
            let mut options = Options::from([("name", "n1"), ("data-dir", "data")]);
            options.set("disk-reserve-bytes", reserve.to_string());
            let space = DiskSpace {
                total: 1 << 40,
                used: 0,
                free,
            };
            check_space(&options.resolve(|_| None).unwrap(), space, exists).is_ok()
        };
        for (reserve, exists, needed) in [
            (16 * MIB, true, MIB),
            (16 * MIB, false, 64 * MIB),
            (1 << 50, true, 64 * MIB),
        ] {
            assert!(starts(reserve, needed, exists) && !starts(reserve, needed - 1, exists));
        }
    }
}
