//! `--restore-from`: the first member of a new cluster loads a backup into its empty store.
//!
//! It then replaces the backup's membership with `--initial-cluster`. As the only member with a log, it wins
//! the election, and the others receive the data from it as a snapshot.

mod deadlines;
mod time;

use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nezha_api::v1::LogPosition;
use nezha_backup::{BackupError, BackupFile, Catalog, Item, RestorePoint, Target};
use nezha_config::RestoreOptions;
use nezha_raft::{MemberAddrs, NodeId, OfflineStore, decode_entries};
use nezha_store::{StoreError, log_position};
use nezha_support::time::format_time;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Interval of reports about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Error that ends `--restore-from` or `kvd check-backup`.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup cannot be read, or lacks the requested state.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// Writing the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Restores the backup at `target`, for member `id` of a cluster of `voters`. Blocking; needs a runtime.
pub fn restore(
    target: &str,
    options: &RestoreOptions,
    mut store: OfflineStore,
    (id, voters): (NodeId, BTreeMap<NodeId, MemberAddrs>),
) -> Result<(), RestoreError> {
    let report = |percent| tracing::info!(from = target, percent, "restoring a backup");
    report(0);
    let target = Target::new(target)?;
    let point = options.point();
    let catalog = Handle::current().block_on(Catalog::read(&target))?;
    for error in catalog.bad_files() {
        tracing::warn!(%error, "file cannot be restored");
    }
    let files = catalog.plan(point)?;
    let mut reader = BackupReader::new(&target, &files, &report);
    reader.install_snapshot(&mut store)?;
    let history = store.store.reader().index().state().history;
    let (revision_max, last_index) = match point {
        RestorePoint::End => (u64::MAX, u64::MAX),
        RestorePoint::Revision(revision) => (revision, u64::MAX),
        RestorePoint::Time(time_ms) => (u64::MAX, time::last_index_at(&target, &files, &history, time_ms)?),
    };
    reader.replay_log(&mut store, revision_max, last_index)?;
    let state = store.store.reader().index().state();
    let end = files[files.len() - 1].end();
    let time_ms = match point {
        RestorePoint::Revision(revision) if revision != state.revision => {
            let reason = format!(
                "revision {revision} never existed. Next: choose {}",
                state.revision
            );
            return Err(target.invalid(reason).into());
        }
        RestorePoint::Revision(_) if files.len() > 1 => state.history.time_ms,
        RestorePoint::Time(time_ms) => time_ms,
        RestorePoint::Revision(_) | RestorePoint::End => end.time_ms,
    };
    let now_ms = store.store.executor().clock_ms();
    if options.restore_postpone_deadlines {
        let delay_ms = now_ms.saturating_sub(time_ms);
        deadlines::postpone(&mut store, delay_ms)?;
        tracing::info!(seconds = delay_ms / 1000, "postponed all deadlines");
    } else if let keys @ 1.. = deadlines::count_due(&store, now_ms)? {
        tracing::warn!(
            keys,
            "keys will expire at once, because their deadlines have passed; to keep them, restore again into \
             empty directories with --restore-postpone-deadlines"
        );
    }
    let new_revision = store.force_new_cluster(id, voters, options.restore_keep_revision)?;
    tracing::info!(
        old_cluster = format!("{:016x}", end.cluster_id),
        time = format_time(time_ms),
        revision = state.revision,
        keys = state.keys,
        new_revision,
        "restored a backup"
    );
    Ok(())
}

/// Reads a snapshot and the log files after it into an empty store. Blocking: every method.
pub struct BackupReader<'a> {
    target: &'a Target,
    /// The current file and the later ones.
    files: &'a [BackupFile],
    items: mpsc::Receiver<Result<Item, BackupError>>,
    /// Offset of the last data frame in the current file.
    offset: u64,
    /// Length of the earlier files, and of all files.
    read_bytes: u64,
    total_bytes: u64,
    report: &'a dyn Fn(u64),
    reported_at: Instant,
}

