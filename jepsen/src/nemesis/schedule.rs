//! Fault schedules, drawn from a seed without knowledge of the cluster.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::FaultKind;
use crate::cluster::ClosedPorts;
use crate::neighbour::Attack;

/// Shortest and longest gap between two faults.
const GAP: (Duration, Duration) = (Duration::from_millis(600), Duration::from_millis(3000));

/// A fault in a schedule.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedFault {
    /// Start, since the start of the nemesis.
    pub at: Duration,
    /// Selects the injection, and the variant of `parameters`.
    pub kind: FaultKind,
    /// Affected members, chosen when the fault is injected.
    pub target: Target,
    /// Time until the fault is undone; zero if it ends immediately.
    pub duration: Duration,
    /// [`Parameters::None`] if the kind has no parameters.
    pub parameters: Parameters,
}

/// Members that a fault affects. `pick` chooses among the members that are available when the fault is
/// injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// One member.
    One {
        /// Chooses the member.
        pick: u64,
    },
    /// The leader.
    Leader,
    /// Fewer than half of the members, possibly with the leader.
    Minority {
        /// Chooses the members.
        pick: u64,
    },
    /// More than half of the members.
    Majority {
        /// Chooses the members.
        pick: u64,
    },
    /// All members.
    All,
}

/// Parameters of a fault.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Parameters {
    /// The kind has no parameters.
    None,
    /// Parameters of a partition.
    Partition(PartitionShape),
    /// Parameters of packet loss.
    Loss {
        /// Lost packets, in percent.
        percent: u8,
    },
    /// Parameters of packet delay.
    Delay {
        /// Mean delay.
        delay: Duration,
        /// Largest deviation from the mean.
        jitter: Duration,
    },
    /// Parameters of a fault at a system call.
    Call {
        /// Kind of the calls.
        calls: Syscalls,
        /// Number of the call among them, from 1.
        nth: u32,
    },
    /// Parameters of a slow disk.
    Throttle {
        /// Write throughput.
        bytes_per_second: u64,
    },
    /// Duration of each slow sync.
    SlowSyncs(Duration),
    /// Parameters of closed ports.
    ClosedPorts(ClosedPorts),
    /// Parameters of a power cut.
    PowerCut(PowerCut),
    /// Behaviour of a bad neighbour.
    Neighbour(Attack),
    /// Parameters of a burst.
    Burst {
        /// What runs first.
        maintenance: Maintenance,
        /// What follows.
        fault: BurstFault,
        /// Time between the two.
        pause: Duration,
    },
}

/// Parameters of a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PowerCut {
    /// What is stalled before the power cut.
    pub stalled: Stalled,
    /// Duration of the stall.
    pub stall: Duration,
    /// Whether the leader is not stalled and restarts last, so that the others elect a new leader without it.
    pub leader_last: bool,
}

/// What is stalled before a power cut, so that more data is unsynced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stalled {
    /// All writes and syncs continue until the power cut.
    None,
    /// All writes of the disks.
    Disks,
    /// Only the syncs of the logs; a log purge is requested too.
    Logs,
}

/// Links that a partition cuts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionShape {
    /// All links between two halves of the members.
    Halves,
    /// All links of the target.
    Isolated,
    /// All links between two halves, except those of the target.
    Bridge,
    /// Messages from the target are lost.
    OutboundLost,
    /// Messages to the target are lost.
    InboundLost,
}

/// System calls at which a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syscalls {
    /// Calls that write to files.
    Write,
    /// fsync and fdatasync.
    Sync,
    /// Rename and unlink.
    Rename,
}

/// Maintenance that runs first in a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintenance {
    /// Starts a gc job on all members.
    Gc,
    /// Purges the flushed log entries of all members.
    Purge,
}

/// Fault that follows in a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BurstFault {
    /// SIGKILL of the targets.
    Kill,
    /// Power cut of the targets.
    PowerCut(PowerCut),
    /// Leadership transfer to the target.
    Transfer,
}

/// Faults in the order of their start; they may overlap.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule {
    /// The seed from which the faults were drawn.
    pub seed: u64,
    /// Sorted by [`PlannedFault::at`].
    pub faults: Vec<PlannedFault>,
}

