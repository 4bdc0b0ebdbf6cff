//! Space pressure: compares the size of the store with its space limit, and decides when to slow or stop
//! writes.

use std::fmt;

use super::limits::Limits;
use super::segment_stat::{SegmentStat, Usage, from_per_mille, to_per_mille};

/// Reaction to space pressure. Each state includes the measures of the states before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SpaceState {
    /// Gc yields to foreground writes.
    Calm,
    /// Gc has priority: foreground latency does not throttle it.
    Urgent,
    /// Writes are delayed, see [`Pressure::write_per_mille`].
    Slow,
    /// Writes are rejected until gc has freed space.
    Refuse,
}

/// Size of the store, and the thresholds that follow from its space limit. All sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pressure {
    /// The resulting state.
    pub state: SpaceState,
    /// Size of all log and value segments, outputs of a running job included.
    pub file_bytes: u64,
    /// Size of the value records that the index refers to.
    pub live_bytes: u64,
    /// `file_bytes` per 1000 live bytes; `u64::MAX` without live bytes.
    pub amplification_per_mille: u64,
    /// The space limit: live bytes and the allowed garbage.
    pub bound_bytes: u64,
    /// Gc has priority from this size on.
    pub urgent_bytes: u64,
    /// Writes are delayed from this size on.
    pub slow_bytes: u64,
    /// Writes are rejected from this size on. It is below the limit, so that a small gc job still fits.
    pub refuse_bytes: u64,
    /// Garbage in ineligible segments: pinned by readers, in use by a job, or needed by Raft.
    pub held_garbage_bytes: u64,
    /// Admitted writes per 1000 of the normal rate: 1000 up to `slow_bytes`, then linearly down to 0 at
    /// `refuse_bytes`.
    pub write_per_mille: u64,
}

impl Pressure {
    /// Garbage that the space limit allows, including [`Limits::history_headroom_bytes`].
    pub fn allowed_bytes(&self) -> u64 {
        self.bound_bytes - self.live_bytes
    }

    /// Space left below the limit.
    pub fn headroom_bytes(&self) -> u64 {
        self.bound_bytes.saturating_sub(self.file_bytes)
    }

    /// The pressure with the same thresholds for another size of the store.
    pub fn with_file_bytes(self, file_bytes: u64) -> Pressure {
        let state = match file_bytes {
            bytes if bytes >= self.refuse_bytes => SpaceState::Refuse,
            bytes if bytes >= self.slow_bytes => SpaceState::Slow,
            bytes if bytes >= self.urgent_bytes => SpaceState::Urgent,
            _ => SpaceState::Calm,
        };
        Pressure {
            state,
            file_bytes,
            amplification_per_mille: to_per_mille(file_bytes, self.live_bytes),
            write_per_mille: match state {
                SpaceState::Calm | SpaceState::Urgent => 1000,
                SpaceState::Slow => to_per_mille(
                    self.refuse_bytes - file_bytes,
                    self.refuse_bytes - self.slow_bytes,
                )
                .max(1),
                SpaceState::Refuse => 0,
            },
            ..self
        }
    }
}

/// Computes the space pressure.
///
/// The limit is `--space-amplification-max` times the live bytes, or `live + space_floor_bytes` if that is
/// more. The states start at 65, 85 and about 94 % of the allowed garbage (slightly earlier for small
/// stores). A job that copies an eighth of it and starts when gc gets priority therefore ends before writes
/// are delayed. In simulations with zipfian overwrites, a start at 70 % delayed 1 % of the writes; 60 % and
/// 65 % delayed none, with the same write amplification.
pub fn pressure(stats: &[SegmentStat], usage: Usage, limits: &Limits) -> Pressure {
    let Usage {
        file_bytes,
        live_bytes,
    } = usage;
    let over = u64::from(limits.space_amplification_max_per_mille.max(1100)) - 1000;
    let base = live_bytes + limits.history_headroom_bytes;
    let allowed = from_per_mille(base, over).max(limits.space_floor_bytes);
    // When writes have stopped, there must be space for a small job of one log segment.
    let job_bytes = (allowed / 16).max(limits.segment_bytes.saturating_mul(2).min(allowed / 4));
    let refuse_bytes = base + (allowed - job_bytes);
    let slow_bytes = base + from_per_mille(allowed, 850).min(from_per_mille(allowed - job_bytes, 950));
    let urgent_bytes = base + from_per_mille(allowed, 650);
    let ineligible = stats.iter().filter(|stat| !stat.eligible);
    let empty = Pressure {
        state: SpaceState::Calm,
        file_bytes: 0,
        live_bytes,
        amplification_per_mille: 0,
        bound_bytes: base + allowed,
        urgent_bytes,
        slow_bytes,
        refuse_bytes,
        held_garbage_bytes: ineligible.map(SegmentStat::garbage_bytes).sum(),
        write_per_mille: 1000,
    };
    empty.with_file_bytes(file_bytes)
}

