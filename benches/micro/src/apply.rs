//! Apply of overwrites on RocksDB, with the history off and on.
//!
//! One iteration is long, so that a run without `--bench` is enough to count instructions: see
//! `benches/README.md`.

use std::sync::Arc;

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;
use nezha_store::data_dir::DataDir;
use nezha_store::index::{RocksEngine, RocksOptions};
use nezha_store::{ApplyContext, Store, StoreOptions, command};
use nezha_vlog::{Command, Entry, LogId, Payload, RecordRef, SegmentId, ValueRef};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::scratch::{KEY_BYTES, Scratch};

/// Puts of one iteration, and of one batch, as with 128 clients.
const PUTS: u64 = 200_000;
const BATCH_PUTS: usize = 64;
const VALUE_BYTES: u32 = 1 << 10;
const SEGMENT_BYTES: u64 = 128 << 20;

/// Runs the benchmarks.
pub fn benchmarks(criterion: &mut Criterion, scratch: &Scratch) {
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(PUTS)).sample_size(10);
    for keys in [1000, 200_000] {
        for (history, bytes_max) in [("off", 0), ("on", 1 << 30)] {
            group.bench_function(format!("{keys} keys, history {history}"), |bencher| {
                let dir = scratch.dir();
                let data = Arc::new(DataDir::open(dir.path()).expect("the directory is new"));
                let engine = Arc::new(RocksEngine::new(&RocksOptions::default()));
                let (store, _writer, _) =
                    Store::open(data, engine, StoreOptions::default()).expect("the directory is new");
                let limit = command::request(Request::SetHistoryLimit(SetHistoryLimit {
                    bytes_max,
                    clock_ms: 0,
                }));
                let mut load: Vec<Entry> = (0..keys).map(|key| put(key + 1, key)).collect();
                load.push(entry(keys + 1, limit.request().to_vec().into(), Vec::new()));
                store
                    .apply(load, &ApplyContext::default())
                    .expect("the index works");
                store.flush().expect("the index works");
                let (mut rng, mut indexes) = (Xoshiro256PlusPlus::seed_from_u64(1), keys + 2..);
                let mut batch = || {
                    Vec::from_iter(
                        indexes
                            .by_ref()
                            .take(BATCH_PUTS)
                            .map(|index| put(index, rng.random_range(0..keys))),
                    )
                };
                let batches = || (0..PUTS).step_by(BATCH_PUTS).map(|_| batch()).collect();
                bencher.iter_batched(
                    batches,
                    |batches| apply_measured(&store, batches),
                    BatchSize::PerIteration,
                );
            });
        }
    }
}

/// Not inlined, so that callgrind can count only this function.
#[inline(never)]
fn apply_measured(store: &Store, batches: Vec<Vec<Entry>>) {
    for batch in batches {
        store
            .apply(batch, &ApplyContext::default())
            .expect("the index works");
    }
}

/// Returns a put as apply receives it. Apply reads no values, so the benchmark needs no log.
fn put(index: u64, key: u64) -> Entry {
    let offset = index * u64::from(VALUE_BYTES);
    let record = RecordRef {
        key: format!("{key:0KEY_BYTES$}").into(),
        is_delete: false,
        value_ref: ValueRef {
            segment: SegmentId::new(1 + offset / SEGMENT_BYTES),
            offset: offset % SEGMENT_BYTES,
            value_len: VALUE_BYTES,
        },
        inline: None,
    };
    entry(index, Bytes::new(), vec![record])
}

fn entry(index: u64, request: Bytes, records: Vec<RecordRef>) -> Entry {
    Entry {
        log_id: LogId::new(1, 1, index),
        payload: Payload::Command(Command::WithoutValues { request, records }),
    }
}
