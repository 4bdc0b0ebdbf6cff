//! Serializes a store's replicated state as a snapshot.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use crc32fast::Hasher;
use nezha_api::v1::LogPosition;
use nezha_vlog::encode_record;
use prost::Message;

use super::format::{ChangeRecord, FrameWriter, Item, KeyMeta, StateRecord, SystemRecord};
use crate::error::StoreError;
use crate::handles::hasher::{HashOptions, hash_view};
use crate::history::HistoryReader;
use crate::index::{AppliedState, IndexEntry, IndexView, ScanRange, ValueLocation, feature_level};
use crate::read::super_version::SuperVersion;
use crate::read::value_reader::{NO_VALUE, ValueReader, ValueRow};
use crate::system::SNAPSHOT_ROWS_END;
use crate::system::auth::token_key;

/// Writes a snapshot of the current state of `super_version` to `out`, which should be buffered.
///
/// Calls `on_state` as soon as this state is pinned; later entries do not change the snapshot.
///
/// Errors: of `out`; a [`StoreError`] if a record is corrupt, or if the store differs from other replicas.
/// Blocking: reads all values. Memory: a [`ValueReader`].
pub fn export(
    super_version: &Arc<SuperVersion>,
    out: impl Write,
    on_state: impl FnOnce(&AppliedState),
) -> io::Result<()> {
    let view = super_version.index().view().map_err(failed)?;
    on_state(view.state());
    let values = ValueReader::local(Arc::clone(super_version));
    write_view(super_version, &*view, values, false, out).map(drop)
}

/// Like [`export`], for a backup: reads corrupt records from other members, omits a private key of tokens,
/// and returns the state hash.
///
/// The state hash is that of [`crate::StoreHasher::hash`] without values, followed by a CRC-32 of the
/// rest: the applied state, and each original value with its log index. So values are read only once. Below
/// [`feature_level::COMPRESSION`], the snapshot's own checksum takes the place of that CRC, as in the backups
/// of older releases.
pub fn export_with_hash(
    super_version: &Arc<SuperVersion>,
    out: impl Write,
    on_state: impl FnOnce(&AppliedState),
    is_canceled: &dyn Fn() -> bool,
) -> io::Result<Bytes> {
    let view = super_version.index().view().map_err(failed)?;
    on_state(view.state());
    let checksum = write_view(
        super_version,
        &*view,
        ValueReader::for_backup(Arc::clone(super_version)),
        true,
        out,
    )?;
    let everything = HashOptions {
        range: ScanRange::all(),
        applied_index: 0,
        wait_until: std::time::Instant::now(),
        keys_only: true,
        keys_max: 0,
        revision: 0,
        history_start: 1,
        system_start: Some(Bytes::new()),
    };
    let hash = hash_view(super_version, &*view, &everything, is_canceled).map_err(io::Error::other)?;
    Ok([&hash.digest[..], &checksum.to_le_bytes()].concat().into())
}

/// Estimates the length of a snapshot of `state`, in bytes.
pub fn export_bytes(state: &AppliedState) -> u64 {
    /// Usual length of the frame of a key, without its record.
    const FRAME_BYTES: u64 = 30;
    state.live_bytes + state.keys * FRAME_BYTES + state.history.bytes()
}

/// Returns the position of a state in a backup.
pub fn log_position(state: &AppliedState, cluster_id: u64, time_ms: u64) -> LogPosition {
    let applied = state.applied.unwrap_or_default();
    LogPosition {
        cluster_id,
        term: applied.term,
        index: applied.index,
        revision: state.revision,
        keys: state.keys,
        live_bytes: state.live_bytes,
        // The member may have a slow clock, or may have needed time to catch up.
        time_ms: time_ms.max(state.history.time_ms),
        log_time_ms: state.history.time_ms,
        clock_step_ms: state.history.last_step_ms(),
    }
}

/// Returns the checksum for the state hash of a backup.
fn write_view(
    super_version: &SuperVersion,
    view: &dyn IndexView,
    values: ValueReader,
    is_backup: bool,
    out: impl Write,
) -> io::Result<u32> {
    // A copy of wrong keys could replace correct keys, and then outvote the last correct member.
    if let Some(difference) = super_version.marks().difference() {
        let reason = difference.description;
        return Err(failed(StoreError::InvalidSnapshot { reason }));
    }
    let mut exporter = Exporter {
        frames: FrameWriter::start(out)?,
        values,
        changes: VecDeque::new(),
        values_checksum: (is_backup && view.state().feature_level >= feature_level::COMPRESSION)
            .then(|| start_checksum(view.state())),
    };
    exporter.write_all(view, is_backup)?;
    let snapshot_checksum = exporter.frames.finish()?;
    Ok(exporter
        .values_checksum
        .map_or(snapshot_checksum, Hasher::finalize))
}

