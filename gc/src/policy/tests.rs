//! Goal: the rules for pins and for the history decide as documented.
//! Method: tables of states. `plan/tests/space.rs` simulates the whole policy over time.

use std::time::{Duration, Instant};

use nezha_vlog::SegmentId;

use super::*;
use crate::plan::{GcReason, LEVEL_LOG, SegmentStat, Usage};

const MIB: u64 = 1 << 20;
/// Size of a large disk in MiB.
const LARGE: u64 = 1 << 20;

/// Returns a log segment of 10 MiB that is half garbage.
fn segment(number: u64) -> SegmentStat {
    SegmentStat {
        id: SegmentId::new(number),
        level: LEVEL_LOG,
        bytes: 10 * MIB,
        live_bytes: 5 * MIB,
        history_value_bytes: 0,
        overhead_bytes: 0,
        record_bytes: 0,
        credit_bytes: 0,
        keys: None,
        eligible: true,
    }
}

/// Returns a member with ten log segments of 10 MiB that are half garbage. Each has one entry.
fn member(available_mib: u64) -> State {
    State {
        now: Instant::now(),
        segments: (1..=10).map(segment).collect(),
        usage: Usage {
            file_bytes: 100 * MIB,
            live_bytes: 50 * MIB,
        },
        obsolete_bytes: 0,
        active: None,
        data_bytes: 0,
        written_bytes: 0,
        index_bytes: 0,
        pinned_index_bytes: 0,
        waiting_gets: 0,
        needs_snapshot: false,
        snapshot_bytes: 0,
        disk: LocalDisk {
            free_bytes: (20 + available_mib) * MIB,
            needed_bytes: 20 * MIB,
            job_floor_bytes: 0,
            value_segment_bytes: u64::MAX,
        },
        history: HistoryUsage::default(),
        log: LogUsage {
            applied: 10,
            segment_ends: (1..=10)
                .map(|number| SegmentEnd {
                    segment: SegmentId::new(number),
                    last_index: number,
                })
                .collect(),
            needed_members: vec![2],
            ..LogUsage::default()
        },
        readers: Vec::new(),
        worker: Worker::default(),
    }
}

fn settings() -> Settings {
    Settings {
        is_automatic: true,
        lagging_log_bytes_max: 42 * MIB,
        ..Settings::default()
    }
}

/// Returns the decisions for the same state at each of `minutes`.
fn decide_at<const N: usize>(state: &State, minutes: [u64; N]) -> [Decisions; N] {
    let mut previous = Decisions::default();
    minutes.map(|minute| {
        let mut state = state.clone();
        state.now += Duration::from_mins(minute);
        previous = decide(&settings(), state, &previous);
        previous.clone()
    })
}

/// Returns the settings and the state of a member that has outgrown its memory, and requests a job.
fn outgrown() -> (Settings, State) {
    let mut state = member(LARGE);
    state.worker.request = Some(JobRequest::Automatic);
    let memory_bytes = 60 * MIB;
    (
        Settings {
            memory_bytes,
            ..settings()
        },
        state,
    )
}

#[test]
fn a_store_beyond_its_memory_is_sorted_unless_something_else_matters_more() {
    let sorts = |change: fn(&mut Settings, &mut State)| {
        let (mut settings, mut state) = outgrown();
        change(&mut settings, &mut state);
        let job = decide(&settings, state, &Decisions::default()).job;
        job.is_some_and(|job| job.reason == GcReason::L0Debt)
    };
    assert!(sorts(|_, _| ()));
    assert!(!sorts(|settings, _| settings.memory_bytes = 70 * MIB));
    assert!(!sorts(|settings, _| settings.memory_bytes = 0));
    assert!(!sorts(|settings, _| settings.is_automatic = false));
    assert!(!sorts(|_, state| state.needs_snapshot = true));
    assert!(!sorts(|_, state| state.disk.free_bytes = state.disk.needed_bytes));
    assert!(!sorts(|_, state| state.readers.push(Reader {
        id: 1,
        age: LONG_PIN,
        receiver: None
    })));
}

