//! List of the corrupt files that this process has found. Gc does not rewrite corrupt segments (they are quarantined).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use nezha_vlog::SegmentId;
use parking_lot::Mutex;

use super::error::StoreError;

/// Maximum length of the list; further corrupt files are only logged.
const FILES_MAX: usize = 1024;

/// A corrupt file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptFile {
    /// The file.
    pub file: PathBuf,
    /// Its id, if the file is a log or value segment.
    pub segment: Option<SegmentId>,
    /// Offset of the first corruption found, in bytes.
    pub offset: u64,
    /// Description of the corruption.
    pub reason: String,
    /// Time of the first error, in milliseconds since 1970; for display only.
    pub first_seen_ms: u64,
    /// Number of reads that failed because of corruption.
    pub count: u64,
}

/// The corrupt files of one node. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct CorruptFiles(Arc<Mutex<BTreeMap<PathBuf, CorruptFile>>>);

impl CorruptFiles {
    /// Records the file if `error` is a corruption. With a `segment`, gc excludes it from now on.
    pub(super) fn record(&self, segment: Option<SegmentId>, error: &StoreError) {
        let StoreError::Corruption { file, offset, reason } = error else {
            return;
        };
        let mut files = self.0.lock();
        if let Some(known) = files.get_mut(file) {
            known.count += 1;
            return;
        }
        tracing::error!(
            file = %file.display(),
            offset,
            reason,
            "corrupt file found: reads of the corrupt bytes fail, and gc does not rewrite the file"
        );
        if files.len() >= FILES_MAX {
            return;
        }
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let found = CorruptFile {
            file: file.clone(),
            segment,
            offset: *offset,
            reason: reason.clone(),
            first_seen_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
            count: 1,
        };
        files.insert(file.clone(), found);
    }

    /// Returns the corrupt files found since the start of the process, sorted by path.
    pub fn list(&self) -> Vec<CorruptFile> {
        self.0.lock().values().cloned().collect()
    }

    /// Whether a corrupt file was found since the start of the process.
    pub fn is_found(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Returns the quarantined segments. Gc does not copy their records, and deletes them when they have no live bytes.
    pub fn quarantined(&self) -> BTreeSet<SegmentId> {
        let files = self.0.lock();
        files.values().filter_map(|corrupt| corrupt.segment).collect()
    }

    /// Whether `error` is the corruption of a quarantined segment.
    pub fn is_quarantined(&self, error: &StoreError) -> bool {
        let StoreError::Corruption { file, .. } = error else {
            return false;
        };
        let files = self.0.lock();
        files.get(file).is_some_and(|corrupt| corrupt.segment.is_some())
    }

    /// Records a corrupt file that is not a segment, such as a file of the index. Reads record corrupt segments themselves.
    pub fn record_other(&self, error: &StoreError) {
        if !self.is_quarantined(error) {
            self.record(None, error);
        }
    }
}