impl Schedule {
    /// Draws faults of `kinds` for `duration`. Each round contains every kind once, in random order.
    ///
    /// All faults end within `duration`.
    pub fn draw(seed: u64, kinds: &[FaultKind], duration: Duration) -> Schedule {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x6e65_6d65_7369_7300);
        let mut faults = Vec::new();
        let mut deck: Vec<FaultKind> = Vec::new();
        let mut at = Duration::from_millis(rng.random_range(0..500));
        // A fault in the last second would have no time to take effect.
        while !kinds.is_empty() && at + Duration::from_secs(1) < duration {
            if deck.is_empty() {
                deck = kinds.to_vec();
                deck.shuffle(&mut rng);
            }
            let Some(kind) = deck.pop() else { break };
            let mut planned = draw(&mut rng, kind, at);
            planned.duration = planned.duration.min(duration - at);
            at += gap(&mut rng, kinds.len(), planned.duration);
            faults.push(planned);
        }
        Schedule { seed, faults }
    }

    /// Returns the faults that start within `duration` after `start`, as a schedule of this duration.
    pub fn part(&self, start: Duration, duration: Duration) -> Schedule {
        let shift = |fault: &PlannedFault| {
            let at = fault.at.checked_sub(start).filter(|at| *at < duration)?;
            let duration = fault.duration.min(duration - at);
            Some(PlannedFault {
                at,
                duration,
                ..fault.clone()
            })
        };
        let seed = self.seed;
        let faults = self.faults.iter().filter_map(shift).collect();
        Schedule { seed, faults }
    }
}

/// Draws the time to the next fault. Faults of one or two kinds do not overlap.
fn gap(rng: &mut StdRng, kinds: usize, duration: Duration) -> Duration {
    let gap = Duration::from_secs_f64(rng.random_range(GAP.0.as_secs_f64()..GAP.1.as_secs_f64()));
    match kinds {
        1 | 2 => gap + duration,
        _ => gap,
    }
}

fn draw(rng: &mut StdRng, kind: FaultKind, at: Duration) -> PlannedFault {
    let pick = rng.random();
    let (from, to) = match kind {
        FaultKind::Transfer
        | FaultKind::Gc
        | FaultKind::Purge
        | FaultKind::Replace
        | FaultKind::OlderCopy
        | FaultKind::RemoveLive => (0, 1),
        FaultKind::Burst | FaultKind::Restart => (300, 3000),
        // Some system calls are rare.
        FaultKind::KillAtCall => (1500, 5000),
        FaultKind::PowerCut | FaultKind::Kill => (200, 4000),
        FaultKind::Grow | FaultKind::Shrink | FaultKind::BitRot => (4000, 9000),
        _ => (1500, 6000),
    };
    let target = match kind {
        FaultKind::Kill | FaultKind::Pause | FaultKind::PowerCut => match rng.random_range(0..10) {
            0..2 => Target::One { pick },
            2..5 => Target::Leader,
            5..6 => Target::Minority { pick },
            6..8 => Target::Majority { pick },
            _ => Target::All,
        },
        FaultKind::Partition
        | FaultKind::Burst
        | FaultKind::SlowDisk
        | FaultKind::HungDisk
        | FaultKind::Delay
        | FaultKind::Loss
        | FaultKind::ClientCut => match rng.random_range(0..10) {
            0..6 => Target::Leader,
            6..9 => Target::One { pick },
            _ => Target::Minority { pick },
        },
        FaultKind::SlowSyncs if rng.random() => Target::Majority { pick },
        FaultKind::SlowSyncs | FaultKind::Gc | FaultKind::Purge => Target::All,
        _ => match rng.random_range(0..10) {
            0..5 => Target::Leader,
            _ => Target::One { pick },
        },
    };
    PlannedFault {
        at,
        kind,
        target,
        duration: Duration::from_millis(rng.random_range(from..to)),
        parameters: parameters(rng, kind),
    }
}

