//! Goal: each rule of the planner decides as documented.
//! Method: a small store for each rule and the exact expected job, which `check_job` verifies as well.

mod bound;
mod contract;
mod scans;
mod scenarios;
mod sim;
mod space;

use bytes::Bytes;
use nezha_vlog::SegmentId;

use super::tests::sim::check_job;
use super::{
    GcJob, GcReason, KeyRange, LEVEL_BOTTOM, LEVEL_LOG, LEVEL_RUNS, Limits, SegmentStat, Usage, debt, plan,
};

const SEGMENT: u64 = 1000;

/// Limits with ample space.
fn limits() -> Limits {
    Limits {
        space_floor_bytes: 200 * SEGMENT,
        job_bytes_max: 100 * SEGMENT,
        segment_bytes: SEGMENT,
        ..Limits::default()
    }
}

fn log(number: u64, live_bytes: u64) -> SegmentStat {
    SegmentStat {
        id: SegmentId::new(number),
        level: LEVEL_LOG,
        bytes: SEGMENT,
        live_bytes,
        overhead_bytes: 0,
        record_bytes: 0,
        credit_bytes: 0,
        history_value_bytes: 0,
        keys: None,
        eligible: true,
    }
}

fn sorted(level: u8, number: u64, keys: (&'static str, &'static str), live_bytes: u64) -> SegmentStat {
    SegmentStat {
        id: SegmentId::value_segment(number),
        level,
        bytes: SEGMENT,
        live_bytes,
        overhead_bytes: 0,
        record_bytes: 0,
        credit_bytes: 0,
        history_value_bytes: 0,
        keys: Some(range(keys)),
        eligible: true,
    }
}

fn range((first, last): (&'static str, &'static str)) -> KeyRange {
    KeyRange {
        first: Bytes::from(first),
        last: Bytes::from(last),
    }
}

fn run(number: u64, first: &'static str, last: &'static str) -> SegmentStat {
    sorted(LEVEL_RUNS, number, (first, last), 900)
}

fn bottom(number: u64, first: &'static str, last: &'static str) -> SegmentStat {
    sorted(LEVEL_BOTTOM, number, (first, last), 900)
}

fn with_credit(credit_bytes: u64, stat: SegmentStat) -> SegmentStat {
    SegmentStat { credit_bytes, ..stat }
}

fn ineligible(stat: SegmentStat) -> SegmentStat {
    SegmentStat {
        eligible: false,
        ..stat
    }
}

fn usage(stats: &[SegmentStat]) -> Usage {
    Usage {
        file_bytes: stats.iter().map(|stat| stat.bytes).sum(),
        live_bytes: stats.iter().map(|stat| stat.live_bytes).sum(),
    }
}

fn planned(stats: &[SegmentStat], limits: &Limits) -> Option<GcJob> {
    let job = plan(stats, usage(stats), limits);
    if let Some(job) = &job {
        check_job(job, stats, usage(stats), limits);
    }
    job
}

/// Returns reason, numbers of the inputs (negative for log segments) and split keys.
fn summarize(job: Option<GcJob>) -> (GcReason, Vec<i64>, Vec<String>) {
    let job = job.expect("there is something to do");
    let number = |id: &SegmentId| {
        if id.is_log() {
            -i64::try_from(id.get()).unwrap()
        } else {
            i64::try_from(id.get() & !SegmentId::value_segment(0).get()).unwrap()
        }
    };
    let split_keys = job
        .split_keys
        .iter()
        .map(|key| String::from_utf8(key.to_vec()).unwrap());
    (
        job.reason,
        job.inputs.iter().map(number).collect(),
        split_keys.collect(),
    )
}

#[test]
fn nothing_to_do() {
    assert_eq!(planned(&[], &limits()), None);
    assert_eq!(
        planned(&[log(1, 10), run(1, "a", "z"), bottom(2, "a", "z")], &limits()),
        None
    );
    assert_eq!(planned(&[], &limits().manual()), None);
}

#[test]
fn segments_without_live_bytes_are_deleted_first() {
    let stats = [
        log(1, 0),
        ineligible(log(2, 0)),
        log(3, 900),
        sorted(LEVEL_RUNS, 4, ("a", "z"), 0),
    ];
    let job = planned(&stats, &limits().manual()).unwrap();
    assert_eq!(
        (job.copy_bytes, job.freed_bytes, job.input_bytes),
        (0, 2000, 2000)
    );
    assert_eq!(summarize(Some(job)), (GcReason::Empty, vec![-1, 4], vec![]));
}

