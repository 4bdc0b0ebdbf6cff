//! Merges sorted runs.

use nezha_vlog::SegmentRecord;

use super::Run;
use crate::Error;

/// The records of several runs in key order.
pub(super) struct Merge<'a> {
    /// Each run that has not ended, with its next record. The smallest key is last.
    runs: Vec<(SegmentRecord, Run<'a>)>,
}

impl<'a> Merge<'a> {
    /// Blocking: reads the first record of each run.
    pub(super) fn new(runs: Vec<Run<'a>>) -> Result<Merge<'a>, Error> {
        let mut merge = Merge { runs: Vec::new() };
        for run in runs {
            merge.insert(run)?;
        }
        Ok(merge)
    }

    fn insert(&mut self, mut run: Run<'a>) -> Result<(), Error> {
        if let Some(record) = run.next().transpose()? {
            let at = self.runs.partition_point(|(other, _)| other.key > record.key);
            self.runs.insert(at, (record, run));
        }
        Ok(())
    }
}

impl Iterator for Merge<'_> {
    type Item = Result<SegmentRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let (record, run) = self.runs.pop()?;
        Some(self.insert(run).map(|()| record))
    }
}
