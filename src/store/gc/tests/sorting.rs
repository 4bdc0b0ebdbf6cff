//! Goal: a job finds all live records without a scan of the index, with any memory.
//! Method: jobs over random segments. A segment can have several records of a key, and records of deleted and
//! overwritten keys.

use super::*;

fn with_memory(gc_memory_bytes: u64, seed: u64) -> Fixture {
    let options = StoreOptions {
        gc_memory_bytes,
        ..options()
    };
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    fill(Fixture::open_with(Arc::new(fs), engine, options).unwrap(), seed)
}

/// Runs `job`, and checks its result.
fn run_checked(node: &Fixture, job: &GcJob) {
    let number = node.store.reader().super_version().number;
    let mut on_step = |_| ControlFlow::Continue(());
    let done = rewrite(&node.store, job, number, &mut on_step).unwrap();
    assert!(
        done.finished && !done.has_scanned_index && done.overtaken == 0,
        "{done:?}"
    );
    assert_eq!(verified_rows(node), node.expected());
    node.store.delete_obsolete_files().unwrap();
}

/// Returns the largest number of value segments that cover one key.
fn overlap(node: &Fixture) -> usize {
    let stats = node.store.segment_stats(u64::MAX).unwrap().segments;
    let ranges = Vec::from_iter(stats.into_iter().filter_map(|stat| stat.keys));
    let covering = |key| {
        ranges
            .iter()
            .filter(|keys| (&keys.first..=&keys.last).contains(&key))
            .count()
    };
    ranges.iter().map(|keys| covering(&keys.first)).max().unwrap_or(0)
}

/// Merges all sealed segments until they form one run. Each pass must at least halve the runs.
fn merge_all(node: &Fixture) {
    run_checked(node, &job(inputs(node), 2));
    while let runs @ 2.. = overlap(node) {
        run_checked(node, &job(inputs(node), 2));
        assert!(overlap(node) <= runs.div_ceil(2));
    }
}

#[test]
fn any_memory_sorts_the_store() {
    for seed in seeds(30) {
        let mut rng = StdRng::seed_from_u64(seed);
        let node = with_memory(1 << rng.random_range(10..20), seed);
        let some = inputs(&node).into_iter().filter(|_| rng.random());
        run_checked(&node, &job(some.collect(), 1));
        merge_all(&node);
    }
}

#[test]
fn a_full_buffer_becomes_a_run() {
    let [small, large] = [2 << 10, 1 << 20].map(|memory_bytes| {
        let node = with_memory(memory_bytes, 1);
        run_checked(&node, &job(inputs(&node), 1));
        overlap(&node)
    });
    assert!(small > 1 && large == 1, "{small}, {large}");
}

/// The planner reserves no space for the garbage of the inputs.
#[test]
fn a_merge_of_many_runs_needs_no_space_for_garbage() {
    let options = StoreOptions {
        gc_memory_bytes: 1 << 20,
        disk_reserve_bytes: Some(0),
        ..options()
    };
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::open_with(Arc::new(fs.clone()), engine, options).unwrap();
    for run in 0..4 {
        node.put(&[b'a', run], &[run; 100]);
        node.put(b"b", &[run; 60_000]);
        node.put(b"c", b"seals the log");
        node.apply();
        node.purge();
        let logs = inputs(&node).into_iter().filter(|id| id.is_log());
        run_checked(&node, &job(logs.collect(), 1));
    }
    node.put(b"b", b"short");
    node.apply();
    fs.fill(50_000);
    merge_all(&node);
}

#[test]
fn an_output_ends_when_its_relocations_fill_their_memory() {
    let outputs = |memory_bytes| {
        let node = with_memory(memory_bytes, 1);
        run_checked(&node, &job(inputs(&node), 2));
        node.store.reader().super_version().values().segments().len()
    };
    assert!(outputs(1 << 10) > outputs(1 << 20));
}
