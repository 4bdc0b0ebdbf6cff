//! Hashes a key range, so that replicas can be compared. Replicas that have applied the same log have the
//! same hash, no matter where GC has put their values or whether they are compressed.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::reader::StoreReader;
use crate::apply::barrier::{ApplyBarrier, PauseError};
use crate::error::StoreError;
use crate::history::HistoryReader;
use crate::index::{IndexEntry, IndexView, SYSTEM_END, ScanRange};
use crate::read::pins::PinRevoked;
use crate::read::super_version::SuperVersion;
use crate::read::value_reader::{NO_VALUE, ValueReader};
use crate::system::auth::token_key;
use crate::txn::{Refusal, check_revision};

/// Key range and log index of a hash.
#[derive(Debug, Clone)]
pub struct HashOptions {
    /// Key range; not reverse.
    pub range: ScanRange,
    /// Log index at which the state is hashed; 0: the applied one.
    pub applied_index: u64,
    /// Deadline for reaching that index.
    pub wait_until: Instant,
    /// Hash the lengths of values instead of their bytes, without reading value files.
    pub keys_only: bool,
    /// Maximum number of keys; 0: unlimited.
    pub keys_max: u64,
    /// Revision at which the keys are read, and at which the hashed history ends; 0: the current one.
    pub revision: u64,
    /// Also hash the changes of all keys from this revision on, about `keys_max` of them; 0: none.
    pub history_start: u64,
    /// Also hash up to `keys_max` rows of the system table, from this key on. They have no revisions, so such
    /// hashes are comparable only at the same log index.
    pub system_start: Option<Bytes>,
}

/// Hash of a key range, and the state that it covers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeHash {
    /// Log index of the hashed state.
    pub applied_index: u64,
    /// Revision of the hashed state.
    pub revision: u64,
    /// SHA-256 of the records of all keys, in key order; see [`StateHash`].
    pub digest: [u8; 32],
    /// Number of keys that the hash covers.
    pub keys: u64,
    /// Key and value bytes.
    pub bytes: u64,
    /// Last hashed key; empty if there was none.
    pub last_key: Bytes,
    /// Oldest revision that can be read.
    pub compacted: u64,
    /// First revision whose changes were not hashed because of the limit; 0: none.
    pub history_next: u64,
    /// First row of the system table that was not hashed because of the limit; empty: none.
    pub system_next: Bytes,
}