/// Regression: a large job continued, and its copies used up the reserve of the disk.
#[test]
fn only_a_large_merge_stops_on_a_short_disk() {
    for (reason, copy_mib, available_mib, expected) in [
        (GcReason::Overlap, 3000, 0, true),
        (GcReason::Overlap, 3000, 100, false),
        (GcReason::Overlap, 2000, 0, false),
        (GcReason::Garbage, 3000, 0, false),
    ] {
        let mut state = member(available_mib);
        state.worker.running = Some(JobReport {
            reason,
            copy_bytes: copy_mib * MIB,
            freed_bytes: 0,
            read_bytes: 0,
            copied_bytes: 0,
            busy: Duration::ZERO,
        });
        let [decisions] = decide_at(&state, [0]);
        assert_eq!(
            decisions.stops_job, expected,
            "{reason}, {copy_mib}, {available_mib}"
        );
    }
}

/// Regression: a sort ran at full speed while gets waited for the same disk.
#[test]
fn jobs_yield_to_gets() {
    for (waiting_gets, pause_ratio) in [(0, 0.0), (1, 3.0)] {
        let (settings, mut state) = outgrown();
        state.waiting_gets = waiting_gets;
        let decisions = decide(&settings, state, &Decisions::default());
        assert!(decisions.job.is_some(), "{waiting_gets} gets");
        assert_eq!(decisions.pause_ratio, pause_ratio, "{waiting_gets} gets");
    }
}

/// Regression: the status blamed a lagging follower for the log that a backup kept.
#[test]
fn a_backup_is_named_before_the_leader_that_it_holds_back() {
    let mut state = member(LARGE);
    for holder in [LogHolder::Leader, LogHolder::Backup] {
        let (index, bytes) = (8, 20 * MIB);
        state.log.pins.push(LogPin { holder, index, bytes });
    }
    let [decisions] = decide_at(&state, [0]);
    assert_eq!(decisions.purge_point.holder, Some(LogHolder::Backup));
}

