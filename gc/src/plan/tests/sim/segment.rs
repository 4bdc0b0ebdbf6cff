//! Simulated segments and jobs.

use bytes::Bytes;

use crate::plan::{GcJob, KeyRange};

/// Length of an output segment. A log segment is twice as long, as with the default options.
pub(in crate::plan) const SEGMENT_BYTES: u64 = 64 * RECORD_BYTES;
/// Average length of a record.
pub(in crate::plan) const RECORD_BYTES: u64 = 4 << 10;
/// Length of the header and the footer of an output segment.
pub(super) const OVERHEAD_BYTES: u64 = 160;

#[derive(Debug, Clone, Copy)]
pub(super) struct Record {
    pub(super) key: u64,
    pub(super) revision: u64,
    pub(super) bytes: u64,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) level: u8,
    pub(super) bytes: u64,
    pub(super) live: u64,
    pub(super) credit: u64,
    pub(super) records: Vec<Record>,
    pub(super) pinned: bool,
    /// A job has replaced the segment after the reader with this id had started.
    pub(super) obsolete_after: Option<u64>,
}

pub(super) struct RunningJob {
    pub(super) job: GcJob,
    /// Records that are not copied yet, the next one last.
    pub(super) rest: Vec<Record>,
    pub(super) outputs: Vec<Segment>,
    /// Expected length of the outputs, counted as used from the start.
    pub(super) reserved: u64,
}

impl RunningJob {
    pub(super) fn append(&mut self, record: Record) {
        let part = |key: u64| self.job.split_keys.partition_point(|split| *split <= key_of(key));
        let is_full = self.outputs.last().is_none_or(|output| {
            let (_, last) = output.first_and_last();
            output.bytes >= SEGMENT_BYTES || record.key < last || part(record.key) != part(last)
        });
        if is_full {
            let mut output = Segment::new(self.job.output_level);
            output.bytes = OVERHEAD_BYTES;
            self.outputs.push(output);
        }
        let output = self.outputs.last_mut().unwrap();
        output.bytes += record.bytes;
        output.records.push(record);
    }
}

impl Segment {
    pub(super) fn new(level: u8) -> Segment {
        Segment {
            level,
            bytes: 0,
            live: 0,
            credit: 0,
            records: Vec::new(),
            pinned: false,
            obsolete_after: None,
        }
    }

    pub(super) fn first_and_last(&self) -> (u64, u64) {
        (self.records[0].key, self.records[self.records.len() - 1].key)
    }

    pub(super) fn keys(&self) -> KeyRange {
        let (first, last) = self.first_and_last();
        KeyRange {
            first: key_of(first),
            last: key_of(last),
        }
    }
}

#[expect(clippy::big_endian_bytes, reason = "keys must sort like their numbers")]
pub(super) fn key_of(key: u64) -> Bytes {
    Bytes::copy_from_slice(&key.to_be_bytes())
}