/// Starts a checksum with the fields of `state` that do not depend on how values are stored.
fn start_checksum(state: &AppliedState) -> Hasher {
    let mut state = state.clone();
    state.history.buckets.clear();
    let mut checksum = Hasher::new();
    checksum.update(&StateRecord::from(&state).encode_to_vec());
    checksum
}

fn failed(error: impl Into<StoreError>) -> io::Error {
    io::Error::other(error.into())
}

/// Ends a scan after an error.
fn until_error(result: &io::Result<()>) -> ControlFlow<()> {
    match result {
        Ok(()) => ControlFlow::Continue(()),
        Err(_) => ControlFlow::Break(()),
    }
}

struct Exporter<W> {
    frames: FrameWriter<W>,
    values: ValueReader,
    /// For each row in `values`, the change that has replaced it; `None` for a current key.
    changes: VecDeque<Option<ChangeRecord>>,
    /// Checksum of the original values so far; `None` if it is not needed, and nothing is decompressed.
    values_checksum: Option<Hasher>,
}

impl<W: Write> Exporter<W> {
    fn write_all(&mut self, view: &dyn IndexView, is_backup: bool) -> io::Result<()> {
        self.frames.write(&Item::State(view.state().into()), &[])?;
        let mut written = Ok(());
        let scanned = view.scan_system(b"", SNAPSHOT_ROWS_END, &mut |key, value| {
            let value = if is_backup {
                token_key::redact_row(key, value)
            } else {
                value.into()
            };
            let (key, value) = (key.to_vec(), value.into_owned());
            written = self.frames.write(&Item::Row(SystemRecord { key, value }), &[]);
            until_error(&written)
        });
        scanned.map_err(failed).and(written)?;
        let mut written = Ok(());
        let scanned = view.scan(&ScanRange::all(), &mut |key, entry| {
            written = self.push(key, entry, None);
            until_error(&written)
        });
        scanned.map_err(failed).and(written)?;
        for past in HistoryReader::new(view).changes(0..u64::MAX) {
            let past = past.map_err(failed)?;
            let change = ChangeRecord {
                revision: past.revision,
                position: past.position,
                time_ms: past.time_ms,
                is_delete: past.is_delete,
                old: past.old.as_ref().map(KeyMeta::from),
                created_key: past
                    .old
                    .as_ref()
                    .map_or_else(|| past.key.to_vec(), |_| Vec::new()),
            };
            self.push(past.key, past.old.unwrap_or(NO_VALUE), Some(change))?;
        }
        planted!("snapshot-misses-last" => return Ok(()));
        self.values.submit();
        self.write_read_values()
    }

    fn push(&mut self, key: Bytes, entry: IndexEntry, change: Option<ChangeRecord>) -> io::Result<()> {
        self.values.push(key, entry);
        self.changes.push_back(change);
        self.write_read_values()
    }

    /// Returns the next row whose value was read, and adds the value to the checksum.
    fn pop(&mut self) -> Result<Option<ValueRow>, StoreError> {
        let Some(checksum) = &mut self.values_checksum else {
            return self.values.pop();
        };
        Ok(self.values.pop_value()?.map(|(row, value)| {
            checksum.update(&row.entry.log_index.to_le_bytes());
            checksum.update(&value);
            row
        }))
    }

    /// Writes the rows whose values were read. Only inline values are encoded; other records are copied.
    fn write_read_values(&mut self) -> io::Result<()> {
        while let Some(row) = self.pop().map_err(failed)? {
            let change = self.changes.pop_front().flatten();
            let record = match (&change, &row.entry.location) {
                (Some(ChangeRecord { old: None, .. }), _) => Bytes::new(),
                (_, ValueLocation::At(_)) => row.record.expect("the record was read"),
                (_, ValueLocation::Inline(value)) => encode_record(row.entry.log_index, &row.key, value),
            };
            let item = change.map_or(Item::Key((&row.entry).into()), Item::Change);
            self.frames.write(&item, &record)?;
        }
        Ok(())
    }
}
