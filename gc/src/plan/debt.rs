//! Tells operators why GC copies or waits: the price of garbage, and how far the sorting is paid for.

use super::levels::Levels;
use super::limits::Limits;
use super::pressure::pressure;
use super::rule::{Rule, gains_from_order};
use super::segment_stat::{SegmentStat, Usage};
use super::sorting::overlap_max;

/// The state of the rule in a store. All sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Debt {
    /// Live bytes of the eligible log segments whose sorting is paid for.
    pub paid_bytes: u64,
    /// Live bytes of the other log segments that scans could pay for, including the active one.
    pub unpaid_bytes: u64,
    /// What scans have earned towards `unpaid_bytes`.
    pub credit_bytes: u64,
    /// Largest number of value segments over one key, among those whose merge is paid for.
    pub overlap: u64,
    /// Above this overlap, GC merges them.
    pub overlap_max: u64,
    /// The share of garbage that pays for the copy of a segment at the current price, in percent.
    pub garbage_percent: u32,
}

/// Computes the GC debt. Panics on the same inputs as [`super::plan()`].
pub fn debt(stats: &[SegmentStat], active: Option<&SegmentStat>, usage: Usage, limits: &Limits) -> Debt {
    let rule = Rule::new(&pressure(stats, usage, limits), limits);
    let levels = Levels::new(stats);
    let log = levels
        .l0
        .iter()
        .copied()
        .chain(active)
        .filter(|stat| gains_from_order(stat));
    let (paid, unpaid): (Vec<_>, _) = log.partition(|stat| stat.eligible && rule.pays_by_credit(stat));
    Debt {
        paid_bytes: paid.iter().map(|stat| stat.live_bytes).sum(),
        unpaid_bytes: unpaid.iter().map(|stat| stat.live_bytes).sum(),
        credit_bytes: unpaid
            .iter()
            .map(|stat| rule.credit(stat).min(stat.live_bytes))
            .sum(),
        overlap: levels.overlap(|stat| rule.pays_by_credit(stat)),
        overlap_max: overlap_max(limits),
        garbage_percent: (100.0 / (1.0 + rule.price)).round() as u32,
    }
}
