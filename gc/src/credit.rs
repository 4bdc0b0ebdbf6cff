//! What a scan earns for sorting: the cost of the reads that a sorted level would have saved it.

use nezha_vlog::SegmentId;

use crate::plan::{LEVEL_LOG, LEVEL_RUNS};

/// A batch of a scan may make this many reads in one level without earning anything.
pub(crate) const FREE_READS: u64 = 8;
/// What one read from the page cache costs, in bytes that GC could copy instead.
const CACHED_READ_BYTES: u64 = 512;
/// The same for a read from the disk.
const DISK_READ_BYTES: u64 = 4 << 10;

/// One read of adjacent records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanRead {
    /// The segment that holds the records.
    pub segment: SegmentId,
    /// Level of the segment.
    pub level: u8,
    /// Whether the records were not in memory.
    pub is_from_disk: bool,
}

/// Returns the credit in bytes that the `reads` of one batch earn for their segments, which may repeat.
///
/// `reads` must be ordered by segment.
pub fn earned(reads: &[ScanRead]) -> impl Iterator<Item = (SegmentId, u64)> {
    let in_log = reads.iter().filter(|read| read.level == LEVEL_LOG);
    // Further reads in a run only step over dead records, which is a matter of garbage and not of order.
    let by_segment = reads.chunk_by(|a, b| a.segment == b.segment);
    let in_runs = by_segment.filter_map(|reads| reads.first().filter(|read| read.level == LEVEL_RUNS));
    share_excess(in_log).chain(share_excess(in_runs))
}

/// Spreads the cost of the reads beyond [`FREE_READS`] over all `reads`.
fn share_excess<'a>(
    reads: impl Iterator<Item = &'a ScanRead> + Clone,
) -> impl Iterator<Item = (SegmentId, u64)> {
    let count = reads.clone().count() as u64;
    let excess = count.saturating_sub(FREE_READS);
    reads.take_while(move |_| excess > 0).map(move |read| {
        let cost = if read.is_from_disk {
            DISK_READ_BYTES
        } else {
            CACHED_READ_BYTES
        };
        (read.segment, cost * excess / count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{LEVEL_BOTTOM, LEVEL_HISTORY};

    #[test]
    fn only_reads_that_the_next_level_would_save_earn_credit() {
        for (case, level, segments, reads_each, is_from_disk, expected) in [
            ("few reads", LEVEL_LOG, 2, 4, true, 0),
            ("a cached log", LEVEL_LOG, 2, 8, false, 8 * 512),
            ("a log on the disk", LEVEL_LOG, 2, 8, true, 8 * 4096),
            ("many runs", LEVEL_RUNS, 16, 1, false, 8 * 512),
            ("dead records in few runs", LEVEL_RUNS, 8, 10, true, 0),
            ("the last level", LEVEL_BOTTOM, 100, 1, true, 0),
            ("the history", LEVEL_HISTORY, 100, 1, true, 0),
        ] {
            let reads = Vec::from_iter((0..segments * reads_each).map(|number| ScanRead {
                segment: SegmentId::new(number / reads_each),
                level,
                is_from_disk,
            }));
            let sum: u64 = earned(&reads).map(|(_, bytes)| bytes).sum();
            assert_eq!(sum, expected, "{case}");
        }
    }
}
