//! Merges sorted runs.

use nezha_vlog::SegmentRecord;

use super::Run;

/// The records of several runs in key order.
pub(super) struct Merge<'a> {
    /// Each run that has not ended, with its next record. The smallest key is last.
    runs: Vec<(SegmentRecord, Run<'a>)>,
}

impl<'a> Merge<'a> {
    /// Blocking: reads the first record of each run.
    pub(super) fn new(runs: impl Iterator<Item = Run<'a>>) -> Merge<'a> {
        let mut merge = Merge { runs: Vec::new() };
        runs.for_each(|run| merge.insert(run));
        merge
    }

    fn insert(&mut self, mut run: Run<'a>) {
        if let Some(record) = run.next() {
            let at = self.runs.partition_point(|(other, _)| other.key > record.key);
            self.runs.insert(at, (record, run));
        }
    }
}

impl Iterator for Merge<'_> {
    type Item = SegmentRecord;

    fn next(&mut self) -> Option<SegmentRecord> {
        let (record, run) = self.runs.pop()?;
        self.insert(run);
        Some(record)
    }
}
