//! The rule that decides which segments GC may copy. A copy must be paid for:
//!
//! ```text
//! live bytes <= price * garbage + credit
//! ```
//!
//! A byte becomes garbage only once, so at a price of up to 1, garbage pays for one copy of all that clients
//! write. Credit only moves a value down, from the log to L1 and from there to L2, so it pays for two more.
//! With the log, that bounds write amplification at 4. Only a request or a lack of space raises the price
//! above 1.

use super::limits::Limits;
use super::pressure::Pressure;
use super::segment_stat::{LEVEL_LOG, LEVEL_RUNS, SegmentStat};

/// The price for a request, which collects every segment that is a tenth garbage.
pub const REQUESTED_PRICE: f64 = 9.0;
/// The price on a full disk. A segment with less than 3 % garbage is never worth its copy.
pub(crate) const PRICE_MAX: f64 = 32.0;
/// Segments of records up to this length are sorted as soon as the store has outgrown its memory. Those of
/// twice the length or more are never sorted, because a disk reads them as fast in any order.
const SMALL_RECORD_BYTES: u64 = 16 << 10;

/// Whether the segment's records are short enough for credit.
pub(super) fn gains_from_order(stat: &SegmentStat) -> bool {
    stat.record_bytes < 2 * SMALL_RECORD_BYTES
}

/// The rule, at the current price.
#[derive(Clone, Copy)]
pub(super) struct Rule<'a> {
    /// Bytes that a job may copy per byte of garbage that it frees.
    pub(super) price: f64,
    limits: &'a Limits,
}

impl<'a> Rule<'a> {
    pub(super) fn new(pressure: &Pressure, limits: &'a Limits) -> Rule<'a> {
        let live = pressure.live_bytes as f64;
        let garbage = pressure.file_bytes as f64 - live;
        let allowed = pressure.limit_bytes as f64 - live;
        let mut price = if !pressure.needs_gc() {
            garbage / allowed.max(1.0)
        } else if allowed >= live && limits.available_bytes > limits.segment_bytes {
            // At twice the live bytes, some segment is half garbage, so this price keeps the space limit.
            1.0
        } else {
            // Takes the segments that have about half the average garbage, or more.
            (2.0 * live / garbage).clamp(1.0, PRICE_MAX)
        };
        if limits.is_requested {
            price = price.max(REQUESTED_PRICE);
        }
        Rule { price, limits }
    }

    /// Whether the segment's garbage pays for a copy within its level.
    pub(super) fn pays_by_garbage(&self, stat: &SegmentStat) -> bool {
        self.is_paid(stat, 0)
    }

    /// Whether the segment has credit, which together with its garbage pays for a move to the next level.
    pub(super) fn pays_by_credit(&self, stat: &SegmentStat) -> bool {
        let credit = self.credit(stat);
        credit > 0 && self.is_paid(stat, credit)
    }

    fn is_paid(&self, stat: &SegmentStat, credit: u64) -> bool {
        stat.live_bytes as f64 <= self.price * stat.garbage_bytes() as f64 + credit as f64
    }

    /// Returns the bytes that the segment may spend on being sorted.
    pub(super) fn credit(&self, stat: &SegmentStat) -> u64 {
        // The history's values will expire, and their order does not matter.
        let is_mostly_current = stat.history_value_bytes <= stat.live_bytes / 2;
        let is_small = stat.record_bytes <= SMALL_RECORD_BYTES;
        match stat.level {
            _ if !self.limits.sorts => 0,
            _ if self.limits.is_requested => u64::MAX,
            _ if !gains_from_order(stat) => 0,
            LEVEL_LOG if self.limits.is_beyond_memory && stat.eligible && is_small && is_mostly_current => {
                stat.live_bytes
            }
            LEVEL_LOG | LEVEL_RUNS => stat.credit_bytes,
            _ => 0,
        }
    }
}
