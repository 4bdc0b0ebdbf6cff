//! Reads the records of one batch of rows, and takes corrupt ones from other members.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use nezha_vlog::{SegmentBytes, SegmentId};

use super::read_plan::{CoalescedRead, ReadPlan, record_span};
use super::{BATCH_BYTES, ValueRow};
use crate::error::StoreError;
use crate::index::{IndexEntry, IndexError};
use crate::read::super_version::{REMOTE_RECORDS_MAX, ReadRemote, SuperVersion};
use crate::read::tier::ReadTier;

/// A row that was not popped yet.
pub(super) struct PendingRow {
    pub(super) key: Bytes,
    pub(super) entry: IndexEntry,
    pub(super) source: RecordSource,
}

/// Source of the record of a row.
pub(super) enum RecordSource {
    /// A read of its own, or the index entry.
    Single,
    /// The coalesced read with this number, which was not executed yet.
    Coalesced(usize),
    /// Already read, but not verified.
    Read(Bytes),
}

/// Rows whose records are read together.
pub(super) struct ReadBatch {
    pub(super) slots: VecDeque<PendingRow>,
    popped: usize,
    /// Numbers of the slots whose records coalesced reads return, in the order of the records on disk.
    order: Vec<usize>,
    pub(super) reads: Vec<CoalescedRead>,
    pub(super) is_started: bool,
    /// Whether it may wait for the disk, so that later batches must be prefetched first.
    pub(super) is_waiting: bool,
    /// Length of its only record if that exceeds [`BATCH_BYTES`], and otherwise 0.
    pub(super) long_bytes: u64,
    /// Responses of other members for corrupt records, by the number of their slot.
    fetched: BTreeMap<usize, Option<Bytes>>,
}

impl ReadBatch {
    /// Plans the reads.
    pub(super) fn plan(mut slots: Vec<PendingRow>) -> ReadBatch {
        let first_bytes = slots[0].span().map_or(0, |(_, span)| span.end - span.start);
        let ReadPlan { order, reads } = ReadPlan::new(slots.iter().map(PendingRow::span));
        for (number, read) in reads.iter().enumerate() {
            for &i in &order[read.slots.clone()] {
                slots[i].source = RecordSource::Coalesced(number);
            }
        }
        ReadBatch {
            slots: slots.into(),
            popped: 0,
            fetched: BTreeMap::new(),
            order,
            is_started: false,
            is_waiting: false,
            reads,
            long_bytes: if first_bytes > BATCH_BYTES { first_bytes } else { 0 },
        }
    }

    /// Prefetches the records. If the batch `is_next`, reads those that are in memory instead.
    ///
    /// Errors: `WouldBlock`; the next call continues.
    pub(super) fn start(
        &mut self,
        super_version: &SuperVersion,
        is_next: bool,
        tier: ReadTier<'_>,
    ) -> Result<(), IndexError> {
        let mut file = OpenSegment::default();
        // A later batch is not read yet, so one byte stands for all of it. That byte is in the middle of a
        // read, because the pages at both ends come into memory with other records.
        let mut is_cold = None;
        for number in 0..self.reads.len() {
            let read = self.reads[number].clone();
            let first_row = &self.slots[self.order[read.slots.start]];
            let uses_readahead = read.is_sequential && tier.allow_blocking().is_ok();
            if uses_readahead || matches!(first_row.source, RecordSource::Read(_)) {
                continue;
            }
            let Some(bytes) = file.open(super_version, read.segment, tier) else {
                tier.allow_blocking()?;
                continue;
            };
            if is_next && let Some(records) = bytes.try_read(read.span.clone()) {
                self.set_read(number, &records);
                continue;
            }
            tier.allow_blocking()?;
            let middle = read.span.start.midpoint(read.span.end);
            let probe = || bytes.try_read(middle..middle + 1).is_none();
            self.reads[number].is_from_disk = is_next || *is_cold.get_or_insert_with(probe);
            bytes.prefetch(read.span);
            self.is_waiting = true;
        }
        self.is_started = true;
        Ok(())
    }

    /// Assigns the bytes of a coalesced read to its rows.
    fn set_read(&mut self, number: usize, bytes: &Bytes) {
        let read = &self.reads[number];
        for at in read.slots.clone() {
            // No row is popped before its read is executed.
            let slot = &mut self.slots[self.order[at] - self.popped];
            slot.source = RecordSource::Read(read.record(bytes, &slot.key, &slot.entry));
        }
    }

