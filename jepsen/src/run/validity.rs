//! Minimum requirements of a run. A run with too few operations or faults proves nothing.

use std::collections::BTreeMap;

use crate::nemesis::{FaultKind, Schedule};
use crate::report::Requirement;
use nezha_checker::history::{History, Operation, Outcome};

/// Minimum number of successful operations.
const OK_MIN: u64 = 1000;
/// Minimum percentage of successful operations before the first fault.
const CALM_PERCENT_MIN: u64 = 95;
/// Minimum percentage of successful operations in the whole run.
const PERCENT_MIN: u64 = 20;
/// Minimum number of events that the watches have received.
const EVENTS_MIN: u64 = 100;

/// The requirements of a run and how often each was met. `done` counts the injected faults by kind;
/// `calm_until` is the end of the phase without faults.
pub fn requirements(
    history: &History,
    schedule: &Schedule,
    done: &BTreeMap<&'static str, u64>,
    calm_until: u64,
) -> Vec<Requirement> {
    let operations = history.operations.iter();
    let calm = operations
        .clone()
        .filter(|operation| operation.ended.is_some_and(|ended| ended < calm_until));
    let mut required = vec![
        requirement("successful operations", OK_MIN, ok(operations.clone())),
        requirement(
            "percent of operations that succeed before the first fault",
            CALM_PERCENT_MIN,
            percent(calm),
        ),
        requirement(
            "percent of operations that succeed",
            PERCENT_MIN,
            percent(operations),
        ),
        requirement("watch events", EVENTS_MIN, history.watch_events() as u64),
    ];
    for kind in FaultKind::all() {
        if schedule.faults.iter().any(|planned| planned.kind == kind) {
            let happened = done.get(kind.name()).copied().unwrap_or(0);
            required.push(requirement(
                &format!("faults of kind {}", kind.name()),
                1,
                happened,
            ));
        }
    }
    required
}

fn requirement(what: &str, needed: u64, happened: u64) -> Requirement {
    Requirement {
        what: what.to_owned(),
        needed,
        happened,
    }
}

fn ok<'a>(operations: impl Iterator<Item = &'a Operation>) -> u64 {
    operations
        .filter(|operation| matches!(operation.outcome, Outcome::Ok { .. }))
        .count() as u64
}

fn percent<'a>(operations: impl Iterator<Item = &'a Operation> + Clone) -> u64 {
    let all = operations.clone().count() as u64;
    // Without operations, the result is 0 %.
    ok(operations) * 100 / all.max(1)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use nezha_checker::history::{Call, Event, Response, Update, Watch};

    fn read(ended: u64, ok: bool) -> Operation {
        Operation {
            process: 0,
            invoked: ended - 1,
            ended: Some(ended),
            endpoint: String::new(),
            call: Call::Read { key: "k".into() },
            outcome: if ok {
                Outcome::Ok {
                    response: Response::Read {
                        found: None,
                        at: None,
                    },
                }
            } else {
                Outcome::Fail { why: "no".into() }
            },
        }
    }

    fn history(ok: u64, failed: u64) -> History {
        let event = Event {
            key: "k".into(),
            revision: 2,
            put: None,
            previous: None,
        };
        let update = Update {
            received: 1,
            revision: 2,
            events: vec![event; ok as usize / 10],
        };
        let ok = (1..=ok).map(|at| read(at, true));
        History {
            operations: ok
                .chain((1..=failed).map(|at| read(1_000_000 + at, false)))
                .collect(),
            watches: vec![Watch {
                updates: vec![update],
                ..Watch::default()
            }],
            faults: Vec::new(),
        }
    }

    fn met(history: &History, done: &[(&'static str, u64)]) -> Vec<bool> {
        let schedule = Schedule::draw(1, &[FaultKind::Kill], Duration::from_secs(20));
        let required = requirements(history, &schedule, &done.iter().copied().collect(), 500_000);
        required.iter().map(Requirement::met).collect()
    }

    #[test]
    fn a_run_needs_operations_success_events_and_every_planned_kind() {
        assert_eq!(met(&history(1000, 0), &[("kill", 1)]), [true; 5]);
        assert_eq!(
            met(&history(999, 0), &[("kill", 1)]),
            [false, true, true, false, true]
        );
        assert!(!met(&history(1000, 0), &[("pause", 1)])[4]);
        assert_eq!(
            met(&history(1000, 9000), &[("kill", 1)]),
            [true, true, false, true, true]
        );
        assert_eq!(met(&history(0, 0), &[]), [false; 5]);
    }
}
