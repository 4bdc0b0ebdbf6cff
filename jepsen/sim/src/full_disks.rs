//! The schedule `full-disks`, in which members discard their stores for a snapshot, and the checks of such
//! members (R30, I19).

use std::time::Duration;

use nezha::internals::ServerState;
use nezha_vlog::LogId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::env::host::Running;
use crate::plan::{self, AdminCall, CrashKind, Fault, PlannedFault, Schedule, Target, millis};
use crate::runner::Runner;

/// Interval of the purges that make the member with the full disk need a snapshot.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

/// Draws a third of the mixed faults, and fills one disk after another for several seconds.
pub(crate) fn draw(seed: u64, members: usize, duration: Duration) -> Vec<PlannedFault> {
    let mut plan = plan::draw(seed, members, duration);
    let mut rng = StdRng::seed_from_u64(!seed);
    // A member discards its store only while the others are healthy.
    plan.retain(|_| rng.random_ratio(1, 3));
    let mut at = millis(&mut rng, 2_000..5_000);
    while at < duration {
        let full_for = millis(&mut rng, 5_000..12_000);
        let fault = Fault::DiskFull {
            target: Target::Member(rng.random_range(0..members)),
            duration: full_for,
        };
        plan.push(PlannedFault { at, fault });
        at += full_for.mul_f64(rng.random_range(0.5..1.5));
    }
    let purges = (1..).map(|number| PURGE_INTERVAL * number);
    plan.extend(purges.take_while(|at| *at < duration).map(|at| PlannedFault {
        at,
        fault: Fault::Admin {
            target: Target::Leader,
            call: AdminCall::Purge,
        },
    }));
    plan.sort_by_key(|planned| planned.at);
    plan
}

/// The store of a host.
#[derive(Clone, Copy, Default)]
pub(crate) struct SeenStore {
    is_discarded: bool,
    /// The highest applied entry so far.
    applied: Option<LogId>,
}

impl Runner<'_> {
    /// Checks the members that have discarded their stores.
    pub(crate) fn check_discards(&mut self) {
        for position in 0..self.hosts.len() {
            let Some(running) = self.hosts[position].running().filter(|_| self.alive[position]) else {
                continue;
            };
            let state = running.store.reader().index().state();
            let before = self.stores.get(&position).copied().unwrap_or_default();
            let now = SeenStore {
                is_discarded: state.is_discarded,
                applied: state.applied.max(before.applied),
            };
            self.stores.insert(position, now);
            let problem = match (before.is_discarded, now.is_discarded) {
                (false, false) => None,
                (false, true) => {
                    self.count_fault("discard");
                    self.say(format!("{} has discarded its store", self.hosts[position].name));
                    self.disturb(position);
                    self.lacking_majority(state.applied)
                }
                (true, true) => misuse(&running),
                (true, false) => (state.installed_at <= before.applied && !self.is_corrupt[position])
                    .then_some("has a store again, without a newer snapshot"),
            };
            if let Some(problem) = problem {
                self.violated(format!("R30: {} {problem}", self.hosts[position].name));
            }
        }
    }

    /// Checks that a majority of the voters has stores that are newer than the discarded one.
    fn lacking_majority(&self, discarded: Option<LogId>) -> Option<&'static str> {
        let views = self
            .hosts
            .iter()
            .filter_map(|host| Some(host.running()?.raft.monitor().metrics()));
        let newest = views.max_by_key(|view| view.applied)?;
        let voters = newest.members.iter().filter(|member| member.voter);
        let holders = self.stores.iter().filter(|(position, store)| {
            let is_voter = voters
                .clone()
                .any(|voter| voter.node.name == self.hosts[**position].name);
            is_voter && !store.is_discarded && store.applied > discarded
        });
        (2 * holders.count() <= voters.count()).then_some("has discarded a store that the majority needs")
    }

    /// Injects a fault before the snapshot arrives. The planned ones would seldom hit this short time.
    fn disturb(&mut self, position: usize) {
        if self.is_healed || self.schedule != Schedule::FullDisks {
            return;
        }
        let duration = millis(&mut self.rng, 50..3_000);
        let crash = |target| Fault::Crash {
            target,
            kind: CrashKind::PowerCut,
            downtime: duration,
        };
        let fault = match self.rng.random_range(0..5) {
            0 => crash(Target::Member(position)),
            1 => crash(Target::Leader),
            2 => Fault::PowerCutAll { downtime: duration },
            // Its election timer expires.
            3 => Fault::Partition {
                targets: vec![position],
                one_way: false,
                duration,
            },
            _ => return,
        };
        self.say(format!("{fault:?}"));
        self.inject(&fault);
    }
}

/// Returns what a member without a store does although it must not.
fn misuse(running: &Running) -> Option<&'static str> {
    let index = running.store.reader().index();
    let state = index.state();
    if !state.is_discarded {
        None
    } else if index.get(b"key").is_ok() {
        Some("reads from a discarded store")
    } else if running.raft.monitor().metrics().role == ServerState::Leader {
        Some("leads without a store")
    } else if running.store.log().last_log_id() < state.applied {
        Some("has forgotten its last entry")
    } else {
        None
    }
}
