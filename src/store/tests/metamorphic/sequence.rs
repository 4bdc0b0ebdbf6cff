//! A seeded sequence of writes, and the state of the model after each.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::log::request::Request;
use nezha_api::log::{Operation, Put, SetHistoryLimit, Txn, operation};
use nezha_vlog::{Codec, Command, Entry, LogId, Payload};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Events;
use crate::command::{self, WriteResult};
use crate::tests::model::{Model, ModelRow};

const KEYS: u32 = 40;

/// Inline limits of the replicas. The sequence has values close to each of them.
pub(super) const INLINE_MAX: [u32; 4] = [0, 16, 128, 400];

/// A write of a client.
enum Write {
    /// Key, value (`None`: a delete) and required `mod_revision`.
    OneKey(Bytes, Option<Bytes>, Option<u64>),
    /// A transaction with these puts.
    Puts(Vec<(Bytes, Bytes)>),
    /// A request that changes only the history.
    History(Request),
}

impl Write {
    /// Applies the write, and returns the result if it is a put or a delete of one key.
    fn apply(self, state: &mut Model, events: &mut Events) -> Option<WriteResult> {
        match self {
            Write::History(_) => None,
            Write::Puts(puts) => {
                events.count("transaction");
                state.put_all(puts);
                None
            }
            Write::OneKey(key, value, required) => {
                let overwrites = value.is_some() && state.rows.contains_key(&key);
                let result = state.write(key, value, required);
                events.add("precondition failed", u64::from(!result.succeeded));
                events.add("delete", u64::from(result.deleted));
                events.add("overwrite", u64::from(result.succeeded && overwrites));
                Some(result)
            }
        }
    }
}

/// Returns the highest node id of a test membership: its first byte.
pub(super) fn max_node_id(membership: &Bytes) -> u64 {
    membership.first().copied().map_or(0, u64::from)
}

/// Committed log entries, from log index 1.
pub(super) struct Sequence {
    pub seed: u64,
    entries: Vec<Entry>,
    /// State after each log index, from 0.
    states: Vec<Model>,
    results: Vec<Option<WriteResult>>,
}

impl Sequence {
    pub fn new(seed: u64, len: u64, events: &mut Events) -> Sequence {
        let mut sequence = Sequence {
            seed,
            entries: Vec::new(),
            states: vec![Model::new()],
            results: Vec::new(),
        };
        let mut rng = StdRng::seed_from_u64(seed);
        let mut term = 1;
        for index in 1..=len {
            if rng.random_range(0..25) == 0 {
                // Nothing was committed in the skipped term: the entries of its leader are truncated.
                term += 2;
            }
            let log_id = log_id_at(term, index);
            let write = random_write(&mut rng, sequence.state(index - 1));
            let payload = match rng.random_range(0..25) {
                0 => Payload::Blank,
                1 => Payload::Membership(Bytes::from(vec![rng.random_range(1..9); 3])),
                2..10 => Payload::Command(encode(&write).compress(Codec::Lz4).seal(index)),
                10..18 => Payload::Command(encode(&write).compress(Codec::Zstd).seal(index)),
                _ => Payload::Command(encode(&write).seal(index)),
            };
            sequence.push(Entry { log_id, payload }, write, events);
        }
        sequence
    }

    fn push(&mut self, entry: Entry, write: Write, events: &mut Events) {
        let mut state = self.state(entry.log_id.index - 1).clone();
        state.applied = Some(entry.log_id);
        let mut result = None;
        match &entry.payload {
            Payload::Blank => {}
            Payload::Membership(bytes) => {
                state.max_node_id = state.max_node_id.max(max_node_id(bytes));
                state.membership_log_id = Some(entry.log_id);
                state.membership = bytes.clone();
            }
            Payload::Command(_) => result = write.apply(&mut state, events),
        }
        self.entries.push(entry);
        self.states.push(state);
        self.results.push(result);
    }

    pub fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn entry(&self, index: u64) -> &Entry {
        &self.entries[index as usize - 1]
    }

    pub fn log_id(&self, index: u64) -> LogId {
        self.entry(index).log_id
    }

    pub fn state(&self, index: u64) -> &Model {
        &self.states[index as usize]
    }

    /// Returns all keys at a revision.
    pub fn rows_at(&self, revision: u64) -> &BTreeMap<Bytes, ModelRow> {
        &self.states[self.states.partition_point(|state| state.revision < revision)].rows
    }

