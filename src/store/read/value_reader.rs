//! Reads the values of many index entries without paying for one random disk read after another.
//!
//! Rows are collected in batches, and each batch is read in disk order, with adjacent records fetched
//! together. In sorted segments, GC has left a scan's records adjacent, even if several segments overlap or
//! the scan runs backwards. If a batch is not in memory, the reader prefetches it and the following ones
//! before it waits, so that the disk has up to [`BATCHES_AHEAD`] batches to work on. A short scan reads only
//! what it returns. After [`SEQUENTIAL_BYTES_MIN`] of nearly adjacent records in a sorted segment, the reader
//! switches to kernel readahead for that segment.
//!
//! The reader holds the index entries of up to [`BATCHES_AHEAD`] + 2 batches, but the records of only one. A
//! batch is limited to [`BATCH_ROWS`] rows and [`BATCH_BYTES`] of records and keys, and the gaps between its
//! records add at most half of that. A larger record is prefetched into the page cache, and read only when it
//! is popped. Rows share the buffer of the read that returned them. These limits count stored bytes, because
//! a value is decompressed only when it is popped.
//!
//! The prototype of the paper "Nezha" (ICDE 2026) also scans its sorted file in sequence. The parallel
//! prefetching of unsorted values comes from WiscKey (FAST 2016).

mod read_batch;
mod read_plan;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nezha_gc::credit::ScanRead;
use nezha_gc::plan::{LEVEL_BOTTOM, LEVEL_LOG};
use nezha_vlog::{SegmentId, StoredValue};

use super::super_version::SuperVersion;
use super::tier::ReadTier;
use crate::error::StoreError;
use crate::index::{IndexEntry, IndexError, ValueLocation};
use read_batch::{PendingRow, ReadBatch, RecordSource};
use read_plan::CoalescedRead;

/// Maximum bytes of records and keys in a batch.
const BATCH_BYTES: u64 = 256 << 10;
/// Maximum rows in a batch.
const BATCH_ROWS: usize = 1024;
/// Batches to prefetch before the reader waits for the first of them. A record above [`BATCH_BYTES`] counts
/// as several batches.
const BATCHES_AHEAD: usize = 16;
/// Bytes of nearly adjacent records after which the reader expects more of them.
const SEQUENTIAL_BYTES_MIN: u64 = 4 << 20;

/// Keeps the position of a change without an old value in the [`ValueReader`].
pub(crate) const NO_VALUE: IndexEntry = IndexEntry {
    location: ValueLocation::Inline(Bytes::new()),
    create_revision: 0,
    mod_revision: 0,
    version: 0,
    lease: 0,
    deadline_ms: 0,
    log_index: 0,
};

/// Reads the values of index entries. Rows are popped in the order in which they were pushed.
///
/// ```text
/// for each entry:  push it, then pop until None
/// at the end:      submit, then pop until None
/// ```
pub struct ValueReader {
    super_version: Arc<SuperVersion>,
    /// Rows of the current batch, and the bytes of their records.
    current: Vec<PendingRow>,
    current_bytes: u64,
    /// Submitted batches, oldest first.
    submitted: VecDeque<ReadBatch>,
    /// The latest run of reads in each value segment. Newer values in other segments do not interrupt it.
    runs: BTreeMap<SegmentId, ReadRun>,
    /// `pop` returns all rows, without waiting for more batches.
    draining: bool,
    kind: ReadKind,
}

/// The use of the values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadKind {
    /// The reads earn credit, for which GC sorts their segments.
    Scan,
    /// The reads count for nothing.
    Backup,
    /// The reads count as waiting gets, to which GC yields.
    Gets,
    /// Corrupt records fail, and are not read from other members.
    Local,
}

/// A row with its verified record.
#[derive(Debug, Clone)]
pub struct ValueRow {
    /// The key that was pushed to the [`ValueReader`].
    pub key: Bytes,
    /// The index entry that was pushed with the key.
    pub entry: IndexEntry,
    /// The value record, as in its segment; `None` if the value is inline.
    pub record: Option<Bytes>,
}