#[test]
fn a_pinned_file_without_live_bytes_covers_no_key() {
    // The input of a finished job, which a scan still pins, and the output that replaced it.
    let stats = [
        ineligible(sorted(LEVEL_BOTTOM, 1, ("a", "z"), 0)),
        sorted(LEVEL_BOTTOM, 2, ("a", "m"), SEGMENT),
    ];
    assert_eq!(planned(&stats, &limits().manual()), None);
}

#[test]
fn a_log_segment_is_sorted_once_credit_and_garbage_pay_for_it() {
    let mut stats = [log(1, 1000), log(2, 1000), log(3, 500)];
    stats[0].credit_bytes = 999;
    assert_eq!(planned(&stats, &limits()), None);
    assert_eq!(summarize(planned(&stats, &limits().manual())).1, [-1, -2, -3]);
    stats[1].credit_bytes = 1000;
    // At this price, its garbage is worth one byte.
    stats[2].credit_bytes = 499;
    let job = summarize(planned(&stats, &limits()));
    assert_eq!(job, (GcReason::L0Debt, vec![-2, -3], vec![]));
    let active = ineligible(with_credit(20, log(4, 50)));
    let debt = debt(&stats, Some(&active), usage(&stats), &limits());
    assert_eq!(
        (debt.paid_bytes, debt.unpaid_bytes, debt.credit_bytes),
        (1500, 1050, 1019)
    );
    stats[1].eligible = false;
    assert_eq!(summarize(planned(&stats, &limits())).1, [-3]);
}

#[test]
fn only_small_records_get_credit() {
    for (record_bytes, history_value_bytes, credit_bytes, is_beyond_memory, is_sorted) in [
        (16 << 10, 0, 0, false, false),
        (16 << 10, 0, 0, true, true),
        (16 << 10, 501, 0, true, false),
        (17 << 10, 0, 0, true, false),
        (17 << 10, 0, 1000, true, true),
        (32 << 10, 0, 1000, true, false),
    ] {
        let stats = [SegmentStat {
            record_bytes,
            history_value_bytes,
            credit_bytes,
            ..log(1, 1000)
        }];
        let limits = Limits {
            is_beyond_memory,
            ..limits()
        };
        assert_eq!(planned(&stats, &limits).is_some(), is_sorted, "{stats:?}");
        assert!(planned(&stats, &limits.manual()).is_some());
    }
}

#[test]
fn credit_merges_more_than_eight_runs_of_l1_and_none_of_l2() {
    let runs = |level, count| {
        Vec::from_iter((1..=count).map(|number| with_credit(900, sorted(level, number, ("a", "z"), 900))))
    };
    assert_eq!(planned(&runs(LEVEL_RUNS, 8), &limits()), None);
    let job = planned(&runs(LEVEL_RUNS, 9), &limits()).unwrap();
    assert_eq!((job.inputs.len(), job.output_level), (9, LEVEL_BOTTOM));
    assert_eq!(planned(&runs(LEVEL_BOTTOM, 20), &limits()), None);
}

#[test]
fn the_price_of_garbage_rises_with_the_garbage() {
    for (case, file_bytes, per_mille, available_bytes, garbage_percent) in [
        ("no garbage", 1000, 2000, u64::MAX, 100),
        ("a quarter of the allowance", 1250, 2000, u64::MAX, 80),
        ("gc is needed", 1600, 2000, u64::MAX, 50),
        ("beyond the limit", 5000, 2000, u64::MAX, 50),
        ("a low limit", 1400, 1500, u64::MAX, 17),
        ("a full disk", 1010, 2000, 0, 3),
    ] {
        let limits = Limits {
            space_amplification_max_per_mille: per_mille,
            space_floor_bytes: 0,
            available_bytes,
            ..limits()
        };
        let usage = Usage {
            file_bytes,
            live_bytes: 1000,
        };
        assert_eq!(
            debt(&[], None, usage, &limits).garbage_percent,
            garbage_percent,
            "{case}"
        );
    }
}

#[test]
fn the_outputs_of_a_rewrite_span_no_segment_that_stays() {
    let garbage = |number, first, last| sorted(LEVEL_BOTTOM, number, (first, last), 200);
    let stats = [
        garbage(1, "a", "b"),
        garbage(2, "c", "d"),
        ineligible(garbage(3, "e", "f")),
        bottom(4, "g", "h"),
        garbage(5, "i", "j"),
    ];
    let job = planned(&stats, &limits().garbage_only()).unwrap();
    assert_eq!((job.copy_bytes, job.freed_bytes), (600, 2400));
    assert_eq!(
        job.key_ranges,
        Some([("a", "b"), ("c", "d"), ("i", "j")].map(range).to_vec())
    );
    assert_eq!(
        summarize(Some(job)),
        (GcReason::Garbage, vec![1, 2, 5], vec!["i".into()])
    );
}