impl fmt::Display for SpaceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SpaceState::Calm => "normal",
            SpaceState::Urgent => "urgent",
            SpaceState::Slow => "delayed",
            SpaceState::Refuse => "stopped",
        })
    }
}

/// A message for operators, and for clients whose writes are rejected.
impl fmt::Display for Pressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let consequence = match self.state {
            SpaceState::Calm => "ok",
            SpaceState::Urgent => "gc has priority",
            SpaceState::Slow => "writes are delayed until gc has freed space",
            SpaceState::Refuse => "writes are rejected until gc has freed space",
        };
        write!(
            f,
            "log and values take {} bytes for {} live bytes, limit {} bytes: {consequence}; gc cannot \
             collect {} bytes of garbage yet, because readers, Raft or a running job need the files",
            self.file_bytes, self.live_bytes, self.bound_bytes, self.held_garbage_bytes
        )
    }
}

#[cfg(test)]
mod tests {
    use nezha_vlog::SegmentId;

    use super::*;

    #[test]
    fn a_compaction_of_the_history_does_not_change_the_pressure() {
        let thresholds = |history: u64| {
            let limits = Limits {
                history_headroom_bytes: (4 - history) << 30,
                ..Limits::default()
            };
            let usage = Usage {
                file_bytes: 8 << 30,
                live_bytes: (1 + history) << 30,
            };
            let now = pressure(&[], usage, &limits);
            (now.state, now.urgent_bytes, now.slow_bytes, now.refuse_bytes)
        };
        assert_eq!(thresholds(4), thresholds(0));
    }

    #[test]
    fn pressure_rises_in_steps() {
        let limits = Limits {
            space_floor_bytes: 0,
            segment_bytes: 10,
            ..Limits::default()
        };
        let at = |file_bytes| {
            pressure(
                &[],
                Usage {
                    file_bytes,
                    live_bytes: 1000,
                },
                &limits,
            )
        };
        let states = [
            (0, SpaceState::Calm, 1000),
            (1649, SpaceState::Calm, 1000),
            (1650, SpaceState::Urgent, 1000),
            (1849, SpaceState::Urgent, 1000),
            (1850, SpaceState::Slow, 1000),
            (1894, SpaceState::Slow, 500),
            (1937, SpaceState::Slow, 11),
            (1938, SpaceState::Refuse, 0),
            (9000, SpaceState::Refuse, 0),
        ];
        for (file_bytes, state, write_per_mille) in states {
            let now = at(file_bytes);
            assert_eq!(
                (now.state, now.write_per_mille),
                (state, write_per_mille),
                "{file_bytes}"
            );
            assert_eq!((now.bound_bytes, now.allowed_bytes()), (2000, 1000));
        }
        assert_eq!(at(1500).headroom_bytes(), 500);
        assert_eq!(at(1500).amplification_per_mille, 1500);
        let text = at(1938).to_string();
        assert!(
            text.contains("writes are rejected") && text.contains("1938 bytes for 1000 live bytes"),
            "{text}"
        );
        // Without live bytes, `space_floor_bytes` is the limit.
        let limits = Limits {
            space_floor_bytes: 5000,
            ..limits
        };
        let ineligible = SegmentStat {
            id: SegmentId::new(1),
            level: crate::plan::LEVEL_LOG,
            bytes: 1000,
            live_bytes: 0,
            overhead_bytes: 0,
            mean_record_bytes: 0,
            scanned_bytes: 0,
            history_value_bytes: 0,
            keys: None,
            eligible: false,
        };
        let empty = pressure(
            &[ineligible],
            Usage {
                file_bytes: 1000,
                live_bytes: 0,
            },
            &limits,
        );
        assert_eq!(
            (empty.state, empty.bound_bytes, empty.held_garbage_bytes),
            (SpaceState::Calm, 5000, 1000)
        );
    }
}