impl<'a> BackupReader<'a> {
    /// Starts to read `files` on the current runtime. `report` regularly receives the progress in percent.
    pub fn new(target: &'a Target, files: &'a [BackupFile], report: &'a dyn Fn(u64)) -> Self {
        Self {
            target,
            files,
            items: target.read(files.to_vec()),
            offset: 0,
            read_bytes: 0,
            total_bytes: files.iter().map(|file| file.bytes).sum(),
            report,
            reported_at: Instant::now(),
        }
    }

    fn next_item(&mut self) -> Result<Item, BackupError> {
        let item = self
            .items
            .blocking_recv()
            .expect("each file ends with an item or an error")?;
        if let Item::Data { offset, .. } = item {
            self.offset = offset;
        }
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported_at = Instant::now();
            (self.report)((self.read_bytes + self.offset) * 100 / self.total_bytes);
        }
        Ok(item)
    }

    fn corrupt(&self, reason: impl ToString) -> RestoreError {
        RestoreError::Backup(BackupError::Corruption {
            file: self.target.name_of(&self.files[0]),
            offset: self.offset,
            reason: reason.to_string(),
        })
    }

    fn install_error(&self, error: StoreError) -> RestoreError {
        match error {
            StoreError::InvalidSnapshot { .. } => self.corrupt(error),
            error => error.into(),
        }
    }

    /// Checks that the store has the state that the cluster had at the `end` of the file, and starts the next
    /// file.
    fn end_file(&mut self, store: &OfflineStore, end: LogPosition) -> Result<(), RestoreError> {
        // Files of 0.2.0 have no time of the log.
        let found = LogPosition {
            time_ms: end.time_ms,
            log_time_ms: end.log_time_ms,
            clock_step_ms: end.clock_step_ms,
            ..log_position(&store.store.reader().index().state(), end.cluster_id, 0)
        };
        if found != end {
            return Err(self.corrupt(format!("it restores {found:?}, but the cluster had {end:?}")));
        }
        self.read_bytes += self.files[0].bytes;
        self.files = &self.files[1..];
        self.offset = 0;
        Ok(())
    }

    /// Installs the first file, and returns the state hash that it contains.
    pub fn install_snapshot(&mut self, store: &mut OfflineStore) -> Result<Bytes, RestoreError> {
        let mut incoming = store.store.begin_install()?;
        loop {
            match self.next_item()? {
                Item::Data { data, .. } => {
                    incoming
                        .write_all(&data)
                        .map_err(|error| match error.downcast() {
                            Ok(error) => self.install_error(error),
                            Err(error) => BackupError::Io(error).into(),
                        })?
                }
                Item::End { header, state_hash } => {
                    store
                        .install(incoming)
                        .map_err(|error| self.install_error(error))?;
                    return self.end_file(store, header.end).map(|()| state_hash);
                }
            }
        }
    }

    /// Applies the log files up to `revision_max`, and at most up to `last_index`. The file in which it stops
    /// is still verified to its end.
    pub fn replay_log(
        mut self,
        store: &mut OfflineStore,
        revision_max: u64,
        mut last_index: u64,
    ) -> Result<(), RestoreError> {
        while !self.files.is_empty() {
            let mut entries = match self.next_item()? {
                Item::Data { data, .. } => decode_entries(data).map_err(|error| self.corrupt(error))?,
                Item::End { header, .. } if header.end.index > last_index => break,
                Item::End { header, .. } => {
                    self.end_file(store, header.end)?;
                    continue;
                }
            };
            // The file may overlap the snapshot or the previous file.
            let wanted = store.store.reader().applied_index() + 1..=last_index;
            entries.retain(|entry| wanted.contains(&entry.log_id.index));
            store.replay(entries, revision_max)?;
            if store.store.reader().index().revision() >= revision_max {
                last_index = store.store.reader().applied_index();
            }
        }
        Ok(())
    }
}
