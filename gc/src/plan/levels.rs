//! The planner's view of the store: all segments with live bytes, arranged by level and key range.

use super::segment_stat::{KeyRange, LEVEL_BOTTOM, LEVEL_HISTORY, LEVEL_LOG, LEVEL_RUNS, SegmentStat};

/// A segment of L1 or L2.
#[derive(Clone, Copy)]
pub(super) struct SortedSegment<'a> {
    pub(super) stat: &'a SegmentStat,
    pub(super) keys: &'a KeyRange,
}

/// All segments with live bytes, by level.
pub(super) struct Levels<'a> {
    /// Eligible log segments, oldest first.
    pub(super) l0: Vec<&'a SegmentStat>,
    /// Segments of L1 and L2 by first key.
    pub(super) sorted: Vec<SortedSegment<'a>>,
    /// Segments of the history.
    pub(super) l3: Vec<&'a SegmentStat>,
}

impl<'a> Levels<'a> {
    pub(super) fn new(stats: &'a [SegmentStat]) -> Levels<'a> {
        // A segment without live bytes can still exist because a reader pins it. It covers no keys any more.
        let mut live: Vec<&SegmentStat> = stats.iter().filter(|stat| stat.live_bytes > 0).collect();
        live.sort_by_key(|stat| stat.id);
        let mut l0 = Vec::new();
        let mut sorted = Vec::new();
        let mut l3 = Vec::new();
        for stat in live {
            match (stat.level, &stat.keys) {
                (LEVEL_LOG, None) => l0.push(stat),
                (LEVEL_RUNS | LEVEL_BOTTOM, Some(keys)) => sorted.push(SortedSegment { stat, keys }),
                (LEVEL_HISTORY, None) => l3.push(stat),
                (level, keys) => panic!("{} of level {level} with keys {keys:?}", stat.id),
            }
        }
        l0.retain(|stat| stat.eligible);
        sorted.sort_by(|a, b| a.keys.first.cmp(&b.keys.first));
        Levels { l0, sorted, l3 }
    }

    /// Returns the largest number of sorted segments that cover one key, among those that `counts` accepts.
    pub(super) fn overlap(&self, counts: impl Fn(&SegmentStat) -> bool) -> u64 {
        let counted = self.sorted.iter().filter(|segment| counts(segment.stat));
        let ranges = counted.map(|segment| segment.keys);
        let mut ends = Vec::from_iter(ranges.flat_map(|keys| [(&keys.first, false), (&keys.last, true)]));
        ends.sort_unstable();
        let mut covering = 0;
        let mut max = 0;
        for (_, is_last) in ends {
            covering = if is_last { covering - 1 } else { covering + 1 };
            max = max.max(covering);
        }
        max
    }

    /// Whether a sorted segment starts in the gap between two key ranges.
    pub(super) fn has_segment_between(&self, before: &KeyRange, after: &KeyRange) -> bool {
        let next = self
            .sorted
            .partition_point(|segment| segment.keys.first <= before.last);
        self.sorted
            .get(next)
            .is_some_and(|segment| segment.keys.first < after.first)
    }
}
