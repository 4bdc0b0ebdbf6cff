//! Goal: the checkers need only seconds for the history of a long run.

use std::time::Duration;

use nezha_checker::{Options, Verdict, check};

use crate::simulate::{Shape, simulate};

/// Returns the CPU time of this thread. Unlike the elapsed time, it does not depend on other tests.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("/proc is mounted");
    // Fields 14 and 15 are user and system time, in units of 10 ms. Field 2 is the name, in parentheses.
    let fields = stat
        .rsplit_once(") ")
        .expect("a name")
        .1
        .split(' ')
        .skip(11)
        .take(2);
    Duration::from_millis(
        fields
            .map(|ticks| 10 * ticks.parse::<u64>().expect("a number"))
            .sum(),
    )
}

#[test]
fn hundred_thousand_operations_are_checked_in_seconds() {
    let shape = Shape {
        operations: 100_000,
        keys: 100,
        clients: 32,
        unknown: 0.01,
        scans: 0.01,
        deletes: 0.05,
        adds: 0.01,
        lose: None,
    };
    let seed = crate::seed();
    let made = simulate(&shape, seed);
    let begun = cpu_time();
    let report = check(&made.history, &Options::default());
    let took = cpu_time() - begun;
    println!(
        "seed {seed}: {} operations checked in {took:?} of CPU time",
        made.history.operations.len()
    );
    assert_eq!(report.verdict(), Verdict::Linearizable, "seed {seed}: {report}");
    // Ten times the usual CPU time.
    assert!(took.as_secs() < 20, "seed {seed}: {took:?}");
}