/// Why a hash was not computed.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    /// The store has already applied a later index.
    #[error("requested log index is in the past: {applied} is already applied")]
    AlreadyApplied {
        /// Applied log index.
        applied: u64,
    },
    /// The index was not applied before the deadline.
    #[error("requested log index was not reached in time: {applied} is applied")]
    NotApplied {
        /// Applied log index.
        applied: u64,
    },
    /// The store does not have the requested revision.
    #[error("requested revision cannot be read: {0:?}")]
    Refused(Refusal),
    /// The caller has canceled the hash.
    #[error("canceled")]
    Canceled,
    /// The disk is short, and the hash has lost its pin.
    #[error(transparent)]
    Revoked(#[from] PinRevoked),
    /// A read failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// SHA-256 over one record per key, in ascending order of keys:
///
/// ```text
/// key length u64, key, create_revision u64, mod_revision u64, version u64, lease i64, value length u64,
///     value
/// ```
///
/// Little-endian. Without values the record ends with their length. A deadline can change within a revision,
/// so only the rows of the system table cover it.
#[derive(Default)]
pub struct StateHash {
    sha: Sha256,
    head: Vec<u8>,
}

impl StateHash {
    /// Adds the next key.
    pub fn add(&mut self, key: &[u8], entry: &IndexEntry, value: Option<&[u8]>) {
        self.head.clear();
        self.head.put_u64_le(key.len() as u64);
        self.head.put_slice(key);
        self.head.put_u64_le(entry.create_revision);
        self.head.put_u64_le(entry.mod_revision);
        self.head.put_u64_le(entry.version);
        self.head.put_i64_le(entry.lease);
        self.head.put_u64_le(entry.original_len() as u64);
        self.sha.update(&self.head);
        if let Some(value) = value {
            assert_eq!(
                value.len(),
                entry.original_len(),
                "value length differs from the index entry"
            );
            self.sha.update(value);
        }
    }

    /// Returns the hash of all added keys.
    pub fn finish(self) -> [u8; 32] {
        self.sha.finalize().into()
    }
}

/// Hashes the state at an exact log index, for which it briefly pauses apply. Cheap to clone.
#[derive(Clone)]
pub struct StoreHasher {
    pub(super) reader: Arc<StoreReader>,
    pub(super) commits: Arc<Mutex<()>>,
    pub(super) apply_barrier: Arc<ApplyBarrier>,
}

impl StoreHasher {
    /// Hashes the state of a key range at a log index, and verifies each value that it reads.
    ///
    /// Calls `keep_going` before each key and regularly while it waits for the index, and stops when that
    /// returns false.
    ///
    /// Errors: `AlreadyApplied`, `NotApplied`, `Canceled`, `Revoked`; `Corruption` with file and offset.
    /// Blocking: waits for the index and reads the range. Memory: a [`ValueReader`].
    pub fn hash(
        &self,
        options: &HashOptions,
        keep_going: &mut dyn FnMut() -> bool,
    ) -> Result<RangeHash, HashError> {
        let applied = || self.reader.applied_index();
        let mut pause = None;
        if options.applied_index != 0 {
            let paused = self.apply_barrier.pause_at(
                &self.commits,
                applied,
                options.applied_index,
                options.wait_until,
                keep_going,
            );
            pause = Some(paused.map_err(|error| match error {
                PauseError::AlreadyApplied => HashError::AlreadyApplied { applied: applied() },
                PauseError::Canceled if Instant::now() >= options.wait_until => {
                    HashError::NotApplied { applied: applied() }
                }
                PauseError::Canceled => HashError::Canceled,
            })?);
        }
        let pin = self.reader.reader_pins().register("hash");
        let super_version = self.reader.super_version();
        let hashed = super_version.index().with_view(|view| {
            // The view has pinned the state.
            drop(pause);
            let applied = view.state().applied.map_or(0, |id| id.index);
            if ![0, applied].contains(&options.applied_index) {
                // Apply has resumed too early.
                return Err(HashError::AlreadyApplied { applied });
            }
            let keep_going = RefCell::new(keep_going);
            let is_canceled = || pin.is_revoked() || !keep_going.borrow_mut()();
            hash_view(&super_version, view, options, &is_canceled)
        });
        if pin.is_revoked() {
            return Err(PinRevoked.into());
        }
        hashed.map_err(StoreError::from)?
    }
}

/// Hashes a view of the index of `super_version`, whatever its log index is.
pub(crate) fn hash_view(
    super_version: &Arc<SuperVersion>,
    view: &dyn IndexView,
    options: &HashOptions,
    is_canceled: &dyn Fn() -> bool,
) -> Result<RangeHash, HashError> {
    let result = RangeHash {
        applied_index: view.state().applied.map_or(0, |id| id.index),
        revision: check_revision(options.revision, view.state()).map_err(HashError::Refused)?,
        compacted: view.state().compacted(),
        ..RangeHash::default()
    };
    let mut hasher = RangeHasher {
        values: ValueReader::local(Arc::clone(super_version)),
        pending: VecDeque::new(),
        options,
        is_canceled,
        hash: StateHash::default(),
        result,
    };
    hasher.add_keys(view)?;
    if options.history_start != 0 && view.state().history.is_on() {
        hasher.add_history(view)?;
    }
    if let Some(start) = &options.system_start {
        hasher.add_system(view, start)?;
    }
    Ok(RangeHash {
        digest: hasher.hash.finish(),
        ..hasher.result
    })
}

/// A key or a change that waits for its value.
struct PendingRecord {
    /// The bytes that are hashed before the record.
    prefix: Vec<u8>,
    /// False for a change without an old version, which has only its prefix.
    has_entry: bool,
}

struct RangeHasher<'a> {
    values: ValueReader,
    /// One item for each row in `values`.
    pending: VecDeque<PendingRecord>,
    options: &'a HashOptions,
    is_canceled: &'a dyn Fn() -> bool,
    hash: StateHash,
    result: RangeHash,
}

