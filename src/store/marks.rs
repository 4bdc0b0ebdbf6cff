//! Marks record a store's known defects: its corrupt files, and any difference from the other replicas.
//!
//! A mark is durable, so a restart cannot hide the defect. It stays until its cause is gone:
//! `store/gc/repair.rs` clears corrupt files, and a comparison with the other replicas clears a difference.
//! An installed snapshot is a new store, and starts without marks.
//!
//! The same file records the time and result of the last scrub, and where the scrub and the replica
//! comparison should continue after a restart.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use nezha_vlog::SegmentId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::data_dir::{DataDir, DataDirError, MarksFile};
use crate::error::StoreError;

/// Maximum number of corrupt files in the list; further ones are only logged.
const FILES_MAX: usize = 1024;
/// Maximum number of keys that the mark of a file names.
const NAMED_KEYS_MAX: usize = 10;
/// Maximum length of a named key in bytes. The status of [`FILES_MAX`] files must fit into a message.
const NAMED_KEY_BYTES_MAX: usize = 256;
/// Maximum number of members that the mark of a difference names.
const NAMED_MEMBERS_MAX: usize = 7;
/// Maximum length of the key of a position in bytes. A truncated key only repeats some work.
const POSITION_BYTES_MAX: usize = 128;

/// The mark of a corrupt file: where the corruption is, and the result of the last repair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptFile {
    /// Path of the corrupt file. The file MARKS stores it relative to the data directory.
    pub file: PathBuf,
    /// Its [`SegmentId`], if it is a segment. Only a repair rewrites it (it is quarantined).
    segment: Option<u64>,
    /// Offset of the first corruption found, in bytes.
    pub offset: u64,
    /// Description of the corruption.
    pub reason: String,
    /// Time of the first error, in milliseconds since 1970; for display only.
    pub first_seen_ms: u64,
    /// Number of reads that have found corruption.
    pub count: u64,
    /// Result of the last repair. The first repair after a restart determines it again.
    #[serde(skip)]
    pub missing: MissingValues,
}

/// The corrupt live records of a segment that no other member has returned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingValues {
    /// Their number, including those of the history.
    pub count: u64,
    /// The first keys whose current values are missing.
    pub keys: Vec<Bytes>,
    /// The last revision that has replaced one of the values.
    pub replaced_at: Option<u64>,
    /// A voter has not responded, and may have a copy. Otherwise the values are lost.
    pub may_exist: bool,
}

impl MissingValues {
    pub(crate) fn add(&mut self, key: &[u8], replaced_at: Option<u64>, may_exist: bool) {
        self.count += 1;
        self.may_exist |= may_exist;
        self.replaced_at = self.replaced_at.max(replaced_at);
        if replaced_at.is_none() && self.keys.len() < NAMED_KEYS_MAX {
            self.keys
                .push(Bytes::copy_from_slice(&key[..key.len().min(NAMED_KEY_BYTES_MAX)]));
        }
    }
}

/// The schedule of the scrubs, and the result of the last complete one. Times are milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastScrub {
    /// Start of the interval until the next scrub; 0 in a new store.
    pub interval_start_ms: u64,
    /// End of the scrub; 0 before the first one.
    pub finished_ms: u64,
    /// Number of corrupt files that it has found.
    pub corrupt_files: u64,
}

/// The progress of an unfinished scrub. It verifies the index, and then the segments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubPosition {
    /// Start of the scrub, in milliseconds since 1970.
    pub started_ms: u64,
    /// Bytes that it has read.
    pub verified_bytes: u64,
    /// Number of corrupt files before this position.
    pub corrupt_files: u64,
    /// The rows of the index before this stored key are verified.
    pub index_key: Vec<u8>,
    /// If set, the index and all segments with higher ids are verified, or are newer than the scrub.
    pub segment: Option<u64>,
}

/// Returns the prefix of `key` that a position stores.
pub(crate) fn position_key(key: &[u8]) -> &[u8] {
    &key[..key.len().min(POSITION_BYTES_MAX)]
}

impl CorruptFile {
    /// Returns the id of the file, if it is a quarantined segment.
    pub fn segment(&self) -> Option<SegmentId> {
        self.segment.map(SegmentId::new)
    }
}

/// A difference between the keys of this replica and of others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// True: a majority has other keys, so this replica is wrong. False: it is not known which replica is
    /// wrong.
    pub is_minority: bool,
    /// Whether `kvctl check replicas` has found it. It may then lie in the values, which the background
    /// comparison does not read, so that comparison cannot change this mark.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_checked: bool,
    /// The difference and the next step, for operators. At most 2 KiB.
    pub description: String,
}

impl Difference {
    /// Lists as many names of members as fit into a description.
    pub fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
        Vec::from_iter(names.take(NAMED_MEMBERS_MAX)).join(", ")
    }
}