#[test]
fn the_log_stays_for_its_holders_until_a_limit_or_the_disk_ends_it() {
    use LogHolder::{Backup, Leader, Member, Snapshot};
    // The purge points at once, and after a minute.
    for (case, holder, index, available_mib, expected) in [
        ("a lagging member", Member(3), 2, LARGE, [2, 2]),
        ("beyond the limit", Member(3), 1, LARGE, [10, 10]),
        ("a short disk", Member(3), 2, 0, [2, 10]),
        ("other garbage suffices", Member(3), 6, 0, [6, 6]),
        ("the majority needs it", Member(2), 1, 0, [1, 1]),
        ("a follower", Leader, 2, LARGE, [2, 2]),
        ("a follower with a short disk", Leader, 2, 0, [2, 10]),
        ("a follower that lags", Leader, 12, LARGE, [10, 10]),
        ("a transfer has no limit", Snapshot(Some(3)), 1, LARGE, [1, 1]),
        ("a transfer on a short disk", Snapshot(Some(3)), 1, 0, [1, 10]),
        ("a backup", Backup, 6, LARGE, [6, 6]),
        ("live values count for a backup", Backup, 5, LARGE, [10, 10]),
        ("a backup yields early", Backup, 6, 35, [10, 10]),
    ] {
        let mut state = member(available_mib);
        let bytes = 10u64.saturating_sub(index) * 10 * MIB;
        state.log.pins.push(LogPin { holder, index, bytes });
        let found = decide_at(&state, [0, 1]).map(|decisions| decisions.purge_point.index);
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn the_log_stays_beyond_the_limit_while_a_member_makes_progress() {
    let settings = Settings {
        lagging_log_bytes_max: MIB,
        ..settings()
    };
    for holder in [LogHolder::Member(3), LogHolder::Leader] {
        let start = member(LARGE);
        let mut previous = Decisions::default();
        let steps = [(0, 1), (1, 2), (60, 2), (61, 3), (120, 3), (121, 3)].map(|(seconds, index)| {
            let mut state = start.clone();
            state.now += Duration::from_secs(seconds);
            let bytes = (10 - index) * 10 * MIB;
            state.log.pins.push(LogPin { holder, index, bytes });
            previous = decide(&settings, state, &previous);
            previous.clone()
        });
        let expected = (holder != LogHolder::Leader).then_some(CatchUp {
            member: 3,
            missing_bytes: 70 * MIB,
            gained_bytes: 10 * MIB,
            elapsed: Duration::from_mins(1),
        });
        assert_eq!(steps[3].catch_ups().pop(), expected);
        assert_eq!(steps.map(|step| step.purge_point.index), [10, 2, 2, 3, 3, 10]);
    }
}

/// Regression: the gain was counted from the largest lag ever, so the status promised an end.
#[test]
fn a_member_that_falls_behind_again_has_no_gain() {
    let mut state = member(LARGE);
    let mut decisions = Decisions::default();
    let mut gains = Vec::new();
    for (index, missing_mib) in (1..).zip([1000, 900, 500, 100, 200, 300, 400]) {
        state.now += Duration::from_mins(1);
        state.log.pins = vec![LogPin {
            holder: LogHolder::Member(3),
            index,
            bytes: missing_mib * MIB,
        }];
        decisions = decide(&settings(), state.clone(), &decisions);
        gains.extend(decisions.catch_ups().iter().map(|each| each.gained_bytes / MIB));
    }
    assert_eq!(gains, [400, 400, 0, 0, 0]);
}

#[test]
fn gc_frees_space_for_a_snapshot_until_it_is_exhausted() {
    // Whether GC has a job, and whether it is exhausted.
    for (case, snapshot_mib, live_mib, is_paused, expected) in [
        ("it fits", 1000, 8, false, (false, false)),
        ("garbage", 1001, 8, false, (true, false)),
        ("no garbage", 1001, 10, false, (false, true)),
        ("gc is paused", 1001, 8, true, (false, true)),
    ] {
        let mut state = member(1000);
        for stat in &mut state.segments {
            stat.live_bytes = live_mib * MIB;
        }
        state.usage.live_bytes = 10 * live_mib * MIB;
        state.snapshot_bytes = snapshot_mib * MIB;
        state.worker.is_paused = is_paused;
        state.worker.request = Some(JobRequest::Automatic);
        let [decisions] = decide_at(&state, [0]);
        assert_eq!(
            (decisions.job.is_some(), decisions.is_gc_exhausted),
            expected,
            "{case}"
        );
    }
}

#[test]
fn a_reader_loses_its_pin_only_if_that_helps_a_short_disk() {
    for (case, seconds, receiver, available_mib, has_garbage, is_revoked) in [
        ("a disk with space", 3600, None, 100, true, false),
        ("a short disk", 5, None, 10, true, true),
        ("a young reader", 4, None, 0, true, false),
        ("a disk full of live data", 3600, None, 0, false, false),
        ("a snapshot", 5, Some(3), 0, true, true),
        ("a snapshot that the majority needs", 5, Some(2), 0, true, false),
    ] {
        let mut state = member(available_mib);
        if !has_garbage {
            state
                .segments
                .iter_mut()
                .for_each(|stat| stat.live_bytes = stat.bytes);
        }
        let age = Duration::from_secs(seconds);
        state.readers.push(Reader { id: 7, age, receiver });
        let [decisions] = decide_at(&state, [0]);
        assert_eq!(decisions.revoked_readers == [7], is_revoked, "{case}");
    }
}

#[test]
fn no_reader_ends_for_a_gc_that_does_not_run() {
    let mut state = member(0);
    state.worker.request = Some(JobRequest::Automatic);
    state.readers.push(Reader {
        id: 7,
        age: Duration::from_hours(1),
        receiver: None,
    });
    let manual = Settings {
        is_automatic: false,
        ..settings()
    };
    assert_eq!(decide(&manual, state, &Decisions::default()).revoked_readers, []);
}

#[test]
fn the_active_segment_is_sealed_for_scans_only_if_they_pay_for_the_job_and_it_can_run() {
    let seals = |credit_mib: u64, index_mib: u64, is_pinned: bool| {
        let (settings, mut state) = outgrown();
        state.index_bytes = index_mib * MIB;
        state.segments[9].eligible = !is_pinned;
        state.active = Some(SegmentStat {
            credit_bytes: credit_mib * MIB,
            eligible: false,
            ..segment(11)
        });
        decide(&settings, state, &Decisions::default()).seals_log
    };
    assert_eq!(seals(9, 40, false), Some(10 * MIB));
    assert_eq!(seals(8, 40, false), None);
    assert_eq!(seals(9, 41, false), None);
    assert_eq!(seals(9, 40, true), None);
}

#[test]
fn only_a_small_disk_seals_the_active_segment() {
    for (available_mib, seals_log) in [(LARGE, false), (10, true)] {
        let mut state = member(available_mib);
        state.segments.clear();
        state.active = Some(SegmentStat {
            bytes: 55 * MIB,
            ..segment(11)
        });
        let [decisions] = decide_at(&state, [0]);
        assert_eq!(decisions.seals_log.is_some(), seals_log);
    }
}

/// Returns a leader with this limit of the history, whose voters have these total and usable sizes, in MiB.
fn leader(limit: u64, voters: usize, disks: &[(u64, u64)]) -> State {
    let disk = |(total, usable): &(u64, u64)| MemberDisk {
        is_voter: true,
        total_bytes: total * MIB,
        usable_bytes: usable * MIB,
    };
    let mut state = member(LARGE);
    state.history.bytes_max = limit * MIB;
    state.history.disks = Some(ClusterDisks {
        majority: voters / 2 + 1,
        members: disks.iter().map(disk).collect(),
    });
    state
}

fn history_limits<const N: usize>(state: &State, minutes: [u64; N]) -> [u64; N] {
    decide_at(state, minutes).map(|decisions| decisions.history_limit.unwrap().bytes_max / MIB)
}

#[test]
fn the_history_yields_at_once_only_for_a_majority() {
    let (empty, full) = ((LARGE, LARGE), (LARGE, 0));
    for (case, limit, voters, disks, expected) in [
        ("the default", 0, 1, &[empty][..], [1024; 3]),
        ("a fifth of the space", 1024, 1, &[(LARGE, 1000)], [200; 3]),
        ("a small change", 200, 1, &[(LARGE, 1200)], [200; 3]),
        ("a minority", 1024, 3, &[empty, full, empty], [1024, 1024, 1]),
        (
            "no rise in a shortage",
            200,
            3,
            &[empty, full, empty],
            [200, 200, 1],
        ),
        ("both followers", 1024, 3, &[empty, full, full], [1; 3]),
        ("the third voter is down", 1024, 3, &[empty, full], [1; 3]),
        (
            "a small disk",
            1024,
            3,
            &[empty, empty, (1000, 500)],
            [200, 200, 100],
        ),
    ] {
        assert_eq!(
            history_limits(&leader(limit, voters, disks), [0, 4, 5]),
            expected,
            "{case}"
        );
    }
    let mut state = leader(1024, 3, &[empty, empty, (1000, 500)]);
    state.history.bytes = 300 * MIB;
    assert_eq!(
        history_limits(&state, [0, 5]),
        [1024, 160],
        "revisions would be dropped"
    );
}

#[test]
fn the_history_keeps_a_large_delete_unless_the_limit_is_fixed_or_the_disk_is_low() {
    let decide_after_delete = |history, usable_mib| {
        let mut state = leader(1024, 1, &[(LARGE, usable_mib)]);
        state.history.bytes = 30_000 * MIB;
        let settings = Settings {
            history,
            ..settings()
        };
        let limit = decide(&settings, state, &Decisions::default())
            .history_limit
            .unwrap();
        (limit.bytes_max / MIB, limit.keeps_shrinkage)
    };
    assert_eq!(decide_after_delete(HistoryLimit::Relative, 4000), (1024, true));
    assert_eq!(decide_after_delete(HistoryLimit::Relative, 976), (400, false));
    assert_eq!(
        decide_after_delete(HistoryLimit::Fixed(1 << 30), LARGE),
        (1024, false)
    );
}

#[test]
fn the_default_limit_of_the_history_falls_an_hour_after_a_delete() {
    let start = leader(1024, 1, &[]);
    let mut previous = Decisions::default();
    let limits = [(0, 40), (1, 36), (59, 36), (60, 0), (118, 0), (119, 0)].map(|(minute, data_gib)| {
        let mut state = start.clone();
        state.now += Duration::from_mins(minute);
        state.data_bytes = data_gib << 30;
        previous = decide(&settings(), state, &previous);
        previous.history_limit.unwrap().bytes_max >> 30
    });
    assert_eq!(limits, [10, 10, 10, 9, 9, 1]);
    let new_leader = leader(9000, 1, &[]);
    assert_eq!(history_limits(&new_leader, [0, 59, 60]), [9000, 9000, 1024]);
}

/// Regression: the first input of a job always fitted, and the job took the last byte of the disk.
#[test]
fn a_job_starts_only_if_its_copies_fit() {
    let decide_with = |floor_mib: u64| {
        let mut state = member(0);
        state.worker.request = Some(JobRequest::Automatic);
        state.disk.job_floor_bytes = floor_mib * MIB;
        // This segment has less garbage than the others, but is the cheapest to copy.
        state.segments[3].bytes = 5 * MIB;
        state.segments[3].live_bytes = 3 * MIB;
        let decisions = decide(&settings(), state, &Decisions::default());
        let copied_mib = decisions.job.as_ref().map(|job| job.copy_bytes / MIB);
        (copied_mib, decisions.missing_job_bytes() / MIB)
    };
    // The disk has 20 MiB free.
    assert_eq!(decide_with(15), (Some(5), 0));
    assert_eq!(decide_with(16), (Some(3), 0));
    assert_eq!(decide_with(18), (None, 3));
    assert_eq!(decide_with(30), (None, 15));
}

/// Regression: a manual run that lacked space ended like a complete one.
#[test]
fn a_request_without_a_job_is_complete_only_if_space_is_not_the_cause() {
    let segments = || (1..=10).map(SegmentId::new);
    let mut run = ManualRun::default();
    run.extend(segments());
    let manual = JobRequest::ManualRun(run);
    let reclaim = JobRequest::Reclaim(segments().collect());
    for (case, request, live_mib, lacks_space) in [
        ("garbage", &manual, 5, true),
        ("garbage", &reclaim, 5, true),
        ("only sorting", &manual, 10, true),
        ("nothing to free", &reclaim, 10, false),
        (
            "no segments",
            &JobRequest::ManualRun(ManualRun::default()),
            5,
            false,
        ),
    ] {
        let mut state = member(0);
        state.worker.request = Some(request.clone());
        state.disk.job_floor_bytes = 30 * MIB;
        state.usage.live_bytes = 10 * live_mib * MIB;
        for segment in &mut state.segments {
            segment.live_bytes = live_mib * MIB;
        }
        let decisions = decide(&settings(), state, &Decisions::default());
        assert!(decisions.job.is_none(), "{case}");
        assert_eq!(decisions.lacks_job_space, lacks_space, "{case}");
    }
}
