//! Benchmarks of the gc crate: planning a job, and copying its live records in key order.
//!
//! A job of a node also reads and updates the index; `make paper` measures whole nodes.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use criterion::{BatchSize, Criterion, SamplingMode};
use nezha_gc::SegmentWriter;
use nezha_gc::plan::{KeyRange, LEVEL_BOTTOM, LEVEL_LOG, LEVEL_RUNS, Limits, SegmentStat, Usage, plan};
use nezha_vlog::{Command, Log, Options, Payload, SegmentId, ValueRef};

use crate::group::{of_bytes, of_elements};
use crate::scratch::{Rows, Scratch, drain, entries, open, os, size_name, submit};

/// Bytes of values that one merge copies.
const MERGED_BYTES: usize = 32 << 20;
/// Number of files for the planner.
const SEGMENTS: u64 = 1000;

/// Location and log index of the record of each live key, as a job reads them from the index.
type LiveRefs = BTreeMap<Bytes, (ValueRef, u64)>;

/// Runs all benchmarks of gc.
pub fn benchmarks(criterion: &mut Criterion, scratch: &Scratch) {
    for size in [1 << 10, 16 << 10] {
        merge(criterion, scratch, size);
    }
    choose(criterion);
}

/// Copies the records of a log in random order to one sorted segment, and syncs it.
fn merge(criterion: &mut Criterion, scratch: &Scratch, size: usize) {
    let dir = scratch.dir();
    // Without a cache, since a job reads old records.
    let (log, mut writer) = open(os(), dir.path(), Options::default().with_cache_bytes(0));
    let count = (MERGED_BYTES / size) as u64;
    submit(&log, entries(&mut Rows::new(), 1, count, size));
    drain(&mut writer);
    let live = live_refs(&log, count);
    let mut group = of_bytes(criterion, "gc/merge", MERGED_BYTES as u64);
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    let name = format!("{} MiB of {}", MERGED_BYTES >> 20, size_name(size));
    group.bench_function(name, |bencher| {
        bencher.iter_batched(
            || scratch.dir(),
            |out| {
                copy(&log, &live, out.path());
                out
            },
            BatchSize::PerIteration,
        );
    });
}

fn live_refs(log: &Log, count: u64) -> LiveRefs {
    let heads = log
        .entries_without_values(1..count + 1, 0)
        .expect("they are durable");
    let refs = heads.into_iter().filter_map(|head| match head.payload {
        Payload::Command(Command::WithoutValues { records, .. }) => records
            .into_iter()
            .next()
            .map(|op| (op.key, (op.value_ref, head.log_id.index))),
        _ => None,
    });
    refs.collect()
}

fn copy(log: &Log, live: &LiveRefs, out: &Path) {
    let id = SegmentId::value_segment(1);
    let mut segment = SegmentWriter::create(os(), out, LEVEL_RUNS, id).expect("the directory is empty");
    for (key, (place, log_index)) in live {
        let record = log.read_record(*place, key, *log_index).expect("it was written");
        segment.append(&record).expect("keys ascend");
    }
    segment.finish().expect("the disk takes the segment");
}

/// Plans a job for a store of many files, with more garbage in the log than allowed.
fn choose(criterion: &mut Criterion) {
    let stats: Vec<SegmentStat> = (0..SEGMENTS).map(segment).collect();
    let usage = Usage {
        file_bytes: stats.iter().map(|stat| stat.bytes).sum(),
        live_bytes: stats.iter().map(|stat| stat.live_bytes).sum(),
    };
    let limits = Limits::default();
    assert!(
        plan(&stats, usage, &limits).is_some(),
        "the planner finds a job, so that choosing it is what is measured"
    );
    let mut group = of_elements(criterion, "gc/plan", SEGMENTS);
    group.bench_function(format!("{SEGMENTS} segments"), |bencher| {
        bencher.iter(|| plan(&stats, usage, &limits));
    });
}

/// One third of the files in the log, one in overlapping runs, one in the bottom run.
fn segment(number: u64) -> SegmentStat {
    const BYTES: u64 = 64 << 20;
    let key = |number: u64| Bytes::copy_from_slice(format!("{number:016x}").as_bytes());
    let (level, keys) = match number % 3 {
        0 => (LEVEL_LOG, None),
        1 => (LEVEL_RUNS, Some((number.saturating_sub(30), number + 30))),
        _ => (LEVEL_BOTTOM, Some((number, number))),
    };
    SegmentStat {
        id: match level {
            LEVEL_LOG => SegmentId::new(number + 1),
            _ => SegmentId::value_segment(number),
        },
        level,
        bytes: BYTES,
        // Up to a third of a file is garbage.
        live_bytes: BYTES - BYTES / 3 * (number % 10) / 10,
        overhead_bytes: 0,
        mean_record_bytes: 0,
        history_value_bytes: 0,
        keys: keys.map(|(first, last)| KeyRange {
            first: key(first),
            last: key(last),
        }),
        eligible: true,
    }
}
