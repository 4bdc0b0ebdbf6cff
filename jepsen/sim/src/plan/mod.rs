//! Fault schedule of a run, drawn from the seed before the run starts, so that `--without` can leave out
//! single faults.

mod conditions;
mod fault;

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use nezha_jepsen::cluster::ClosedPorts;
use nezha_vlog::fs::FsOperation;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

pub use conditions::Conditions;
pub use fault::{AdminCall, CrashKind, DiskSpeed, Fault, PowerCutPoint, Target};

/// Kind of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Schedule {
    /// Faults of processes, networks, disks and members, many of them at once
    #[default]
    Mixed,
    /// Only power cuts of all members, the last one with a flipped bit in the last write of one member
    PowerCuts,
    /// Members 10 ms apart, a wrong clock, restarts and swapped addresses; no lease may be lost
    OrdinaryDay,
    /// Like mixed, with disks that stay full until their members discard their stores
    FullDisks,
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// A fault and its time.
#[derive(Clone, Debug)]
pub struct PlannedFault {
    /// Since the start of the load.
    pub at: Duration,
    /// The fault to inject at this time, with its target and parameters.
    pub fault: Fault,
}

/// Parts of the data directory; the first [`RARE_PARTS`] are rarely written.
const PARTS: [&str; 5] = ["/IDENTITY", "/CURRENT", "/store-", "/values", "/log/"];
const RARE_PARTS: usize = 2;

/// Draws the faults of a run.
pub fn draw(seed: u64, members: usize, duration: Duration) -> Vec<PlannedFault> {
    let mut rng = StdRng::seed_from_u64(seed);
    // Rare sequences need runs with many faults and runs with few.
    let mean_gap = rng.random_range(300..2_500);
    let mut plan = Vec::new();
    let mut at = Duration::from_millis(rng.random_range(500..2_000));
    while at < duration {
        let fault = fault(&mut rng, members);
        if affects_leader(&fault) && rng.random_ratio(1, 3) {
            follow_up(&mut rng, members, at, &mut plan);
        }
        plan.push(PlannedFault { at, fault });
        at += Duration::from_millis(rng.random_range(1..2 * mean_gap));
    }
    plan.sort_by_key(|planned| planned.at);
    for fault in member_changes(&mut rng, members, duration) {
        let at = duration.mul_f64(rng.random_range(0.1..0.6));
        let position = plan.partition_point(|planned| planned.at < at);
        plan.insert(position, PlannedFault { at, fault });
    }
    // Drawn last, so that each seed keeps its other faults.
    for _ in 0..rng.random_range(0..=plan.len().div_ceil(12)) {
        let fault = Fault::ClosedPorts {
            target: target(&mut rng, members),
            ports: ClosedPorts::draw(&mut rng),
            duration: millis(&mut rng, 500..8_000),
        };
        let at = duration.mul_f64(rng.random());
        plan.push(PlannedFault { at, fault });
    }
    plan.sort_by_key(|planned| planned.at);
    plan
}

/// Draws power cuts of all members, the last one with a flipped bit.
pub fn power_cuts(seed: u64, members: usize, duration: Duration) -> Vec<PlannedFault> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut plan = Vec::new();
    let mut at = millis(&mut rng, 200..1_500);
    while at < duration {
        let fault = Fault::PowerCutAll {
            downtime: millis(&mut rng, 50..300),
        };
        plan.push(PlannedFault { at, fault });
        at += millis(&mut rng, 1_500..4_000);
    }
    if let Some(last) = plan.last_mut() {
        let target = Target::Member(rng.random_range(0..members));
        last.fault = corrupt_last_write(&mut rng, target);
    }
    plan
}

fn corrupt_last_write(rng: &mut StdRng, target: Target) -> Fault {
    Fault::CorruptLastWrite {
        target,
        downtime: millis(rng, 50..2_000),
        duration: millis(rng, 500..4_000),
    }
}

/// Draws a disk operation at which the power is cut: any operation, a sync, a rename, or one on a part of the
/// data directory.
pub fn power_cut_point(rng: &mut StdRng) -> PowerCutPoint {
    match rng.random_range(0..5) {
        0 => PowerCutPoint::Operation(FsOperation::Name, rng.random_range(0..8)),
        1 => PowerCutPoint::Operation(FsOperation::SyncDir, rng.random_range(0..8)),
        2 => PowerCutPoint::Operation(FsOperation::Sync, rng.random_range(0..30)),
        3 => PowerCutPoint::Operation(FsOperation::Any, rng.random_range(0..200)),
        _ => PowerCutPoint::Path(
            PARTS.choose(rng).expect("the list is not empty"),
            rng.random_range(0..6),
        ),
    }
}

/// Draws an operation on a rarely written file, which the process may never reach.
pub fn rare_power_cut_point(rng: &mut StdRng) -> PowerCutPoint {
    let part = PARTS[rng.random_range(0..RARE_PARTS)];
    PowerCutPoint::Path(part, rng.random_range(0..6))
}

fn affects_leader(fault: &Fault) -> bool {
    match fault {
        Fault::Crash { target, .. } | Fault::PowerCutAtCall { target, .. } => {
            matches!(target, Target::Leader)
        }
        Fault::PowerCutAll { .. } | Fault::CorruptLastWrite { .. } | Fault::Partition { .. } => true,
        _ => false,
    }
}

