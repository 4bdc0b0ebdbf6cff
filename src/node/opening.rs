//! Checks the disk space, opens the store, and derives the settings of the parts of a node.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nezha_values::gc_plan::Limits;
use nezha_vlog::fs::{DiskSpace, Fs};

use super::NodeParts;
use crate::config::{Config, GcMode, MIB};
use crate::data_dir::DataDir;
use crate::gc;
use crate::node::exit::NodeError;
use crate::platform::Executor;
use crate::raft::RaftSettings;
use crate::storage::{Store, StoreOptions};

/// Free disk space that a node needs to start with a new data directory.
const START_FREE_BYTES_MIN: u64 = 64 * MIB;
/// Maximum of the default for `--disk-reserve-bytes`, which is a twentieth of the disk.
const DISK_RESERVE_BYTES_MAX: u64 = 512 * MIB;

pub(super) async fn run_blocking<T: Send + 'static>(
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

/// Returns the free disk space reserved for gc, in bytes.
///
/// Errors: `NoSpace` if the disk is full, before anything is written to it. An existing node needs less free space than
/// a new one, because gc may free some.
pub(super) fn check_space(config: &Config, fs: &dyn Fs) -> Result<u64, NodeError> {
    let mut dir = config.data_dir.as_path();
    let exists = |dir: &Path| fs.exists(dir).unwrap_or(false);
    let was_here = exists(dir);
    // The directory may not exist yet: check the file system on which it will be created.
    while !dir.as_os_str().is_empty() && !exists(dir) {
        let Some(parent) = dir.parent() else { break };
        dir = parent;
    }
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    let DiskSpace { total, free } = fs.space(dir).map_err(|source| NodeError::System {
        what: format!("getting the free space of {} failed", dir.display()),
        source,
    })?;
    let default = (total / 20).min(DISK_RESERVE_BYTES_MAX);
    let reserve = config.disk_reserve_bytes.unwrap_or(default);
    let needed = if was_here {
        START_FREE_BYTES_MIN.min(reserve / 4)
    } else {
        START_FREE_BYTES_MIN
    };
    if free < needed {
        return Err(NodeError::NoSpace {
            dir: config.data_dir.display().to_string(),
            free,
            needed,
        });
    }
    Ok(reserve)
}

pub(super) async fn open_store(
    config: &Config,
    parts: &NodeParts,
    data: &Arc<DataDir>,
) -> Result<(Arc<Store>, nezha_vlog::Writer), NodeError> {
    let log = nezha_vlog::Options::default()
        .with_segment_bytes(config.log_segment_bytes)
        .with_cache_bytes(config.log_cache_bytes);
    let options = StoreOptions {
        log,
        inline_value_max: parts.inline_value_max,
        value_segment_bytes: value_segment_bytes(config),
        executor: parts.platform.executor.clone(),
        ..StoreOptions::default()
    };
    let (data, engine) = (data.clone(), parts.engine.clone());
    let executor = &parts.platform.executor;
    let opened = run_blocking(executor, "opening the store", move || {
        Store::open(data, engine, options)
    });
    let (store, writer, recovered) = opened.await??;
    if let Some(cut) = &recovered.truncated {
        tracing::warn!(?cut, "removed an unfinished write at the end of the log");
    }
    let (segments, last) = (
        recovered.segments.len(),
        recovered.last.map_or(0, |last| last.index),
    );
    tracing::info!(case = ?recovered.case, segments, last, "log opened");
    Ok((Arc::new(store), writer))
}

pub(super) fn raft_settings(config: &Config, message_bytes_max: usize) -> RaftSettings {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    RaftSettings {
        heartbeat_ms: millis(config.heartbeat_interval),
        election_ms: millis(config.election_timeout),
        message_bytes_max,
        snapshot_bytes_per_second: config.snapshot_bytes_per_second,
        watch_cache_bytes: config.watch_cache_bytes,
        ..RaftSettings::default()
    }
}

pub(super) fn gc_settings(config: &Config) -> gc::GcSettings {
    let defaults = Limits::default();
    gc::GcSettings {
        automatic: config.gc == GcMode::Auto,
        bytes_per_second: config.gc_bytes_per_second,
        lagging_log_bytes_max: config.lagging_log_bytes_max,
        limits: Limits {
            space_amplification_max_per_mille: config.space_amplification_max_per_mille,
            space_floor_bytes: config.space_floor_bytes,
            l0_debt_bytes_min: defaults.l0_debt_bytes_min.min(config.space_floor_bytes / 2),
            segment_bytes: value_segment_bytes(config),
            ..defaults
        },
    }
}

/// Returns half the size of a log segment, so that the two outputs of the smallest gc job are not larger than its
/// input.
fn value_segment_bytes(config: &Config) -> u64 {
    (config.log_segment_bytes / 2).min(StoreOptions::default().value_segment_bytes)
}

#[cfg(test)]
mod tests {
    use nezha_vlog::fs::OsFs;

    use super::*;
    use crate::config::Options;

    #[test]
    fn free_space_is_checked_on_the_file_system_of_the_future_directory() {
        let dir = tempfile::tempdir().unwrap();
        let check = |data_dir: &Path, reserve: u64| {
            let options = Options {
                name: Some("n1".into()),
                data_dir: Some(data_dir.to_path_buf()),
                disk_reserve_bytes: Some(reserve),
                ..Options::default()
            };
            check_space(&options.resolve(|_| None).unwrap(), &OsFs)
        };
        assert_eq!(
            check(&dir.path().join("not/there/yet"), 16 * MIB).unwrap(),
            16 * MIB
        );
        check(Path::new("relative/not/there"), 0).unwrap();
        // An existing directory needs only a quarter of its reserve, 64 MiB at most.
        check(dir.path(), 1 << 50).unwrap();
    }
}