/// Content of the file MARKS, where paths are relative to the data directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct MarkList {
    difference: Option<Difference>,
    /// In the order in which they were found.
    corrupt_files: Vec<CorruptFile>,
    #[serde(default)]
    last_scrub: LastScrub,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scrub_position: Option<ScrubPosition>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    comparison_start: Vec<u8>,
}

/// The marks of one store. Blocking: a change of the marks syncs a small file.
#[derive(Debug)]
pub struct Marks {
    data_dir: PathBuf,
    index_dir: PathBuf,
    file: MarksFile,
    /// Never held during disk writes.
    list: Mutex<MarkList>,
    /// Whether the file has the current marks. Held from a change until the end of its write.
    is_saved: Mutex<bool>,
    /// Follows `list`. Each request reads it.
    is_minority: AtomicBool,
}

impl MarkList {
    fn is_minority(&self) -> bool {
        self.difference.as_ref().is_some_and(|found| found.is_minority)
    }
}

impl Marks {
    /// Reads the marks of store `number`.
    pub(crate) fn open(data: &DataDir, number: u64) -> Result<Arc<Marks>, DataDirError> {
        let file = data.marks_file(number);
        let found: Option<MarkList> = file.read()?;
        let is_saved = Mutex::new(found.is_some());
        let mut list = found.unwrap_or_default();
        for corrupt in &mut list.corrupt_files {
            corrupt.file = data.path().join(&corrupt.file);
        }
        Ok(Arc::new(Marks {
            data_dir: data.path().to_path_buf(),
            index_dir: data.index_dir(number),
            file,
            is_minority: AtomicBool::new(list.is_minority()),
            list: Mutex::new(list),
            is_saved,
        }))
    }

    /// Writes the file if it does not exist yet, or if its last write has failed.
    pub fn save(&self) {
        self.change(|_| false);
    }

    /// Runs `change`, which returns whether it has added or removed a mark, and writes the file if it is
    /// outdated. Returns whether the marks are durable.
    fn change(&self, change: impl FnOnce(&mut MarkList) -> bool) -> bool {
        let mut is_saved = self.is_saved.lock();
        let mut list = self.list.lock();
        if !change(&mut list) && *is_saved {
            return true;
        }
        self.is_minority.store(list.is_minority(), Ordering::Release);
        let mut stored = list.clone();
        drop(list);
        for CorruptFile { file, .. } in &mut stored.corrupt_files {
            *file = file.strip_prefix(&self.data_dir).unwrap_or(file).to_path_buf();
        }
        // The first files keep the member marked.
        while !MarksFile::fits(&stored) && !stored.corrupt_files.is_empty() {
            stored.corrupt_files.truncate(stored.corrupt_files.len() / 2);
        }
        let written = self.file.write(&stored);
        *is_saved = written
            .inspect_err(|error| tracing::warn!(%error, "writing the marks failed, retrying"))
            .is_ok();
        *is_saved
    }

    /// Returns the known difference from other replicas.
    pub fn difference(&self) -> Option<Difference> {
        self.list.lock().difference.clone()
    }

    /// Whether a majority of the replicas has other keys.
    pub fn is_minority(&self) -> bool {
        self.is_minority.load(Ordering::Acquire)
    }

    /// Records the verdict of the background comparison, unless [`Difference::is_checked`] is set.
    pub(crate) fn set_difference(&self, difference: Option<Difference>) {
        self.change(|list| {
            if list.difference.as_ref().is_some_and(|known| known.is_checked) {
                return false;
            }
            list.difference = difference;
            true
        });
    }

    /// Records the verdict of `kvctl check replicas`. Returns whether it is durable.
    pub(crate) fn set_checked_difference(&self, difference: Option<Difference>) -> bool {
        self.change(|list| {
            list.difference = difference;
            true
        })
    }

    /// Returns the schedule and the result of the last scrub.
    pub fn last_scrub(&self) -> LastScrub {
        self.list.lock().last_scrub
    }

    /// Records a scrub. This writes the whole file, and so repairs it.
    pub fn set_last_scrub(&self, last_scrub: LastScrub) {
        self.change(|list| {
            list.last_scrub = last_scrub;
            true
        });
    }

    /// Returns the saved position of an unfinished scrub.
    pub fn scrub_position(&self) -> Option<ScrubPosition> {
        self.list.lock().scrub_position.clone()
    }

    /// Saves the position of the running scrub; `None` at its end.
    pub fn set_scrub_position(&self, position: Option<ScrubPosition>) {
        self.change(|list| {
            list.scrub_position = position;
            true
        });
    }

