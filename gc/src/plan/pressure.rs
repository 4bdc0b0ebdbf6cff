//! Space pressure: how much of the garbage that the space limit allows has accumulated.

use super::limits::Limits;
use super::segment_stat::{SegmentStat, Usage, from_per_mille, to_per_mille};

/// From this share of the allowed garbage on, GC pays the full price for garbage. Paying it earlier would
/// copy more values that clients are about to overwrite.
pub(crate) const START_SHARE: f64 = 0.6;
/// Above this share, GC runs without pauses.
pub(crate) const URGENT_SHARE: f64 = 0.7;

/// How close the store is to its space limit. All sizes are in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Size of all log and value segments, without `pinned_bytes`.
    pub file_bytes: u64,
    /// Size of the value records that the index refers to.
    pub live_bytes: u64,
    /// The live bytes, plus what the history may still grow by.
    pub base_bytes: u64,
    /// The space limit: `base_bytes` plus the allowed garbage.
    pub limit_bytes: u64,
    /// Garbage in ineligible segments. GC cannot free it, so it does not count towards the limit.
    pub pinned_bytes: u64,
}

impl Pressure {
    /// Returns the garbage that the space limit allows; at least 1.
    pub fn allowed_bytes(&self) -> u64 {
        (self.limit_bytes - self.base_bytes).max(1)
    }

    /// Returns the share of the allowed garbage that is in use, which reaches 1 at the space limit.
    pub fn share(&self) -> f64 {
        self.file_bytes.saturating_sub(self.base_bytes) as f64 / self.allowed_bytes() as f64
    }

    /// Returns the bytes that an automatic job copies: an eighth of the allowed garbage.
    pub(super) fn usual_job_bytes(&self, limits: &Limits) -> u64 {
        ((self.limit_bytes - self.live_bytes) / 8).min(limits.job_bytes_max)
    }

    /// Returns the most that a job may copy, if it would like to copy `wanted_bytes`.
    pub(super) fn copy_bytes_max(&self, wanted_bytes: u64, limits: &Limits) -> u64 {
        let wanted_bytes = wanted_bytes.max(limits.segment_bytes.saturating_mul(4));
        // A store above its limit still needs jobs of a useful size.
        let headroom = self
            .limit_bytes
            .saturating_sub(self.file_bytes)
            .max((self.limit_bytes - self.live_bytes) / 8);
        // The other half of the free space is for the writes during the job.
        wanted_bytes.min(headroom).min(limits.available_bytes / 2)
    }

    /// Whether GC must start freeing space to stay within the limit.
    pub fn needs_gc(&self) -> bool {
        self.share() >= START_SHARE
    }

    /// Whether GC has priority over clients.
    pub fn is_urgent(&self) -> bool {
        self.share() >= URGENT_SHARE
    }
}

/// Computes the space pressure.
///
/// The space limit is `--space-amplification-max` times the live bytes, but at least
/// `live + space_floor_bytes`. If the disk would fill up before that, the limit is the size at which it does.
pub fn pressure(stats: &[SegmentStat], usage: Usage, limits: &Limits) -> Pressure {
    let ineligible = stats.iter().filter(|stat| !stat.eligible);
    let pinned_bytes = ineligible.map(SegmentStat::garbage_bytes).sum();
    let live_bytes = usage.live_bytes;
    let file_bytes = usage.file_bytes.saturating_sub(pinned_bytes).max(live_bytes);

    let mut headroom = limits.history_headroom_bytes;
    let garbage_per_mille = u64::from(limits.space_amplification_max_per_mille.max(1100)) - 1000;
    let garbage = from_per_mille(live_bytes + headroom, garbage_per_mille).max(limits.space_floor_bytes);
    let wanted = headroom.saturating_add(garbage);
    let possible = (file_bytes - live_bytes).saturating_add(limits.available_bytes);
    if possible < wanted {
        headroom = from_per_mille(headroom, to_per_mille(possible, wanted));
    }
    Pressure {
        file_bytes,
        live_bytes,
        base_bytes: live_bytes + headroom,
        limit_bytes: live_bytes.saturating_add(wanted.min(possible)),
        pinned_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_live_bytes_history_and_disk() {
        for (case, live_bytes, history_headroom_bytes, available_bytes, limit_bytes, share) in [
            ("twice the live bytes", 1000, 0, u64::MAX, 2000, 0.5),
            ("a compaction changes nothing", 600, 400, u64::MAX, 2000, 0.5),
            ("the floor", 0, 0, u64::MAX, 500, 3.0),
            ("a small disk", 1000, 0, 125, 1625, 0.8),
            ("a full disk", 600, 400, 0, 1500, 1.0),
        ] {
            let limits = Limits {
                space_floor_bytes: 500,
                history_headroom_bytes,
                available_bytes,
                ..Limits::default()
            };
            let usage = Usage {
                file_bytes: 1500,
                live_bytes,
            };
            let found = pressure(&[], usage, &limits);
            assert_eq!((found.limit_bytes, found.share()), (limit_bytes, share), "{case}");
        }
    }
}
