//! Reads the value records of a stopped node directly from the files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use nezha_gc::ValueSegments;
use nezha_vlog::fs::{File, Fs};
use nezha_vlog::{SegmentId, StoredValue, ValueRef, decode_record, format, record_len};

use super::Problem;

/// Maximum number of open log files.
const FILES_MAX: usize = 256;

/// Reads and verifies the records that index entries refer to.
pub(super) struct Records<'a> {
    pub(super) fs: &'a dyn Fs,
    pub(super) log_dir: PathBuf,
    /// Log segments and the end of their valid data.
    pub(super) log_ends: BTreeMap<SegmentId, u64>,
    pub(super) values: &'a ValueSegments,
    pub(super) files: BTreeMap<SegmentId, Arc<dyn File>>,
}

impl Records<'_> {
    /// Verifies that `at` refers to the record of `key` with `log_index`, and that its value can be
    /// decompressed.
    pub(super) fn verify(&mut self, at: ValueRef, key: &[u8], log_index: u64) -> Result<(), Problem> {
        let original = self.read(at, key, log_index)?.into_original();
        original.map(drop).map_err(|reason| Problem {
            file: match self.values.get(at.segment) {
                Some(segment) => segment.path().into(),
                None => format::segment_path(&self.log_dir, at.segment),
            },
            offset: at.offset,
            reason: about(key, reason),
        })
    }

    fn read(&mut self, at: ValueRef, key: &[u8], log_index: u64) -> Result<StoredValue, Problem> {
        if !at.segment.is_log() {
            return match self.values.read_value(at, key, log_index) {
                Ok(value) => Ok(value),
                Err(nezha_gc::Error::Corruption { path, offset, reason }) => Err(Problem {
                    file: path,
                    offset,
                    reason: about(key, reason),
                }),
                Err(other) => Err(Problem {
                    file: self.values.dir().into(),
                    offset: 0,
                    reason: about(key, other),
                }),
            };
        }
        let path = format::segment_path(&self.log_dir, at.segment);
        let problem = |reason: String| Problem {
            file: path.clone(),
            offset: at.offset,
            reason: about(key, reason),
        };
        let len = record_len(key.len(), at.stored_len as usize);
        let Some(end) = self.log_ends.get(&at.segment).copied() else {
            return Err(problem("the index refers to a missing segment".to_owned()));
        };
        if at.offset.saturating_add(len) > end {
            return Err(problem(format!(
                "the index refers to an offset beyond the valid data, which ends at {end}"
            )));
        }
        let file = self.file(at.segment).map_err(|e| problem(e.to_string()))?;
        let mut bytes = BytesMut::zeroed(usize::try_from(len).expect("a record within a segment"));
        file.read_exact_at(&mut bytes, at.offset)
            .map_err(|e| problem(e.to_string()))?;
        let record = decode_record(bytes.freeze()).map_err(|e| problem(e.to_string()))?;
        if record.key != key || record.log_index != log_index || record.is_delete {
            let found = record.key.escape_ascii();
            return Err(problem(format!(
                "unexpected record: key \"{found}\", log index {}",
                record.log_index
            )));
        }
        if record.value_ref(at.segment, at.offset) != at {
            let found = record.value.original_len();
            return Err(problem(format!(
                "the value has {found} bytes, but the index states {}",
                at.original_len
            )));
        }
        Ok(record.value)
    }

    fn file(&mut self, segment: SegmentId) -> std::io::Result<Arc<dyn File>> {
        if let Some(file) = self.files.get(&segment) {
            return Ok(Arc::clone(file));
        }
        if self.files.len() >= FILES_MAX {
            self.files.clear();
        }
        let file = self.fs.open(&format::segment_path(&self.log_dir, segment))?;
        self.files.insert(segment, Arc::clone(&file));
        Ok(file)
    }
}

fn about(key: &[u8], reason: impl std::fmt::Display) -> String {
    format!("value of key \"{}\": {reason}", key.escape_ascii())
}