    /// Returns the next row of a started batch.
    pub(super) fn pop(
        &mut self,
        super_version: &SuperVersion,
        is_local: bool,
        tier: ReadTier<'_>,
    ) -> Result<Option<ValueRow>, StoreError> {
        if let Some(PendingRow {
            source: RecordSource::Coalesced(number),
            ..
        }) = self.slots.front()
        {
            let number = *number;
            let CoalescedRead { segment, span, .. } = self.reads[number].clone();
            let read = if self.reads[number].is_sequential {
                SegmentBytes::read_sequential
            } else {
                SegmentBytes::read
            };
            match super_version
                .segment_reader(segment)
                .and_then(|bytes| read(&bytes, span))
            {
                Some(read) => self.set_read(number, &read),
                None => self.split_read(number),
            }
        }
        let is_intact = self.slots.front().is_some_and(PendingRow::is_intact);
        if !is_intact {
            tier.allow_blocking()?;
        }
        let Some(PendingRow { key, entry, source }) = self.slots.pop_front() else {
            return Ok(None);
        };
        self.popped += 1;
        let record = match source {
            RecordSource::Read(record) if is_intact => Some(record),
            // Inline values, single reads, and corrupt records: this read returns the error with file and
            // offset.
            _ => match super_version.read_record(&entry, &key) {
                Err(error) if !is_local => {
                    let fetch =
                        |read: &ReadRemote| self.fetch(super_version, read, (key.clone(), entry.clone()));
                    Some(super_version.read_remote(&key, error, fetch)?)
                }
                read => read?,
            },
        };
        Ok(Some(ValueRow { key, entry, record }))
    }

    /// Returns the record of the last popped `row` from another member. Requests the next corrupt records of
    /// the batch in the same round trip.
    fn fetch(
        &mut self,
        super_version: &SuperVersion,
        read: &ReadRemote,
        row: (Bytes, IndexEntry),
    ) -> Option<Bytes> {
        let number = self.popped - 1;
        if !self.fetched.contains_key(&number) {
            let later = (self.popped..)
                .zip(&self.slots)
                .filter(|(_, slot)| super_version.read_record(&slot.entry, &slot.key).is_err())
                .map(|(number, slot)| (number, (slot.key.clone(), slot.entry.clone())));
            let corrupt = std::iter::once((number, row)).chain(later);
            let (numbers, wanted): (Vec<_>, _) = corrupt.take(REMOTE_RECORDS_MAX).unzip();
            self.fetched.extend(numbers.into_iter().zip(read(wanted)));
        }
        self.fetched.remove(&number)?
    }

    /// Replaces a failed read by one read per record, so that only the corrupt records fail.
    fn split_read(&mut self, number: usize) {
        for at in self.reads[number].slots.clone() {
            self.slots[self.order[at] - self.popped].source = RecordSource::Single;
        }
    }
}

impl PendingRow {
    /// Whether the value is inline, or its record was read and has the right checksum.
    fn is_intact(&self) -> bool {
        match &self.source {
            RecordSource::Read(record) => self.entry.is_record(&self.key, record),
            _ => self.entry.segment().is_none(),
        }
    }

    /// Returns segment and byte range of the record; `None` if it is inline or read already.
    fn span(&self) -> Option<(SegmentId, Range<u64>)> {
        match self.source {
            RecordSource::Read(_) => None,
            _ => record_span(&self.key, &self.entry),
        }
    }
}

/// Caches the last opened segment.
#[derive(Default)]
struct OpenSegment(Option<(SegmentId, Option<SegmentBytes>)>);

impl OpenSegment {
    /// Opens a segment; `None` if that fails. A later read of a single record then returns the error.
    fn open(
        &mut self,
        super_version: &SuperVersion,
        segment: SegmentId,
        tier: ReadTier<'_>,
    ) -> Option<&SegmentBytes> {
        if self.0.as_ref().is_none_or(|(open, _)| *open != segment) {
            let bytes = match tier {
                ReadTier::Memory => super_version.try_segment_reader(segment),
                ReadTier::Disk(_) => super_version.segment_reader(segment),
            };
            self.0 = Some((segment, bytes));
        }
        self.0.as_ref().and_then(|(_, bytes)| bytes.as_ref())
    }
}