impl ValueRow {
    /// Returns the value as it is stored. It shares the memory of the record.
    fn stored_value(&self) -> StoredValue {
        match (&self.entry.location, &self.record) {
            (ValueLocation::Inline(value), _) => StoredValue::uncompressed(value.clone()),
            (ValueLocation::At(_), Some(record)) => StoredValue::of_verified(record),
            (ValueLocation::At(at), None) => unreachable!("the record at {at:?} was read"),
        }
    }
}

impl ValueReader {
    /// Creates a reader for a client's scan of `super_version`. It reads corrupt records from other members.
    pub fn new(super_version: Arc<SuperVersion>) -> ValueReader {
        ValueReader {
            super_version,
            current: Vec::new(),
            current_bytes: 0,
            submitted: VecDeque::new(),
            runs: BTreeMap::new(),
            draining: false,
            kind: ReadKind::Scan,
        }
    }

    /// Creates a reader for a backup. Unlike a scan, it does not make GC sort the store.
    pub fn for_backup(super_version: Arc<SuperVersion>) -> ValueReader {
        ValueReader {
            kind: ReadKind::Backup,
            ..ValueReader::new(super_version)
        }
    }

    /// Creates a reader that reads only the files of this member.
    pub fn local(super_version: Arc<SuperVersion>) -> ValueReader {
        ValueReader {
            kind: ReadKind::Local,
            ..ValueReader::new(super_version)
        }
    }

    /// Creates a reader for unrelated keys, which sorting would not make adjacent.
    pub(crate) fn for_gets(super_version: Arc<SuperVersion>) -> ValueReader {
        ValueReader {
            kind: ReadKind::Gets,
            ..ValueReader::new(super_version)
        }
    }

    /// Adds a row from the index of the SuperVersion.
    ///
    /// Blocking: only after a blocking `pop` has missed the page cache.
    pub fn push(&mut self, key: Bytes, entry: IndexEntry) {
        self.push_with_record(key, entry, None);
    }

    /// Like [`ValueReader::push`], but uses `record` instead of reading it again. `pop` verifies it.
    pub(crate) fn push_with_record(&mut self, key: Bytes, entry: IndexEntry, record: Option<Bytes>) {
        self.draining = false;
        let bytes = entry.record_len(&key);
        if self.current.len() == BATCH_ROWS || self.current_bytes + bytes > BATCH_BYTES {
            self.submit_batch();
        }
        self.current_bytes += bytes;
        self.current.push(PendingRow {
            key,
            entry,
            source: record.map_or(RecordSource::Single, RecordSource::Read),
        });
    }

    /// Submits the current batch, so that `pop` returns every row pushed so far.
    pub fn submit(&mut self) {
        self.submit_batch();
        self.draining = true;
    }

    /// Like [`ValueReader::pop`], and also returns the value as its client wrote it.
    ///
    /// Errors: also `Corruption` if the value cannot be decompressed.
    pub fn pop_value(&mut self) -> Result<Option<(ValueRow, Bytes)>, StoreError> {
        self.pop_value_in(ReadTier::DISK)
    }

    /// Like [`ValueReader::pop_value`]. After `WouldBlock`, the row is still the next one, and all further
    /// calls must be allowed to block.
    pub(crate) fn pop_value_in(
        &mut self,
        tier: ReadTier<'_>,
    ) -> Result<Option<(ValueRow, Bytes)>, StoreError> {
        if self.peek().is_some_and(|(_, entry)| entry.is_slow_to_read()) {
            tier.allow_blocking()?;
        }
        let Some(row) = self.pop_in(tier)? else {
            return Ok(None);
        };
        let value = self.super_version.original(&row.entry, row.stored_value())?;
        Ok(Some((row, value)))
    }

    /// Returns the next row with its verified record, for copying it; `None` until more rows are pushed or
    /// submitted.
    ///
    /// Errors: as [`SuperVersion::read`]; the next call continues after the failed row.
    /// Blocking: at most one read from the disk, unless the record is corrupt.
    pub fn pop(&mut self) -> Result<Option<ValueRow>, StoreError> {
        self.pop_in(ReadTier::DISK)
    }

