//! GC debt, the sorting work that has piled up: unsorted log segments and overlapping value segments.

use std::cmp::max_by_key;

use super::levels::Levels;
use super::limits::Limits;
use super::segment_stat::{LEVEL_LOG, SegmentStat, Usage, to_per_mille};

/// The sorting work that has piled up in a store, and the limits at which GC starts on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Debt {
    /// Total size of the eligible log segments that GC should sort, in bytes.
    pub l0_bytes: u64,
    /// Limit of `l0_bytes`; see [`Limits::l0_debt_per_mille`].
    pub l0_bytes_max: u64,
    /// Largest number of value segments that cover one key. Like log segments, they count only if GC should
    /// sort them.
    pub overlap: u64,
    /// Limit of `overlap`.
    pub overlap_max: u64,
}

/// Computes the GC debt. Panics on the same inputs as [`super::plan()`].
pub fn debt(stats: &[SegmentStat], usage: Usage, limits: &Limits) -> Debt {
    Debt::of(&Levels::new(stats), usage.live_bytes, limits)
}

/// Whether the `active` log segment should be sorted and is too large to stay unsorted, so that it must be
/// sealed. That is pointless while even some of the `sealed` ones cannot be collected.
pub(crate) fn needs_active_segment(
    active: &SegmentStat,
    sealed: &[SegmentStat],
    usage: Usage,
    limits: &Limits,
) -> bool {
    let is_pinned = |stat: &SegmentStat| stat.level == LEVEL_LOG && stat.live_bytes > 0 && !stat.eligible;
    limits.should_sort(active)
        && active.live_bytes > limits.l0_bytes_max(usage.live_bytes)
        && !sealed.iter().any(is_pinned)
}

impl Debt {
    pub(super) fn of(levels: &Levels<'_>, live_bytes: u64, limits: &Limits) -> Debt {
        // Values that stay unsorted must not raise the limit for the others.
        let in_log = levels.l0.iter().copied().filter(|stat| !limits.should_sort(stat));
        let sorted = levels.sorted.iter().map(|segment| segment.stat);
        let ignored = in_log.chain(sorted.filter(|stat| !limits.has_small_records(stat)));
        let live_bytes = live_bytes.saturating_sub(ignored.map(|stat| stat.live_bytes).sum());
        let to_sort = levels.l0.iter().filter(|stat| limits.should_sort(stat));
        Debt {
            l0_bytes: to_sort.map(|stat| stat.bytes).sum(),
            l0_bytes_max: limits.l0_bytes_max(live_bytes),
            overlap: levels.overlap(|stat| limits.should_sort(stat)),
            overlap_max: u64::from(limits.overlap_max.max(1)),
        }
    }

    /// Combines two debts by taking the L0 debt and the overlap that are higher relative to their limits.
    pub fn worst(self, other: Debt) -> Debt {
        let l0 = max_by_key(other, self, Debt::l0_per_mille);
        Debt {
            l0_bytes: l0.l0_bytes,
            l0_bytes_max: l0.l0_bytes_max,
            ..max_by_key(other, self, Debt::overlap_per_mille)
        }
    }

    pub(super) fn l0_per_mille(&self) -> u64 {
        to_per_mille(self.l0_bytes, self.l0_bytes_max)
    }

    pub(super) fn overlap_per_mille(&self) -> u64 {
        to_per_mille(self.overlap, self.overlap_max)
    }
}
