//! Simulates scans: counts their reads, including those that dead records cause, and pays their credit.

use std::time::Duration;

use rand::RngExt;

use super::workload::KEYS_END;
use super::{IndexEntry, Sim};
use crate::credit::{ScanRead, earned};

/// Rows in a short scan, and in one batch of a long one.
const SCAN_ROWS: usize = 100;
const BATCH_ROWS: usize = 62;
/// Longest gap between two records that are read together, in bytes.
const GAP_BYTES: u64 = 4 << 10;

impl Sim {
    /// Runs `count` short scans that start at random keys below `end`, and returns their mean reads.
    pub(in crate::plan) fn scan(&mut self, end: u64, count: u64) -> f64 {
        let mut reads = 0;
        let mut rows = 0;
        for _ in 0..count {
            let start = self.rng.random_range(0..end);
            let batch = Vec::from_iter(self.index.range(start..).take(SCAN_ROWS).map(|(_, entry)| *entry));
            rows += batch.len();
            reads += self.read(batch);
        }
        (reads * SCAN_ROWS) as f64 / rows as f64
    }

    /// Reads the whole store in one scan.
    pub(in crate::plan) fn export(&mut self) {
        let entries = Vec::from_iter(self.index.values().copied());
        for batch in entries.chunks(BATCH_ROWS) {
            self.read(batch.to_vec());
        }
    }

    /// Lets a second pass, in which scans read about 400 MB at the scale of the product.
    pub(in crate::plan) fn scan_for_a_second(&mut self, end: u64) {
        self.scan(end, 4);
        self.advance(Duration::from_secs(1));
    }

    /// Returns the mean number of reads of a short scan.
    pub(in crate::plan) fn reads_per_scan(&mut self) -> f64 {
        self.scan(KEYS_END, 100)
    }

    /// Reads one batch, and returns the number of reads.
    fn read(&mut self, mut batch: Vec<IndexEntry>) -> usize {
        batch.sort_by_key(|entry| (entry.segment, entry.offset));
        let is_adjacent = |a: &IndexEntry, b: &IndexEntry| {
            a.segment == b.segment && b.offset <= a.offset + a.bytes + GAP_BYTES
        };
        let reads = Vec::from_iter(batch.chunk_by(is_adjacent).map(|records| ScanRead {
            segment: records[0].segment,
            level: self.segments[&records[0].segment].level,
            is_from_disk: self.member.decisions.limits.is_beyond_memory,
        }));
        for (segment, bytes) in earned(&reads) {
            self.segments.get_mut(&segment).unwrap().credit += bytes;
            self.changed = true;
        }
        reads.len()
    }
}
