//! Reads the values of a short scan from memory, so that an async worker can serve it without a thread.

use bytes::Bytes;
use nezha_vlog::verify_record;

use super::ValueReader;
use super::read_plan::{ReadPlan, record_span};
use crate::index::{IndexEntry, ValueLocation};

/// Maximum size of the keys and original values of a short scan, in bytes.
pub(crate) const SHORT_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of rows in a short scan. Each may cost a system call, however small it is.
pub(crate) const SHORT_ROWS_MAX: usize = 1024;

impl ValueReader {
    /// Returns the values of `rows`, in their order and as their clients wrote them. The rows must come from
    /// the index of the SuperVersion, and are independent of the pushed ones.
    ///
    /// Never blocks: `None` if the rows exceed 1 MiB or 1024 keys, or if [`SuperVersion::try_read`] would
    /// not return one of the values. Push them then, which also reports or repairs corrupt records.
    ///
    /// [`SuperVersion::try_read`]: crate::SuperVersion::try_read
    pub fn try_read_all(&self, rows: &[(Bytes, IndexEntry)]) -> Option<Vec<Bytes>> {
        let bytes = rows
            .iter()
            .map(|(key, entry)| (key.len() + entry.original_len()) as u64);
        if rows.len() > SHORT_ROWS_MAX
            || bytes.sum::<u64>() > SHORT_BYTES_MAX
            || rows.iter().any(|(_, entry)| entry.is_slow_to_decompress())
        {
            return None;
        }
        let mut values = Vec::from_iter(rows.iter().map(|(_, entry)| match &entry.location {
            ValueLocation::Inline(value) => value.clone(),
            ValueLocation::At(_) => Bytes::new(),
        }));
        let plan = ReadPlan::new(rows.iter().map(|(key, entry)| record_span(key, entry)));
        for reads in plan.reads.chunk_by(|a, b| a.segment == b.segment) {
            let file = self.super_version.try_segment_reader(reads[0].segment)?;
            for read in reads {
                let bytes = file.try_read(read.span.clone());
                for &row in &plan.order[read.slots.clone()] {
                    let (key, entry) = &rows[row];
                    values[row] = match &bytes {
                        Some(bytes) => verified_value(&read.record(bytes, key, entry), key, entry)?,
                        // Direct writes bypass the page cache, but the entry cache has the latest ones.
                        None => self.super_version.try_read(entry, key).ok()??,
                    };
                }
            }
        }
        self.earn_credit(&plan.reads);
        Some(values)
    }
}

/// Returns the original value in `record`; `None` if it is not the intact record of `entry`.
fn verified_value(record: &Bytes, key: &[u8], entry: &IndexEntry) -> Option<Bytes> {
    let ValueLocation::At(at) = entry.location else {
        return None;
    };
    verify_record(record, at, key, entry.log_index)
        .ok()?
        .into_original()
        .ok()
}
