//! Goal: each rule of the planner decides as documented.
//! Method: a small store for each rule and the exact expected job, which `check_job` verifies as well.

mod background;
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

/// Limits that are never exceeded. Each test lowers one.
fn limits() -> Limits {
    Limits {
        garbage_per_mille: 1000,
        garbage_batch_per_mille: 0,
        l0_debt_per_mille: 0,
        l0_debt_bytes_min: 100 * SEGMENT,
        unsorted_record_bytes_min: 100,
        overlap_max: 100,
        space_amplification_max_per_mille: 2000,
        space_floor_bytes: 200 * SEGMENT,
        job_per_mille: 125,
        sorts_in_large_jobs: false,
        job_bytes_max: 100 * SEGMENT,
        segment_bytes: SEGMENT,
        scanned_per_mille: 0,
        history_headroom_bytes: 0,
        available_bytes: u64::MAX,
        unsorted_history_per_mille: 500,
    }
}

fn log(number: u64, live_bytes: u64) -> SegmentStat {
    SegmentStat {
        id: SegmentId::new(number),
        level: LEVEL_LOG,
        bytes: SEGMENT,
        live_bytes,
        overhead_bytes: 0,
        mean_record_bytes: 0,
        scanned_bytes: 0,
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
        mean_record_bytes: 0,
        scanned_bytes: 0,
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
        bottom(2, "a", "m"),
    ];
    assert_eq!(
        planned(
            &stats,
            &Limits {
                overlap_max: 1,
                ..limits()
            }
        ),
        None
    );
}

#[test]
fn the_oldest_log_segments_are_collected_until_half_the_debt_is_left() {
    let limits = Limits {
        l0_debt_bytes_min: 4 * SEGMENT,
        ..limits()
    };
    let mut stats: Vec<SegmentStat> = (1..=4).map(|number| log(number, 900)).collect();
    assert_eq!(planned(&stats, &limits), None);
    stats.push(log(5, 900));
    stats.push(ineligible(log(6, 900)));
    assert_eq!(
        summarize(planned(&stats, &limits)),
        (GcReason::L0Debt, vec![-1, -2, -3], vec![])
    );
    // Ineligible segments are no debt. Otherwise each new segment would be collected alone.
    stats[0] = ineligible(stats[0].clone());
    assert_eq!(planned(&stats, &limits), None);
    stats.push(log(7, 900));
    assert_eq!(
        summarize(planned(&stats, &limits)),
        (GcReason::L0Debt, vec![-2, -3, -4], vec![])
    );
    let debt = debt(&stats, usage(&stats), &limits);
    assert_eq!((debt.l0_bytes, debt.l0_bytes_max), (5 * SEGMENT, 4 * SEGMENT));
}

#[test]
fn log_segments_with_long_records_stay_unsorted() {
    let limits = Limits {
        l0_debt_bytes_min: SEGMENT,
        ..limits()
    };
    let mut stats: Vec<SegmentStat> = (1..=4).map(|number| log(number, 900)).collect();
    stats.iter_mut().for_each(|stat| stat.mean_record_bytes = 100);
    assert_eq!(planned(&stats, &limits), None);
    let job = planned(&stats, &limits.manual());
    assert_eq!(
        job.map(|job| job.inputs.len()),
        Some(4),
        "a manual run sorts them"
    );
    stats[1].mean_record_bytes = 99;
    stats[2].mean_record_bytes = 99;
    assert_eq!(
        summarize(planned(&stats, &limits)),
        (GcReason::L0Debt, vec![-2, -3], vec![])
    );
    // Regression: with many long records, the limit for short ones was never exceeded.
    stats.extend((5..=20).map(|number| SegmentStat {
        mean_record_bytes: 100,
        history_value_bytes: 0,
        ..log(number, 900)
    }));
    let relative = Limits {
        l0_debt_per_mille: 500,
        ..limits
    };
    assert_eq!(planned(&stats, &relative).map(|job| job.inputs.len()), Some(2));
}

#[test]
fn only_scanned_log_segments_are_sorted() {
    let limits = Limits {
        l0_debt_bytes_min: 0,
        scanned_per_mille: 500,
        ..limits()
    };
    let mut stats = [log(1, 900), log(2, 900), log(3, 900)];
    stats[0].scanned_bytes = 449;
    assert_eq!(planned(&stats, &limits), None);
    assert_eq!(summarize(planned(&stats, &limits.manual())).1, [-1, -2, -3]);
    stats[1].scanned_bytes = 450;
    assert_eq!(summarize(planned(&stats, &limits)).1, [-2]);
    assert_eq!(debt(&stats, usage(&stats), &limits).l0_bytes, SEGMENT);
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
    let limits = Limits {
        garbage_per_mille: 700,
        ..limits()
    };
    let job = planned(&stats, &limits).unwrap();
    assert_eq!((job.copy_bytes, job.freed_bytes), (600, 2400));
    assert_eq!(
        job.key_ranges,
        Some([("a", "b"), ("c", "d"), ("i", "j")].map(range).to_vec())
    );
    assert_eq!(
        summarize(Some(job)),
        (GcReason::Garbage, vec![1, 2, 5], vec!["i".into()])
    );
    // It would free too little.
    let limits = Limits {
        garbage_batch_per_mille: 13,
        ..limits
    };
    assert_eq!(planned(&stats, &limits), None);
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
    // The segments of L2 overlap each other, as after an interrupted full job.
    let mut stats = [
        bottom(1, "a", "b"),
        bottom(2, "c", "f"),
        bottom(3, "d", "h"),
        run(4, "g", "m"),
        bottom(5, "n", "z"),
    ];
    let limits = Limits {
        overlap_max: 1,
        ..limits()
    };
    let job = planned(&stats, &limits).unwrap();
    assert_eq!(job.key_ranges, Some(vec![range(("c", "m"))]));
    assert_eq!(summarize(Some(job)), (GcReason::Overlap, vec![2, 3, 4], vec![]));
    assert_eq!(debt(&stats, usage(&stats), &limits).overlap, 2);
    stats[1].eligible = false;
    assert_eq!(summarize(planned(&stats, &limits)).1, [3, 4]);
}

#[test]
fn small_runs_are_merged_without_the_large_one_below_them() {
    let limits = Limits {
        overlap_max: 3,
        ..limits()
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
        log(1, 700),
        log(2, 700),
        run(3, "a", "z"),
        bottom(4, "a", "k"),
        bottom(5, "l", "z"),
    ];
    stats.push(sorted(LEVEL_RUNS, 6, ("a", "z"), 300));
    let now = Usage {
        file_bytes: 9000,
        live_bytes: 4400,
    };
    let job = plan(&stats, now, &limits).unwrap();
    check_job(&job, &stats, now, &limits);
    assert_eq!(summarize(Some(job)), (GcReason::SpaceBound, vec![6], vec![]));
    stats[5].eligible = false;
    // The next one has more than half of the average garbage. The others have less, so rewriting them would
    // not help.
    let job = plan(&stats, now, &limits).unwrap();
    assert_eq!(summarize(Some(job)), (GcReason::SpaceBound, vec![-1], vec![]));
    let rest = &stats[2..];
    assert_eq!(plan(rest, now, &limits), None);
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
