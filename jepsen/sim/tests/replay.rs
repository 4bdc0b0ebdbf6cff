//! Goal: the simulation is deterministic. The same seed repeats a run exactly, and another seed gives another
//! run. The report of a run is correct.
//! Method: each test starts `nezha-sim` in a separate process.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nezha_sim::many::SeedResult;
use nezha_sim::write_cost::WriteCost;

const QUICK: &str = "--conditions=0/0";

/// Runs `nezha-sim` from the directory `NEZHA_BIN_DIR`, which `make ci` sets to that of the release build,
/// else the one that cargo has built for these tests.
fn sim(args: &[&str]) -> Output {
    let built = PathBuf::from(env!("CARGO_BIN_EXE_nezha-sim"));
    let program = std::env::var_os("NEZHA_BIN_DIR").map_or(built, |dir| Path::new(&dir).join("nezha-sim"));
    Command::new(program).args(args).output().unwrap()
}

fn line(args: &[&str]) -> SeedResult {
    let output = sim(&[args, &["--json"]].concat());
    let text = String::from_utf8(output.stdout).unwrap();
    serde_json::from_str(text.lines().last().unwrap()).unwrap()
}

fn assert_passes(args: &[&str]) {
    let output = sim(args);
    let told = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && told.contains(", 0 failed"), "{told}");
}

#[test]
fn short_runs_with_faults_pass() {
    assert_passes(&["--seeds", "1..3", "--seconds", "4", QUICK]);
}

#[test]
#[ignore = "slow"]
fn whole_runs_in_all_conditions_pass() {
    assert_passes(&["--seeds", "101..109"]);
}

#[test]
#[ignore = "slow"]
fn the_same_seed_does_the_same() {
    let mut traces = Vec::new();
    for (seed, conditions) in [("2", "0/0"), ("3", "0/0"), ("4", "0/0"), ("5", "40/0,60,120")] {
        let args = ["--seed", seed, "--seconds", "8", "--conditions", conditions];
        let (first, second) = (line(&args), line(&args));
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_eq!(first.operations, second.operations);
        assert!(first.violations.is_empty(), "{:?}", first.violations);
        assert!(
            first.ok > 100 && first.events > 0 && first.compared_revisions > 0,
            "{first:?}"
        );
        traces.push(first.trace);
    }
    traces.sort();
    traces.dedup();
    assert_eq!(traces.len(), 4, "seeds differ");
}

#[test]
#[ignore = "slow"]
fn faults_can_be_left_out_and_logs_change_nothing() {
    let args = ["--seed", "7", "--seconds", "8", QUICK];
    let whole = line(&args);
    assert!(whole.planned > 1 && !whole.faults.is_empty(), "{whole:?}");
    let all: Vec<String> = (0..whole.planned).map(|number| number.to_string()).collect();
    let none = line(&[&args[..], &["--without", &all.join(",")]].concat());
    // The fault of the check for progress (R25) is not planned, and remains.
    assert!(
        none.faults.values().sum::<u64>() == 1 && none.violations.is_empty(),
        "{none:?}"
    );
    assert_ne!(none.trace, whole.trace);
    let logged = sim(&[&args[..], &["--log", "info", "--timeline"]].concat());
    let told = String::from_utf8(logged.stdout).unwrap();
    assert!(told.contains(&whole.trace), "{told}");
    assert!(
        told.contains("s  [0] "),
        "the timeline numbers the faults: {told}"
    );
    assert!(String::from_utf8_lossy(&logged.stderr).contains("listening"));
}

/// These checks ignore failed calls, and so could pass without any result. Seed 2 has both.
#[test]
#[ignore = "slow"]
fn users_and_backups_are_checked() {
    let faults = Vec::from_iter((0..100).map(|number| number.to_string())).join(",");
    let run = line(&["--seed", "2", "--seconds", "8", QUICK, "--without", &faults]);
    assert!(run.violations.is_empty(), "{run:?}");
    assert!(run.revocations > 0 && run.restores > 0, "{run:?}");
}