    fn pop_in(&mut self, tier: ReadTier<'_>) -> Result<Option<ValueRow>, StoreError> {
        if self.peek().is_some() && !self.submitted[0].is_started {
            self.start_batch(0, tier)?;
            self.prefetch_if_waiting();
        }
        if self.peek().is_none() {
            return Ok(None);
        }
        let batch = &mut self.submitted[0];
        let super_version = &self.super_version;
        match self.kind {
            ReadKind::Gets => super_version.count_as_get(|| batch.pop(super_version, false, tier)),
            kind => batch.pop(super_version, kind == ReadKind::Local, tier),
        }
    }

    /// Returns the key and the index entry of the next row; `None` until more rows are pushed or submitted.
    /// `pop` may still ask for more rows, if it finds that this one is not in memory.
    pub(crate) fn peek(&mut self) -> Option<(&Bytes, &IndexEntry)> {
        self.drop_popped_batch();
        let first = self.submitted.front()?;
        let later = self.submitted.iter().skip(1);
        let ahead = later.map(|batch| (batch.long_bytes / BATCH_BYTES).max(1) as usize);
        (!first.is_waiting || self.draining || ahead.sum::<usize>() >= BATCHES_AHEAD)
            .then(|| (&first.slots[0].key, &first.slots[0].entry))
    }

    fn drop_popped_batch(&mut self) {
        if self.submitted.front().is_some_and(|batch| batch.slots.is_empty()) {
            self.submitted.pop_front();
        }
    }

    fn submit_batch(&mut self) {
        if !self.current.is_empty() {
            self.drop_popped_batch();
            let mut batch = ReadBatch::plan(std::mem::take(&mut self.current));
            for read in batch.reads.iter_mut().filter(|read| !read.segment.is_log()) {
                read.is_sequential =
                    self.runs.entry(read.segment).or_default().extend(read) >= SEQUENTIAL_BYTES_MIN;
            }
            self.current_bytes = 0;
            self.submitted.push_back(batch);
            self.prefetch_if_waiting();
        }
    }

    /// Gives the disk all submitted batches to work on, if one of them waits for it.
    fn prefetch_if_waiting(&mut self) {
        if self.submitted.iter().any(|batch| batch.is_waiting) {
            for number in 1..self.submitted.len() {
                if !self.submitted[number].is_started {
                    self.start_batch(number, ReadTier::DISK).expect("it may block");
                }
            }
        }
    }

    fn start_batch(&mut self, number: usize, tier: ReadTier<'_>) -> Result<(), IndexError> {
        // Behind other batches, a copy of records that are in memory would only take more memory.
        self.submitted[number].start(&self.super_version, number == 0, tier)?;
        self.earn_credit(&self.submitted[number].reads);
        Ok(())
    }

    /// Credits the segments with the reads of a scan's batch that sorting would have saved.
    fn earn_credit(&self, reads: &[CoalescedRead]) {
        if self.kind != ReadKind::Scan {
            return;
        }
        let mut scan_reads = Vec::with_capacity(reads.len());
        for reads in reads.chunk_by(|a, b| a.segment == b.segment) {
            let segment = reads[0].segment;
            let level = if segment.is_log() {
                LEVEL_LOG
            } else {
                let sorted = self.super_version.values().get(segment);
                sorted.map_or(LEVEL_BOTTOM, |sorted| sorted.summary().level)
            };
            scan_reads.extend(reads.iter().map(|read| ScanRead {
                segment,
                level,
                is_from_disk: read.is_from_disk,
            }));
        }
        self.super_version.scan_credit.add(&scan_reads);
    }
}

/// Ascending reads in one segment, whose gaps add at most half to their records.
#[derive(Default)]
struct ReadRun {
    span: Range<u64>,
    /// Sum of the record lengths.
    useful: u64,
}

impl ReadRun {
    /// Adds `read`, or starts a new run with it. Returns the useful bytes of the run before `read`.
    fn extend(&mut self, read: &CoalescedRead) -> u64 {
        let start = read.span.start;
        if start < self.span.end || start - self.span.start > self.useful + self.useful / 2 {
            self.span.start = start;
            self.useful = 0;
        }
        self.span.end = read.span.end;
        self.useful += read.useful;
        self.useful - read.useful
    }
}

#[cfg(test)]
mod tests;
