//! Goal: GC, file sizes, inline limit, crashes and snapshots change nothing that a client can see: rows,
//! order, revisions, versions, counts, past revisions, and results of writes.
//! Method: replicas with different settings apply the same seeded sequence at different speeds. The test
//! regularly compares each replica with a simple model, and its state hash with those of the others. It
//! counts the events, and fails if one never happens. `NEZHA_SEED=n` replays one sequence.

mod past;
mod replica;
mod sequence;

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::model::{Model, ModelRow};
use crate::SuperVersion;
use crate::history::tests::assert_exact_live_bytes;
use crate::index::{IndexEntry, ScanItem, ScanRange};
use replica::{Gc, Profile, Replica};
use sequence::{INLINE_MAX, Sequence};

const SEEDS: u64 = 160;
/// Number of log entries in a sequence.
const ENTRIES: u64 = 240;
/// Number of log entries between two comparisons of all replicas.
const COMPARE_INTERVAL: u64 = 60;

/// Events that must happen in a run of all seeds.
const EVENTS: [&str; 25] = [
    "transaction",
    "crash",
    "crash before the purge of an install",
    "crash within a job",
    "crash within an install",
    "delete",
    "file deleted",
    "index replayed",
    "job at random",
    "job stopped",
    "job: L0 debt",
    "job: garbage",
    "job: no live bytes",
    "job: overlap",
    "overwrite",
    "precondition failed",
    "purged",
    "past read",
    "past read after a snapshot",
    "record overtaken",
    "record relocated",
    "replaced SuperVersion read",
    "snapshot installed",
    "suffix truncated",
    "unsynced entries lost",
];