#[test]
fn a_job_that_frees_little_waits_while_there_is_space() {
    let stats = Vec::from_iter((1..=7).map(|number| log(number, 10)));
    assert_eq!(planned(&stats[..6], &limits()), None);
    assert_eq!(summarize(planned(&stats, &limits())).0, GcReason::Garbage);
}

#[test]
fn header_block_index_and_trailer_are_not_garbage() {
    let tiny = SegmentStat {
        overhead_bytes: 900,
        ..sorted(LEVEL_BOTTOM, 1, ("a", "b"), 100)
    };
    assert_eq!(planned(&[tiny], &limits().manual()), None);
}

#[test]
fn a_merge_continues_with_overlapping_neighbours() {
    let mut stats = [
        bottom(1, "a", "b"),
        bottom(2, "c", "f"),
        bottom(3, "d", "h"),
        run(4, "g", "m"),
        bottom(5, "n", "z"),
    ];
    let limits = limits().manual();
    let job = planned(&stats, &limits).unwrap();
    assert_eq!(job.key_ranges, Some(vec![range(("c", "m"))]));
    assert_eq!(summarize(Some(job)), (GcReason::Overlap, vec![2, 3, 4], vec![]));
    assert_eq!(debt(&stats, None, usage(&stats), &limits).overlap, 2);
    stats[1].eligible = false;
    assert_eq!(summarize(planned(&stats, &limits)).1, [3, 4]);
}

#[test]
fn small_runs_are_merged_without_the_large_one_below_them() {
    // Merging all of them at once does not fit.
    let limits = Limits {
        available_bytes: 8 * SEGMENT,
        ..limits().manual()
    };
    let mut stats = vec![run(1, "a", "z"), run(2, "a", "z"), run(3, "a", "z")];
    let keys = [("b", "c"), ("d", "e"), ("f", "g")];
    stats.extend(
        (4..)
            .zip(keys)
            .map(|(number, (first, last))| run(number, first, last)),
    );
    assert_eq!(summarize(planned(&stats, &limits)).1, [1, 2, 3]);
}

#[test]
fn near_the_space_limit_the_job_that_frees_most_is_chosen() {
    let limits = Limits {
        space_floor_bytes: 5 * SEGMENT,
        ..limits()
    };
    let mut stats = vec![
        log(1, 500),
        log(2, 501),
        run(3, "a", "z"),
        sorted(LEVEL_RUNS, 4, ("a", "z"), 300),
    ];
    let now = Usage {
        file_bytes: 9000,
        live_bytes: 4400,
    };
    let job = plan(&stats, now, &limits).unwrap();
    check_job(&job, &stats, now, &limits);
    assert_eq!(summarize(Some(job)), (GcReason::Garbage, vec![4], vec![]));
    stats[3].eligible = false;
    let job = plan(&stats, now, &limits).unwrap();
    assert_eq!(summarize(Some(job)), (GcReason::Garbage, vec![-1], vec![]));
    // The others would copy more than they free.
    assert_eq!(plan(&stats[1..], now, &limits), None);
}

#[test]
#[should_panic(expected = "of level 2 with keys None")]
fn a_value_segment_without_keys_panics() {
    planned(
        &[SegmentStat {
            keys: None,
            ..bottom(1, "a", "b")
        }],
        &limits(),
    );
}

/// Regression: each job over dead log segments with a few ascending keys left a tiny file for ever.
#[test]
fn many_small_neighbours_are_merged() {
    let small = |level, number: u64| {
        let key = Bytes::from(format!("k{number:02}"));
        SegmentStat {
            bytes: 10,
            keys: Some(KeyRange {
                first: key.clone(),
                last: key,
            }),
            ..sorted(level, number, ("", ""), 10)
        }
    };
    for level in [LEVEL_RUNS, LEVEL_BOTTOM] {
        let mut stats = Vec::from_iter((1..=15).map(|number| small(level, number)));
        assert_eq!(planned(&stats, &limits()), None);
        stats.push(small(level, 16));
        let merge = (GcReason::SmallFiles, Vec::from_iter(1..=16), vec![]);
        assert_eq!(summarize(planned(&stats, &limits())), merge);

        // The output would overlap the large segment.
        stats.push(bottom(17, "k08a", "k08z"));
        assert_eq!(planned(&stats, &limits()), None);
    }
}
