//! Goal: GC stays fast with 10,000 segments, as a terabyte of data has, and can be stopped while it searches
//! for live records.
//! Method: log segments with one record each. Every part of GC runs over all of them. If one of them were
//! quadratic, the test would take minutes instead of seconds.

use std::ops::ControlFlow;

use nezha_gc::plan::{GcReason, Limits, plan};
use nezha_vlog::Command;
use nezha_vlog::fs::CrashFs;

use crate::gc::{GcStep, RewriteStats, rewrite};
use crate::index::MapEngine;
use crate::tests::fixture::{Fixture, options};
use crate::*;

const SEGMENTS: u64 = 10_000;
const SEGMENT_BYTES: u64 = 4 << 10;

fn open(fs: &CrashFs, engine: &Arc<MapEngine>) -> Fixture {
    let options = StoreOptions {
        value_segment_bytes: 1,
        relocate_keys: 1000,
        log: nezha_vlog::Options::default().with_segment_bytes(SEGMENT_BYTES),
        ..options()
    };
    Fixture::open_with(Arc::new(fs.clone()), engine.clone(), options).unwrap()
}

impl Fixture {
    /// Writes `keys`, one log segment each, then applies and purges them.
    fn fill(&mut self, keys: impl Iterator<Item = u64>) {
        for key in keys {
            let value = [7; SEGMENT_BYTES as usize];
            self.command(Command::put(format!("key-{key:06}").as_bytes(), &value));
        }
        self.apply();
        self.purge();
    }

    /// Plans and runs a job, and deletes its inputs.
    fn run_next_job(&self) -> Option<(GcReason, usize, RewriteStats)> {
        let found = self.store.segment_stats(u64::MAX).unwrap();
        let limits = Limits {
            segment_bytes: SEGMENT_BYTES,
            ..Limits::default().manual()
        };
        let job = plan(&found.segments, found.usage, &limits)?;
        let done = rewrite(&self.store, &job, found.store, &mut |_| ControlFlow::Continue(())).unwrap();
        assert!(done.finished, "{done:?}");
        let deleted = self.store.delete_obsolete_files().unwrap();
        assert_eq!((deleted.pinned, deleted.files), (0, job.inputs.len() as u64));
        Some((job.reason, job.inputs.len(), done))
    }
}

#[test]
#[ignore = "slow"]
fn gc_handles_ten_thousand_segments() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = open(&fs, &engine);
    node.fill(0..SEGMENTS);
    assert!(node.store.log().segments().len() as u64 > SEGMENTS);

    // The first job stops before its first copy.
    let found = node.store.segment_stats(u64::MAX).unwrap();
    let job = plan(&found.segments, found.usage, &Limits::default().manual()).unwrap();
    let mut steps = Vec::new();
    let mut pause = |step| {
        steps.push(step);
        ControlFlow::Break(())
    };
    let done = rewrite(&node.store, &job, found.store, &mut pause).unwrap();
    assert_eq!(done, RewriteStats::default());
    assert!(matches!(steps[..], [GcStep::Copy(_) | GcStep::Search(_)]));

    while node.run_next_job().is_some() {}
    assert_eq!(node.store.log().segments().len(), 1);
    assert!(node.store.reader().super_version().values().segments().len() as u64 >= SEGMENTS);

    // Half of the value segments become empty. One job frees all of them.
    node.fill((0..SEGMENTS).step_by(2));
    let operations = fs.operations();
    let (reason, inputs, _) = node.run_next_job().unwrap();
    assert_eq!((reason, inputs as u64), (GcReason::Empty, SEGMENTS / 2));
    let operations = fs.operations() - operations;
    assert!(
        operations < SEGMENTS * 3 / 4,
        "{operations} operations for {inputs} files"
    );

    drop(node);
    let node = open(&fs, &engine);
    assert_eq!(node.store.reader().index().state().keys, SEGMENTS);
}