/// Number of occurrences of each event.
#[derive(Debug, Default)]
struct Events(BTreeMap<&'static str, u64>);

impl Events {
    fn count(&mut self, event: &'static str) {
        self.add(event, 1);
    }

    fn add(&mut self, event: &'static str, times: u64) {
        *self.0.entry(event).or_default() += times;
    }

    fn merge(&mut self, other: &Events) {
        for (event, times) in &other.0 {
            self.add(event, *times);
        }
    }
}

fn profiles(rng: &mut StdRng) -> Vec<Profile> {
    let off = Profile {
        name: "off",
        gc: Gc::Off,
        jobs: 0,
        crashes: 0,
        lags: false,
        log_segment_bytes: 64 << 10,
        log_cache_bytes: 1 << 20,
        value_segment_bytes: 64 << 10,
        inline_value_max: 128,
        gc_memory_bytes: 1 << 20,
    };
    let mut other = |name, gc, crashes, lags| Profile {
        name,
        gc,
        jobs: [5, 20, 60][rng.random_range(0..3)],
        crashes,
        lags,
        log_segment_bytes: rng.random_range(4 << 10..24 << 10),
        log_cache_bytes: [0, 4 << 10, 1 << 20][rng.random_range(0..3)],
        value_segment_bytes: rng.random_range(1 << 10..16 << 10),
        inline_value_max: INLINE_MAX[rng.random_range(0..INLINE_MAX.len())],
        gc_memory_bytes: [2 << 10, 16 << 10, 1 << 20][rng.random_range(0..3)],
    };
    let tiny = Profile {
        jobs: 60,
        log_segment_bytes: 4 << 10,
        value_segment_bytes: 1,
        ..other("tiny segments", Gc::Planned, 0, false)
    };
    vec![
        off,
        tiny,
        other("planned", Gc::Planned, 0, false),
        other("planned, crashing", Gc::Planned, 8, false),
        other("at random, crashing", Gc::Random, 8, false),
        other("planned, from snapshots", Gc::Planned, 8, true),
        other("off, from snapshots", Gc::Off, 8, true),
    ]
}

#[test]
#[ignore = "slow"]
fn replicas_with_different_settings_are_equal() {
    let seeds = match std::env::var("NEZHA_SEED") {
        Ok(seed) => {
            let seed: u64 = seed.parse().unwrap();
            seed..seed + 1
        }
        Err(_) => 0..SEEDS,
    };
    let mut events = Events::default();
    for seed in seeds.clone() {
        println!("seed {seed} (replay: NEZHA_SEED={seed})");
        play(seed, &mut events);
    }
    println!("{events:#?}");
    let missing: Vec<_> = EVENTS
        .iter()
        .filter(|event| events.0.get(*event).is_none_or(|times| *times == 0))
        .collect();
    assert!(
        missing.is_empty() || seeds.end - seeds.start < SEEDS,
        "never happened: {missing:?}"
    );
}

fn play(seed: u64, events: &mut Events) {
    let sequence = Sequence::new(seed, ENTRIES, events);
    let mut rng = StdRng::seed_from_u64(!seed);
    let mut replicas: Vec<Replica> = profiles(&mut rng)
        .into_iter()
        .map(|profile| Replica::new(profile, &sequence, rng.random()))
        .collect();
    for goal in (COMPARE_INTERVAL..=ENTRIES).step_by(COMPARE_INTERVAL as usize) {
        while replicas
            .iter()
            .any(|replica| replica.applied() < goal && !replica.profile.lags)
        {
            let at = rng.random_range(0..replicas.len());
            let replica = &mut replicas[at];
            // A lagging replica seldom advances.
            if !replica.profile.lags || rng.random_range(0..4) == 0 {
                replica.step(goal);
            }
            if rng.random_range(0..20) == 0 {
                check(replica, &sequence);
            }
        }
        for at in 0..replicas.len() {
            let from = rng.random_range(0..replicas.len());
            let behind = replicas[at].applied() < replicas[from].applied();
            if replicas[at].profile.lags && behind {
                let source = replicas[from].store().clone();
                replicas[at].install(&source);
                check(&mut replicas[at], &sequence);
            }
        }
        let mut hashes = BTreeMap::new();
        for replica in &mut replicas {
            replica.catch_up(goal);
            let hash = check(replica, &sequence);
            hashes.entry(hash).or_insert_with(Vec::new).push(replica.name());
        }
        assert_eq!(hashes.len(), 1, "state hashes differ at {goal}: {hashes:?}");
    }
    for replica in &mut replicas {
        replica.gc_everything();
        check(replica, &sequence);
        replica.crash();
        replica.catch_up(ENTRIES);
        check(replica, &sequence);
        events.merge(&replica.events);
    }
}

/// Compares all rows and counts of a replica with the model, and returns its state hash.
fn check(replica: &mut Replica, sequence: &Sequence) -> [u8; 32] {
    let name = replica.name();
    let expected = sequence.state(replica.applied());
    let super_version = replica.store().reader().super_version();
    let state = super_version.index().state();
    let found = Model {
        applied: state.applied,
        revision: state.revision,
        membership_log_id: state.membership_log_id,
        membership: state.membership.clone(),
        max_node_id: state.max_node_id,
        rows: rows(&super_version, &ScanRange::all()).into_iter().collect(),
    };
    assert_eq!(&found, expected, "{name}");
    assert_eq!(
        (state.keys, state.original_bytes()),
        (expected.rows.len() as u64, expected.original_bytes()),
        "{name}"
    );
    assert_exact_live_bytes(&super_version);

    let (start, end) = replica.range();
    for reverse in [false, true] {
        let range = ScanRange {
            start: start.clone(),
            end: end.clone(),
            reverse,
        };
        let mut inside: Vec<_> = expected.rows.clone().into_iter().collect();
        inside.retain(|(key, _)| std::ops::RangeBounds::contains(&(start.clone(), end.clone()), key));
        if reverse {
            inside.reverse();
        }
        assert_eq!(rows(&super_version, &range), inside, "{name}: {range:?}");
    }
    for number in 0..50 {
        let key = Bytes::from(format!("key-{number:02}"));
        let got = super_version
            .get(&key)
            .unwrap()
            .map(|(entry, value)| ModelRow::of(&entry, value));
        assert_eq!(got.as_ref(), expected.rows.get(&key), "{name}: {key:?}");
    }
    past::check_past(
        &replica.store().clone(),
        sequence,
        &mut replica.rng,
        &mut replica.events,
    )
}

/// Returns the rows of a range in scan order. Compares all ways to read a value.
fn rows(super_version: &SuperVersion, range: &ScanRange) -> Vec<(Bytes, ModelRow)> {
    let mut rows = Vec::new();
    visit(super_version, range, &mut |key, entry| {
        let value = super_version.read(&entry, &key).unwrap();
        if let Some(quick) = super_version.try_read(&entry, &key).unwrap() {
            assert_eq!(quick, value);
        }
        if let Some(record) = super_version.read_record(&entry, &key).unwrap() {
            let record = nezha_vlog::decode_record(record).unwrap();
            assert_eq!((record.log_index, &record.key), (entry.log_index, &key));
            assert_eq!(record.value.into_original().unwrap(), value);
        }
        rows.push((key, ModelRow::of(&entry, value)));
    });
    rows
}

fn visit(super_version: &SuperVersion, range: &ScanRange, each: &mut dyn FnMut(Bytes, IndexEntry)) {
    let mut visit = |item| {
        if let ScanItem::Row { key, entry } = item {
            each(key, entry);
        }
        std::ops::ControlFlow::Continue(())
    };
    super_version.index().scan(range, &mut visit).unwrap();
}
