//! Goal: for any statistics, the plan keeps its guarantees and does not depend on the order of the segments.
//! Method: random segments and limits, most of them unrealistic, and `check_job`.

use bytes::Bytes;
use nezha_seeds::{PrintSeedOnPanic, seeds};
use nezha_vlog::SegmentId;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::sim::check_job;
use crate::plan::{KeyRange, LEVEL_BOTTOM, LEVEL_LOG, Limits, SegmentStat, Usage, plan};

const SEGMENT: u64 = 1000;

#[test]
fn any_statistics_give_a_valid_job() {
    for seed in seeds(3000) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut stats: Vec<SegmentStat> = (0..rng.random_range(0..40))
            .map(|number| random_stat(&mut rng, number))
            .collect();
        let limits = Limits {
            space_amplification_max_per_mille: rng.random_range(0..3000),
            space_floor_bytes: rng.random_range(0..100_000),
            requested_merge_bytes_max: *[5000, u64::MAX].get(rng.random_range(0..2usize)).unwrap(),
            sorts: rng.random_bool(0.8),
            is_beyond_memory: rng.random(),
            is_requested: rng.random_bool(0.3),
            job_bytes_max: *[0, 5000, u64::MAX].get(rng.random_range(0..3usize)).unwrap(),
            segment_bytes: *[0, SEGMENT, u64::MAX].get(rng.random_range(0..3usize)).unwrap(),
            history_headroom_bytes: 0,
            available_bytes: u64::MAX,
        };
        let usage = Usage {
            file_bytes: stats.iter().map(|stat| stat.bytes).sum::<u64>() + rng.random_range(0..50_000),
            live_bytes: stats.iter().map(|stat| stat.live_bytes).sum(),
        };
        let job = plan(&stats, usage, &limits);
        if let Some(job) = &job {
            check_job(
                job,
                &stats,
                usage,
                &Limits {
                    job_bytes_max: u64::MAX,
                    segment_bytes: u64::MAX,
                    ..limits.clone()
                },
            );
        }
        stats.shuffle(&mut rng);
        assert_eq!(plan(&stats, usage, &limits), job, "seed {seed}");
    }
}

fn random_stat(rng: &mut StdRng, number: u64) -> SegmentStat {
    let level = rng.random_range(LEVEL_LOG..=LEVEL_BOTTOM);
    let one = rng.random_range(0..1000u32);
    let other = rng.random_range(0..30);
    let key = |key: u32| Bytes::from(format!("{key:04}"));
    let bytes = rng.random_range(0..3 * SEGMENT);
    SegmentStat {
        id: if level == LEVEL_LOG {
            SegmentId::new(number)
        } else {
            SegmentId::value_segment(number)
        },
        level,
        bytes,
        live_bytes: if rng.random_bool(0.1) {
            0
        } else {
            rng.random_range(0..=bytes + 10)
        },
        overhead_bytes: rng.random_range(0..200),
        record_bytes: rng.random_range(0..40 << 10),
        credit_bytes: rng.random_range(0..=bytes),
        history_value_bytes: 0,
        keys: (level > LEVEL_LOG).then(|| KeyRange {
            first: key(one),
            last: key(one + other),
        }),
        eligible: rng.random_bool(0.8),
    }
}