fn parameters(rng: &mut StdRng, kind: FaultKind) -> Parameters {
    let ms = Duration::from_millis;
    match kind {
        FaultKind::Partition => Parameters::Partition(match rng.random_range(0..10) {
            0..2 => PartitionShape::Halves,
            2..6 => PartitionShape::Isolated,
            6..8 => PartitionShape::Bridge,
            8 => PartitionShape::OutboundLost,
            _ => PartitionShape::InboundLost,
        }),
        FaultKind::Loss => Parameters::Loss {
            percent: rng.random_range(5..=40),
        },
        FaultKind::Delay => {
            let delay = rng.random_range(5..=200);
            Parameters::Delay {
                delay: ms(delay),
                jitter: ms(rng.random_range(0..=delay / 2)),
            }
        }
        FaultKind::Eio => Parameters::Call {
            calls: match rng.random_range(0..2) {
                0 => Syscalls::Write,
                _ => Syscalls::Sync,
            },
            nth: rng.random_range(1..20),
        },
        // Renames and unlinks are rare.
        FaultKind::KillAtCall => match rng.random_range(0..3) {
            0 => Parameters::Call {
                calls: Syscalls::Write,
                nth: rng.random_range(1..60),
            },
            1 => Parameters::Call {
                calls: Syscalls::Sync,
                nth: rng.random_range(1..60),
            },
            _ => Parameters::Call {
                calls: Syscalls::Rename,
                nth: rng.random_range(1..4),
            },
        },
        FaultKind::PowerCut => Parameters::PowerCut(cut(rng)),
        FaultKind::SlowSyncs => Parameters::SlowSyncs(ms(rng.random_range(100..=500))),
        FaultKind::ClosedPorts => Parameters::ClosedPorts(ClosedPorts::draw(rng)),
        FaultKind::BadNeighbour => Parameters::Neighbour(Attack::draw_read_only(rng)),
        FaultKind::SlowDisk => Parameters::Throttle {
            bytes_per_second: rng.random_range(50_000..1_000_000),
        },
        FaultKind::Burst => Parameters::Burst {
            maintenance: match rng.random_range(0..2) {
                0 => Maintenance::Gc,
                _ => Maintenance::Purge,
            },
            fault: match rng.random_range(0..3) {
                0 => BurstFault::Kill,
                1 => BurstFault::PowerCut(cut(rng)),
                _ => BurstFault::Transfer,
            },
            pause: ms(rng.random_range(0..120)),
        },
        _ => Parameters::None,
    }
}

/// Draws a power cut. Most stall the disks first, because a power cut loses more data while disks are busy.
fn cut(rng: &mut StdRng) -> PowerCut {
    let (stalled, stall) = match rng.random_range(0..4) {
        0 => (Stalled::None, 0),
        1 => (Stalled::Disks, rng.random_range(20..400)),
        // Long enough for a flush of the index.
        _ => (Stalled::Logs, rng.random_range(300..1200)),
    };
    PowerCut {
        stalled,
        stall: Duration::from_millis(stall),
        leader_last: rng.random_range(0..2) == 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn every_kind() -> Vec<FaultKind> {
        FaultKind::all().collect()
    }

    #[test]
    fn the_same_seed_draws_the_same_schedule() {
        let drawn = Schedule::draw(7, &every_kind(), MINUTE);
        assert_eq!(drawn, Schedule::draw(7, &every_kind(), MINUTE));
        assert_ne!(drawn.faults, Schedule::draw(8, &every_kind(), MINUTE).faults);
    }

    #[test]
    fn every_kind_comes_before_any_comes_again() {
        for seed in 0..50 {
            let faults = Schedule::draw(seed, &every_kind(), 2 * MINUTE).faults;
            let mut first: Vec<FaultKind> = faults.iter().take(every_kind().len()).map(|p| p.kind).collect();
            first.sort();
            assert_eq!(first, every_kind(), "seed {seed}");
        }
    }

    #[test]
    fn faults_are_in_order_overlap_and_end_in_time() {
        let mut overlaps = 0;
        for seed in 0..50 {
            let faults = Schedule::draw(seed, &every_kind(), MINUTE).faults;
            assert!(faults.is_sorted_by_key(|planned| planned.at), "seed {seed}");
            assert!(
                faults
                    .iter()
                    .all(|planned| planned.at + planned.duration <= MINUTE)
            );
            overlaps += faults
                .windows(2)
                .filter(|pair| pair[0].at + pair[0].duration > pair[1].at)
                .count();
        }
        assert!(overlaps > 500, "{overlaps}");
    }

    #[test]
    fn a_single_kind_does_not_overlap_with_itself() {
        let faults = Schedule::draw(3, &[FaultKind::Kill], MINUTE).faults;
        assert!(faults.len() > 8, "{}", faults.len());
        assert!(
            faults
                .windows(2)
                .all(|pair| pair[0].at + pair[0].duration < pair[1].at)
        );
    }

    #[test]
    fn an_empty_schedule_is_possible() {
        assert!(Schedule::draw(3, &[], MINUTE).faults.is_empty());
        assert!(
            Schedule::draw(3, &[FaultKind::Kill], Duration::ZERO)
                .faults
                .is_empty()
        );
    }
}