    /// Returns the result of an entry that is a put or a delete of one key.
    pub fn result(&self, index: u64) -> Option<WriteResult> {
        self.results[index as usize - 1]
    }

    /// Returns uncommitted entries after `index`, of a leader that lost its term; empty if no term was
    /// skipped there.
    pub fn uncommitted(&self, index: u64, rng: &mut StdRng) -> Vec<Entry> {
        let before = if index == 0 { 1 } else { self.log_id(index).term };
        if index == self.len() || self.log_id(index + 1).term == before {
            return Vec::new();
        }
        // Not beyond the end of the sequence: otherwise their segment could never be purged.
        let last = self.len().min(index + rng.random_range(1..6));
        (index + 1..=last)
            .map(|at| Entry {
                log_id: log_id_at(before + 1, at),
                payload: Payload::Command(encode(&random_write(rng, self.state(index))).seal(at)),
            })
            .collect()
    }
}

fn log_id_at(term: u64, index: u64) -> LogId {
    LogId {
        term,
        node: 1 + term % 3,
        index,
    }
}

fn encode(write: &Write) -> Command {
    let values = match write {
        Write::OneKey(key, Some(value), required) => {
            return command::put(
                command::Author::default(),
                key.clone(),
                value.clone(),
                0,
                *required,
            );
        }
        Write::OneKey(key, None, required) => {
            return command::delete(command::Author::default(), key, *required);
        }
        Write::History(request) => return command::request(request.clone()),
        Write::Puts(values) => values,
    };
    let put = |position| Operation {
        operation: Some(operation::Operation::Put(Put {
            position,
            ..Put::default()
        })),
    };
    let txn = Txn {
        success: (0..values.len() as u32).map(put).collect(),
        ..Txn::default()
    };
    command::txn(command::Author::default(), txn, values)
}

fn key(rng: &mut StdRng) -> Bytes {
    let hot = rng.random_range(0..2) == 0;
    let number = rng.random_range(0..if hot { 4 } else { KEYS });
    Bytes::from(format!("key-{number:02}"))
}

fn value(rng: &mut StdRng) -> Bytes {
    let around = INLINE_MAX[rng.random_range(0..INLINE_MAX.len())] as usize;
    let len = match rng.random_range(0..20) {
        0..8 => (around + rng.random_range(0..3)).saturating_sub(1),
        8..15 => rng.random_range(0..600),
        15..19 => rng.random_range(1000..3000),
        _ => rng.random_range(5_000..20_000),
    };
    let mut value = vec![0; len];
    // The remaining zeros make half of the values compressible.
    let random_len = [len, len, len / 2, len / 100][rng.random_range(0..4)];
    rng.fill(&mut value[..random_len]);
    value.into()
}

/// Returns a random write for `state`: often with hot keys, and with values of all sizes.
fn random_write(rng: &mut StdRng, state: &Model) -> Write {
    match rng.random_range(0..if state.revision < 8 { 6 } else { 100 }) {
        0 | 1 => {
            let bytes_max = [0, 15 << 10, 60 << 10, 200 << 10, 1 << 30][rng.random_range(0..5)];
            return Write::History(Request::SetHistoryLimit(SetHistoryLimit {
                bytes_max,
                clock_ms: 0,
                ..SetHistoryLimit::default()
            }));
        }
        2 | 3 => {
            return Write::History(Request::Compact(
                state.revision as i64 - [0, 1, 10, 40][rng.random_range(0..4)],
            ));
        }
        4 => return Write::History(Request::ClockMs(rng.random_range(0..1000))),
        _ => {}
    }
    if rng.random_range(0..5) == 0 {
        let values: BTreeMap<Bytes, Bytes> = (0..4).map(|_| (key(rng), value(rng))).collect();
        return Write::Puts(values.into_iter().collect());
    }
    let key = key(rng);
    let current = state.rows.get(&key).map_or(0, |row| row.mod_revision);
    let precondition = match rng.random_range(0..8) {
        0 => Some(0),
        1 => Some(current.max(1)),
        2 => Some(rng.random_range(1..state.revision + 1)),
        _ => None,
    };
    let is_put = rng.random_range(0..6) > 0;
    Write::OneKey(key, is_put.then(|| value(rng)), precondition)
}
