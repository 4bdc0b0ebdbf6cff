//! A seeded sequence of writes, and a simple model of its effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::log::request::Request;
use nezha_api::log::{Operation, Put, SetHistoryLimit, Txn, operation};
use nezha_vlog::{Command, Entry, LogId, Payload, record_len};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Events;
use crate::command;
use crate::command::WriteResult;

const KEYS: u32 = 40;

/// Inline limits of the replicas. The sequence has values close to each of them.
pub(super) const INLINE_MAX: [u32; 4] = [0, 16, 128, 400];

/// A live key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
}

/// State that must be equal on all replicas with the same applied index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct State {
    pub applied: Option<LogId>,
    pub revision: u64,
    pub membership_log_id: Option<LogId>,
    pub membership: Bytes,
    pub max_node_id: u64,
    pub rows: BTreeMap<Bytes, Row>,
}

/// A write of a client.
enum Write {
    /// Key, value (`None`: a delete) and required `mod_revision`.
    OneKey(Bytes, Option<Bytes>, Option<u64>),
    /// A transaction with these puts.
    Puts(Vec<(Bytes, Bytes)>),
    /// A request that changes only the history.
    History(Request),
}

impl State {
    /// Returns the sum of the record lengths of all live keys.
    pub fn live_bytes(&self) -> u64 {
        let lens = self
            .rows
            .iter()
            .map(|(key, row)| record_len(key.len(), row.value.len()));
        lens.sum()
    }

    /// Applies a write, and returns the result if it is a put or a delete of one key.
    fn apply(&mut self, write: Write, events: &mut Events) -> Option<WriteResult> {
        let (key, value, precondition) = match write {
            Write::OneKey(key, value, precondition) => (key, value, precondition),
            Write::History(_) => return None,
            Write::Puts(puts) => {
                events.count("transaction");
                self.revision += 1;
                puts.into_iter().for_each(|(key, value)| self.put(key, value));
                return None;
            }
        };
        let current = self.rows.get(&key).map_or(0, |row| row.mod_revision);
        let succeeded = precondition.is_none_or(|required| required == current);
        let deleted = succeeded && value.is_none() && self.rows.remove(&key).is_some();
        if !succeeded {
            events.count("precondition failed");
        } else if deleted {
            events.count("delete");
            self.revision += 1;
        } else if let Some(value) = value {
            if current != 0 {
                events.count("overwrite");
            }
            self.revision += 1;
            self.put(key.clone(), value);
        }
        Some(WriteResult {
            succeeded,
            deleted,
            mod_revision: self.rows.get(&key).map_or(0, |row| row.mod_revision),
            revision: self.revision,
        })
    }

    fn put(&mut self, key: Bytes, value: Bytes) {
        let found = self.rows.get(&key);
        let row = Row {
            value,
            create_revision: found.map_or(self.revision, |row| row.create_revision),
            mod_revision: self.revision,
            version: found.map_or(0, |row| row.version) + 1,
        };
        self.rows.insert(key, row);
    }
}

/// Returns the highest node id of a test membership: its first byte.
pub(super) fn max_node_id(membership: &Bytes) -> u64 {
    membership.first().copied().map_or(0, u64::from)
}

/// Committed log entries, from log index 1.
pub(super) struct Model {
    pub seed: u64,
    entries: Vec<Entry>,
    /// State after each log index, from 0.
    states: Vec<State>,
    results: Vec<Option<WriteResult>>,
}

impl Model {
    pub fn new(seed: u64, len: u64, events: &mut Events) -> Model {
        let mut model = Model {
            seed,
            entries: Vec::new(),
            states: vec![State {
                revision: 1,
                ..State::default()
            }],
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
            let write = random_write(&mut rng, model.state(index - 1));
            let payload = match rng.random_range(0..25) {
                0 => Payload::Blank,
                1 => Payload::Membership(Bytes::from(vec![rng.random_range(1..9); 3])),
                _ => Payload::Command(encode(&write).seal(index)),
            };
            model.push(Entry { log_id, payload }, write, events);
        }
        model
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
            Payload::Command(_) => result = state.apply(write, events),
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

    pub fn state(&self, index: u64) -> &State {
        &self.states[index as usize]
    }

    /// Returns all keys at a revision.
    pub fn rows_at(&self, revision: u64) -> &BTreeMap<Bytes, Row> {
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
            return command::put(Default::default(), key.clone(), value.clone(), 0, *required);
        }
        Write::OneKey(key, None, required) => return command::delete(Default::default(), key, *required),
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
    command::txn(Default::default(), txn, values)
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
    rng.fill(&mut value[..]);
    value.into()
}

/// Returns a random write for `state`: often with hot keys, and with values of all sizes.
fn random_write(rng: &mut StdRng, state: &State) -> Write {
    match rng.random_range(0..if state.revision < 8 { 6 } else { 100 }) {
        0 | 1 => {
            let bytes_max = [0, 15 << 10, 60 << 10, 200 << 10, 1 << 30][rng.random_range(0..5)];
            return Write::History(Request::SetHistoryLimit(SetHistoryLimit {
                bytes_max,
                clock_ms: 0,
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