/// Plans a power cut of another member during the election that follows the loss of a leader at `at`; in half
/// of the cases its disk is slow.
fn follow_up(rng: &mut StdRng, members: usize, at: Duration, plan: &mut Vec<PlannedFault>) {
    let target = Target::Member(rng.random_range(0..members));
    let downtime = millis(rng, 50..2_000);
    let election = at + millis(rng, 300..1_500);
    if rng.random_ratio(1, 2) {
        plan.push(PlannedFault {
            at: election,
            fault: Fault::SlowDisk {
                speed: DiskSpeed::Slow,
                target,
                duration: millis(rng, 500..3_000),
            },
        });
        plan.push(PlannedFault {
            at: election + millis(rng, 100..2_000),
            fault: Fault::Crash {
                target,
                kind: CrashKind::PowerCut,
                downtime,
            },
        });
        return;
    }
    plan.push(PlannedFault {
        at: election,
        fault: Fault::PowerCutAtCall {
            target,
            point: PowerCutPoint::Operation(FsOperation::Any, rng.random_range(0..16)),
        },
    });
}

/// Draws membership changes and bit rot. At most one member is removed or corrupted, so that a majority
/// remains.
fn member_changes(rng: &mut StdRng, members: usize, duration: Duration) -> Vec<Fault> {
    let mut changes = Vec::new();
    if rng.random_ratio(1, 3) {
        changes.push(Fault::Grow);
    }
    let target = Target::Member(rng.random_range(0..members));
    match rng.random_range(0..6) {
        0 => changes.push(Fault::Shrink {
            target,
            runs_on: millis(rng, 0..8_000),
        }),
        1 => changes.push(Fault::BitRot {
            target,
            duration: duration.mul_f64(rng.random_range(0.05..0.3)),
        }),
        2 => changes.push(corrupt_last_write(rng, target)),
        _ => {}
    }
    changes
}

/// Draws a duration from a range of milliseconds.
pub(crate) fn millis(rng: &mut StdRng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

/// Draws some links between members, in random order.
fn links(rng: &mut StdRng, members: usize) -> Vec<(usize, usize)> {
    let pairs: Vec<(usize, usize)> = (0..members)
        .flat_map(|from| (0..from).map(move |to| (from, to)))
        .collect();
    let count = rng.random_range(1..=pairs.len());
    let mut links: Vec<(usize, usize)> = pairs.sample(rng, count).copied().collect();
    links.shuffle(rng);
    links
}

fn target(rng: &mut StdRng, members: usize) -> Target {
    if rng.random_ratio(2, 5) {
        Target::Leader
    } else {
        Target::Member(rng.random_range(0..members))
    }
}

fn fault(rng: &mut StdRng, members: usize) -> Fault {
    let target = target(rng, members);
    match rng.random_range(0..100) {
        0..18 => {
            let kind = if rng.random_ratio(2, 3) {
                CrashKind::PowerCut
            } else {
                CrashKind::Kill
            };
            let downtime = millis(rng, 50..4_000);
            Fault::Crash {
                target,
                kind,
                downtime,
            }
        }
        18..30 => {
            let point = power_cut_point(rng);
            // Unused; drawn so that each seed keeps its schedule.
            millis(rng, 50..3_000);
            Fault::PowerCutAtCall { target, point }
        }
        30..34 => Fault::PowerCutAll {
            downtime: millis(rng, 50..2_000),
        },
        34..40 => Fault::Restart { target },
        40..52 => {
            let mut all: Vec<usize> = (0..members).collect();
            all.shuffle(rng);
            all.truncate(rng.random_range(1..=members / 2));
            Fault::Partition {
                targets: all,
                one_way: rng.random_ratio(1, 3),
                duration: millis(rng, 200..5_000),
            }
        }
        52..57 => Fault::Delay {
            links: links(rng, members),
            duration: millis(rng, 100..2_500),
        },
        57..60 => Fault::Loss {
            links: links(rng, members),
            per_mille: rng.random_range(1..=30),
            duration: millis(rng, 200..4_000),
        },
        60..64 => Fault::Eio {
            target,
            operation: *[
                FsOperation::Read,
                FsOperation::Write,
                FsOperation::Sync,
                FsOperation::Any,
            ]
            .choose(rng)
            .expect("the list is not empty"),
            skip: rng.random_range(0..60),
        },
        64..68 => Fault::DiskFull {
            target,
            duration: millis(rng, 500..4_000),
        },
        kind @ 68..73 => Fault::SlowDisk {
            speed: if kind < 71 {
                DiskSpeed::Slow
            } else {
                DiskSpeed::Hung
            },
            target,
            duration: millis(rng, 200..3_000),
        },
        73..76 => Fault::ClockJump {
            target,
            by: millis(rng, 10..8_000),
        },
        rest => Fault::Admin {
            target,
            call: match rest % 3 {
                0 => AdminCall::Transfer,
                1 => AdminCall::Gc,
                _ => AdminCall::Purge,
            },
        },
    }
}