#[test]
#[ignore = "slow"]
fn an_ordinary_day_costs_no_lease_and_does_not_stop_compaction() {
    for seed in ["1", "2"] {
        let day = line(&["--seed", seed, "--schedule", "ordinary-day", "--seconds", "20"]);
        assert!(day.violations.is_empty(), "{day:?}");
        assert!(day.renewals >= 10_000 && day.compared_revisions >= 100, "{day:?}");
        for fault in ["wrong-clock", "swap-addresses"] {
            assert!(day.faults.contains_key(fault), "{day:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn many_seeds_are_told_together_and_what_does_not_fail_is_not_shrunk() {
    let many = sim(&["--seeds", "20..23", "--jobs", "2", "--seconds", "3"]);
    let told = String::from_utf8(many.stdout).unwrap();
    assert!(many.status.success(), "{told}");
    assert!(
        told.contains("3 seeds, 0 failed") && told.contains("CPU s per seed"),
        "{told}"
    );
    let shrunk = sim(&["--seed", "20", "--seconds", "3", "--shrink"]);
    assert_eq!(shrunk.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&shrunk.stderr).contains("does not fail"));
    assert_eq!(sim(&["--seeds", "x..y"]).status.code(), Some(2));
}

/// Returns the cost of a write in each case of `--write-cost`.
fn write_costs(seed: u64) -> Vec<WriteCost> {
    let output = sim(&["--write-cost", "--seed", &seed.to_string()]);
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    Vec::from_iter(text.lines().map(|line| serde_json::from_str(line).unwrap()))
}

/// Compares means of several seeds, because any change of the code reorders a run as another seed does.
#[test]
#[ignore = "slow"]
fn a_write_costs_no_more_messages_and_syncs_than_before() {
    // Writers and round trip in ms; the mean messages, syncs and writes per second of the seeds 1 to 20; and
    // the allowed growth. With several writers at 10 ms, single seeds reach 0.4 to 1.5 times the mean.
    let measured = [
        (1, 2, 6.02, 3.0, 279.0, 1.05),
        (16, 2, 0.486, 0.193, 4_475.0, 1.1),
        (128, 2, 0.0634, 0.0247, 35_620.0, 1.1),
        (1, 10, 6.27, 3.07, 86.0, 1.05),
        (16, 10, 0.856, 0.431, 1_368.0, 1.25),
        (128, 10, 0.166, 0.0616, 10_920.0, 1.25),
    ];
    let runs = Vec::from_iter((1..=10).map(write_costs));
    for (case, (writers, round_trip_ms, messages, syncs, rate, growth)) in measured.into_iter().enumerate() {
        let costs = Vec::from_iter(runs.iter().map(|run| &run[case]));
        assert_eq!(
            (costs[0].writers, costs[0].round_trip_ms),
            (writers, round_trip_ms)
        );
        let mean =
            |read: fn(&WriteCost) -> f64| costs.iter().copied().map(read).sum::<f64>() / runs.len() as f64;
        assert!(mean(|cost| cost.messages) < messages * growth, "{costs:#?}");
        assert!(mean(|cost| cost.syncs) < syncs * growth, "{costs:#?}");
        assert!(mean(|cost| cost.writes_per_second) > rate * 0.95, "{costs:#?}");
    }
}

/// Regression (R22): the stop of Raft ended the wait of a stale read, which then returned an older revision.
#[test]
#[ignore = "slow"]
fn a_lagging_member_returns_no_older_revision_while_it_stops() {
    // These faults close ports, and were no part of the failed run.
    let run = line(&["--seed", "153313100", QUICK, "--without=6,13,24"]);
    assert!(run.violations.is_empty(), "{run:?}");
}

/// Regression (R25, R28): late votes and heartbeats were dropped, so that elections did not end.
#[test]
#[ignore = "slow"]
fn a_majority_works_in_the_slowest_conditions() {
    let run = line(&["--seed", "1", "--seconds", "0", "--conditions", "300/500"]);
    assert!(run.violations.is_empty() && run.ok > 100, "{run:?}");
}

/// Regression (R25): the time limit of a write ended while the majority was waiting for a snapshot. Its
/// receiver needs 500 ms for each sync.
#[test]
#[ignore = "slow"]
fn a_majority_may_wait_for_a_snapshot_on_a_slow_disk() {
    let run = line(&["--seed", "1837671817"]);
    assert!(run.violations.is_empty(), "{run:?}");
}

/// Regression (R28): the syncs that start a segment counted as one that hangs, so the leader handed over.
#[test]
#[ignore = "slow"]
fn a_new_segment_on_slow_disks_keeps_the_leader() {
    let run = line(&["--seed", "431930384", "--seconds", "0", "--conditions", "0/500"]);
    assert!(run.violations.is_empty(), "{run:?}");
}

#[test]
#[ignore = "slow"]
fn members_with_full_disks_discard_their_stores_and_return() {
    let mut discards = 0;
    for seed in ["1", "2", "3"] {
        let run = line(&["--seed", seed, "--schedule", "full-disks", QUICK]);
        assert!(run.violations.is_empty(), "{run:?}");
        discards += run.faults.get("discard").unwrap_or(&0);
    }
    assert!(discards > 0, "no run has reached a discard");
}