    /// Returns the key at which the comparison of replicas starts. A member that differs starts at the first
    /// key, because only a whole pass may clear its mark.
    pub fn comparison_start(&self) -> Bytes {
        let list = self.list.lock();
        if list.difference.is_some() {
            return Bytes::new();
        }
        Bytes::copy_from_slice(&list.comparison_start)
    }

    /// Saves the key that the comparison of replicas has reached.
    pub fn set_comparison_start(&self, key: &[u8]) {
        let key = position_key(key);
        self.change(|list| std::mem::replace(&mut list.comparison_start, key.to_vec()) != key);
    }

    /// Records the result of a repair of `segment`.
    pub(crate) fn set_missing(&self, segment: SegmentId, missing: MissingValues) {
        let mut list = self.list.lock();
        let known = list
            .corrupt_files
            .iter_mut()
            .find(|known| known.segment() == Some(segment));
        let Some(known) = known.filter(|known| known.missing != missing) else {
            return;
        };
        if missing.count > 0 {
            let file = known.file.display();
            let values = missing.count;
            let keys = &missing.keys;
            tracing::error!(%file, values, ?keys, "no member has returned an intact copy, retrying");
        }
        known.missing = missing;
    }

    /// Returns the last revision that has replaced a value of which no member has an intact copy.
    pub fn lost_revision(&self) -> Option<u64> {
        let list = self.list.lock();
        // The history may have older versions of the keys that are still to be written.
        if list
            .corrupt_files
            .iter()
            .any(|known| !known.missing.keys.is_empty())
        {
            return None;
        }
        let lost = list.corrupt_files.iter().filter(|known| !known.missing.may_exist);
        lost.filter_map(|known| known.missing.replaced_at).max()
    }

    /// Marks the file if `error` is a corruption. With a `segment`, GC excludes it from now on.
    pub fn record(&self, segment: Option<SegmentId>, error: &StoreError) {
        let StoreError::Corruption { file, offset, reason } = error else {
            return;
        };
        let segment = segment.map(SegmentId::get);
        // Missing segments all have the path of their directory, and each needs its own mark.
        let is_same = |known: &&mut CorruptFile| {
            known.file == *file && known.segment.zip(segment).is_none_or(|(known, new)| known == new)
        };
        self.change(|list| {
            if let Some(known) = list.corrupt_files.iter_mut().find(is_same) {
                known.count += 1;
                return segment.is_some() && std::mem::replace(&mut known.segment, segment) != segment;
            }
            tracing::error!(file = %file.display(), offset, reason, "corrupt file found");
            if list.corrupt_files.len() >= FILES_MAX {
                return false;
            }
            let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            list.corrupt_files.push(CorruptFile {
                file: file.clone(),
                segment,
                offset: *offset,
                reason: reason.clone(),
                first_seen_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
                count: 1,
                missing: MissingValues::default(),
            });
            true
        });
    }

    /// Marks a corrupt file that is not a segment, such as a file of the index. Reads mark corrupt segments
    /// themselves.
    pub fn record_other(&self, error: &StoreError) {
        if !self.is_quarantined(error) {
            self.record(None, error);
        }
    }

    /// Removes the mark of a corrupt file.
    pub fn clear(&self, CorruptFile { file, segment, .. }: &CorruptFile) {
        tracing::info!(file = %file.display(), "corrupt data is no longer in use");
        self.change(|list| {
            list.corrupt_files
                .retain(|corrupt| (&corrupt.file, &corrupt.segment) != (file, segment));
            true
        });
    }

    /// Returns the corrupt files, in the order in which they were found.
    pub fn corrupt_files(&self) -> Vec<CorruptFile> {
        self.list.lock().corrupt_files.clone()
    }

    /// Whether a file is corrupt.
    pub fn is_corrupt(&self) -> bool {
        !self.list.lock().corrupt_files.is_empty()
    }

    /// Whether a file belongs to the index, which cannot be repaired.
    pub fn is_of_index(&self, corrupt: &CorruptFile) -> bool {
        corrupt.file.starts_with(&self.index_dir)
    }

    /// Whether a file of the index is corrupt.
    pub fn has_corrupt_index(&self) -> bool {
        let list = self.list.lock();
        list.corrupt_files.iter().any(|corrupt| self.is_of_index(corrupt))
    }

    /// Returns the quarantined segments. Only a repair copies their records.
    pub fn quarantined(&self) -> BTreeSet<SegmentId> {
        let list = self.list.lock();
        list.corrupt_files
            .iter()
            .filter_map(CorruptFile::segment)
            .collect()
    }

    /// Whether `error` is the corruption of a quarantined segment.
    pub fn is_quarantined(&self, error: &StoreError) -> bool {
        let StoreError::Corruption { file, .. } = error else {
            return false;
        };
        let is_same = |corrupt: &CorruptFile| corrupt.file == *file && corrupt.segment.is_some();
        self.list.lock().corrupt_files.iter().any(is_same)
    }
}