impl RangeHasher<'_> {
    fn add_keys(&mut self, view: &dyn IndexView) -> Result<(), HashError> {
        let options = self.options;
        let mut added = Ok(());
        let scanned = HistoryReader::new(view).cancelable(self.is_canceled).scan(
            &options.range,
            self.result.revision,
            &mut |key, entry| {
                added = self.add(Vec::new(), &key, Some(&entry));
                self.result.keys += 1;
                self.result.bytes += (key.len() + entry.original_len()) as u64;
                self.result.last_key = key;
                if added.is_err() || self.result.keys == options.keys_max {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        );
        scanned.map_err(StoreError::from)?;
        added?;
        self.values.submit();
        self.add_read_values()
    }

    fn add_history(&mut self, view: &dyn IndexView) -> Result<(), HashError> {
        self.hash.sha.update(self.result.compacted.to_le_bytes());
        let start = self.options.history_start.max(self.result.compacted);
        let mut previous = 0;
        for (count, change) in (0..).zip(HistoryReader::new(view).changes(start..self.result.revision + 1)) {
            let change = change.map_err(StoreError::from)?;
            if (1..=count).contains(&self.options.keys_max) && change.revision != previous {
                self.result.history_next = change.revision;
                break;
            }
            previous = change.revision;
            let numbers = [
                change.revision,
                change.position.into(),
                change.time_ms,
                change.is_delete.into(),
                change.key.len() as u64,
            ];
            let prefix = [numbers.map(u64::to_le_bytes).as_flattened(), &change.key[..]].concat();
            self.add(prefix, &change.key, change.old.as_ref())?;
        }
        self.values.submit();
        self.add_read_values()
    }

    fn add_system(&mut self, view: &dyn IndexView, start: &[u8]) -> Result<(), HashError> {
        let mut count = 0;
        let mut is_canceled = false;
        let scanned = view.scan_system(start.min(SYSTEM_END), SYSTEM_END, &mut |key, value| {
            is_canceled = (self.is_canceled)();
            if is_canceled || (1..=count).contains(&self.options.keys_max) {
                self.result.system_next = Bytes::copy_from_slice(key);
                return ControlFlow::Break(());
            }
            count += 1;
            for field in [key, &token_key::redact_row(key, value)] {
                self.hash.sha.update((field.len() as u64).to_le_bytes());
                self.hash.sha.update(field);
            }
            ControlFlow::Continue(())
        });
        scanned.map_err(StoreError::from)?;
        if is_canceled {
            Err(HashError::Canceled)
        } else {
            Ok(())
        }
    }

    /// Hashes `prefix` and the record of `entry`, as soon as its value and all earlier ones are read.
    fn add(&mut self, prefix: Vec<u8>, key: &Bytes, entry: Option<&IndexEntry>) -> Result<(), HashError> {
        if (self.is_canceled)() {
            return Err(HashError::Canceled);
        }
        if self.options.keys_only {
            self.hash.sha.update(prefix);
            if let Some(entry) = entry {
                self.hash.add(key, entry, None);
            }
            return Ok(());
        }
        let has_entry = entry.is_some();
        self.pending.push_back(PendingRecord { prefix, has_entry });
        self.values.push(key.clone(), entry.cloned().unwrap_or(NO_VALUE));
        self.add_read_values()
    }

    fn add_read_values(&mut self) -> Result<(), HashError> {
        while let Some((row, value)) = self.values.pop_value()? {
            // A batch of small records can decompress to gigabytes.
            if (self.is_canceled)() {
                return Err(HashError::Canceled);
            }
            let pending = self.pending.pop_front().expect("each row has an item");
            self.hash.sha.update(pending.prefix);
            if pending.has_entry {
                self.hash.add(&row.key, &row.entry, Some(&value[..]));
            }
        }
        Ok(())
    }
}
