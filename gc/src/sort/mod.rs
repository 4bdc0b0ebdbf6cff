//! Sorts the records of a GC job within a memory limit, without writing any of them twice.
//!
//! Records from the log are collected in a buffer, which becomes a sorted run whenever it fills up. Value
//! segments are sorted already, so they are merged, as many at a time as the memory allows.

mod merge;
#[cfg(test)]
mod tests;

use nezha_vlog::SegmentRecord;

use merge::Merge;

/// Memory that a merge needs to read one run, in bytes.
const RUN_BYTES: u64 = 1 << 20;

/// A stream of records in key order. A key may occur more than once.
pub type Run<'a> = Box<dyn Iterator<Item = SegmentRecord> + 'a>;

/// Sorts records by key, in runs that fit into the memory.
#[derive(Debug)]
pub struct Sorter {
    memory_bytes: usize,
    buffer: Vec<SegmentRecord>,
    buffer_bytes: usize,
}

impl Sorter {
    /// Creates a sorter whose buffer takes `memory_bytes`.
    pub fn new(memory_bytes: u64) -> Sorter {
        Sorter {
            memory_bytes: memory_bytes as usize,
            buffer: Vec::new(),
            buffer_bytes: 0,
        }
    }

    /// Adds a record to the buffer. Returns the buffer as a run if it is full.
    #[must_use]
    pub fn push(&mut self, record: SegmentRecord) -> Option<Run<'static>> {
        let heap_bytes = record.key.len() + record.bytes.as_ref().map_or(0, |bytes| bytes.len());
        self.buffer_bytes += memory_in_vec::<SegmentRecord>(heap_bytes);
        self.buffer.push(record);
        (self.buffer_bytes >= self.memory_bytes).then(|| self.take_run())
    }

    /// Empties the buffer, and returns its records as a run.
    pub fn take_run(&mut self) -> Run<'static> {
        self.buffer.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        self.buffer_bytes = 0;
        Box::new(std::mem::take(&mut self.buffer).into_iter())
    }
}

/// Merges `runs` into as few as `memory_bytes` allows. However low it is, a merge reads two runs.
///
/// Blocking: each step reads the first records of its runs.
pub fn merge(runs: Vec<Run<'_>>, memory_bytes: u64) -> impl Iterator<Item = Run<'_>> {
    let fan_in = (memory_bytes / RUN_BYTES).max(2) as usize;
    let mut runs = runs.into_iter().peekable();
    std::iter::from_fn(move || {
        runs.peek()?;
        Some(Box::new(Merge::new(runs.by_ref().take(fan_in))) as Run<'_>)
    })
}

/// Estimates the memory of one element of a `Vec<T>` that owns `heap_bytes`.
pub fn memory_in_vec<T>(heap_bytes: usize) -> usize {
    // The vector may have twice the capacity that it needs, and the allocator rounds lengths up.
    2 * size_of::<T>() + heap_bytes + heap_bytes / 8
}
