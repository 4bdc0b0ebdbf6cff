//! Invariants of the nodes, checked while the cluster runs.
//!
//! Each check compares the new log entries and the newly applied entries with those of all members (R8), one
//! random row with a model of the state, and the counters of log and index with each other. It also reads
//! rows of pinned read states, long after gc has run or the keys were overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use nezha::internals::{RaftStatus, ServerState};
use nezha_store::SuperVersion;
use nezha_store::index::{Index, IndexEntry, ScanItem, ScanRange};
use nezha_vlog::fs::CrashFs;
use nezha_vlog::{Log, LogId, Payload, format};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::checks::model::{KeyState, Model};
use crate::checks::past;
use crate::checks::user_model::Users;
use crate::env::host::{CACHE_BYTES, Running};

/// Bytes that the entry cache may hold above its limit because they are not durable yet: writes of the
/// clients, or a few messages to a member that catches up.
const UNSYNCED_BYTES: u64 = 8 << 20;
/// One of so many checks pins a read state, for so many checks.
const PIN_ONE_IN: u32 = 40;
const PIN_CHECKS: std::ops::Range<u64> = 1..400;
/// One of so many checks reads a past revision.
const PAST_ONE_IN: u32 = 25;
/// Rows that are read from a pinned read state.
const PINNED_ROWS: usize = 4;

/// Last observations of one machine.
#[derive(Default)]
struct Seen {
    /// Current term; survives crashes.
    term: u64,
    /// Last checked log index since the start.
    last: u64,
    /// Last compared applied index since the start.
    applied: u64,
    committed: u64,
    pinned: Vec<Pinned>,
}

/// A read state that is pinned, as by a slow reader.
struct Pinned {
    until: u64,
    super_version: Arc<SuperVersion>,
    rows: Vec<(Bytes, IndexEntry, KeyState)>,
}

/// Checks each node against the earlier observations of all nodes.
pub struct Invariants {
    rng: StdRng,
    checks: u64,
    seen: BTreeMap<String, Seen>,
    /// All entries that were seen in any log.
    entries: BTreeMap<LogId, Payload>,
    /// Term and id of all leaders seen. A term may have several leaders, with ascending ids.
    leaders: BTreeSet<(u64, u64)>,
    /// Compacted revision and size of the history, by applied index.
    histories: BTreeMap<u64, (u64, u64)>,
    /// The expected state after the committed entries.
    pub model: Model,
}

/// A node to check.
pub struct Subject<'a> {
    /// Name of the member, such as `n1`.
    pub name: &'a str,
    /// Storage and Raft of the node.
    pub running: &'a Running,
    /// The simulated disk, on which the checks look for the files of segments.
    pub disk: &'a CrashFs,
    /// Whether bit rot was injected.
    pub is_corrupt: bool,
}

/// Counters of a node, for the trace.
pub type Counters = [u64; 6];

/// Violations found in one check.
struct Violations<'a> {
    name: &'a str,
    texts: Vec<String>,
}

impl Violations<'_> {
    fn unless(&mut self, holds: bool, text: impl FnOnce() -> String) {
        if !holds {
            self.texts.push(format!("{}: {}", self.name, text()));
        }
    }
}

impl Invariants {
    /// Draws the checked rows from `rng`.
    pub fn new(rng: StdRng) -> Invariants {
        Invariants {
            rng,
            checks: 0,
            seen: BTreeMap::new(),
            entries: BTreeMap::new(),
            leaders: BTreeSet::new(),
            histories: BTreeMap::new(),
            model: Model::default(),
        }
    }

    /// Forgets the observations that a restart invalidates.
    pub fn forget(&mut self, name: &str) {
        let seen = self.seen.entry(name.to_owned()).or_default();
        *seen = Seen {
            term: seen.term,
            ..Seen::default()
        };
    }

    /// Checks one node. Returns its counters and the violations.
    pub fn check(&mut self, subject: &Subject<'_>) -> (Counters, Vec<String>) {
        self.checks += 1;
        let mut violations = Violations {
            name: subject.name,
            texts: Vec::new(),
        };
        // Reads of the checks must not trigger disk faults or count as disk operations.
        let counters = subject.disk.without_faults(|| {
            let metrics = subject.running.raft.monitor().metrics();
            self.elections(subject, &metrics, &mut violations);
            self.appended(subject, &mut violations);
            self.applied(subject, &mut violations);
            // `full_disks.rs` checks a discarded store.
            if !subject.running.store.reader().index().state().is_discarded {
                self.row(subject, &mut violations);
                self.history(subject, &mut violations);
            }
            self.pinned_super_versions(subject, &mut violations);
            files(subject, &mut violations);
            order(subject, &metrics, &mut violations)
        });
        (counters, violations.texts)
    }

    /// R4, R8: a term never decreases, a log has no entry of a leader above its vote, and a new leader has
    /// all committed entries.
    fn elections(&mut self, subject: &Subject<'_>, metrics: &RaftStatus, violations: &mut Violations<'_>) {
        let seen = self.seen.entry(subject.name.to_owned()).or_default();
        // The status has the term of the leader, which a member with a hanging disk has not synced.
        let term = subject.running.raft.monitor().durable_term();
        violations.unless(term >= seen.term, || {
            format!("R4: term decreased from {} to {term}", seen.term)
        });
        seen.term = term;
        let log = subject.running.store.log();
        let voted = log.vote().map_or((0, 0), |vote| (vote.term, vote.node));
        let last = log.last_log_id().map_or((0, 0), |id| (id.term, id.node));
        violations.unless(voted >= last, || {
            format!("R4: the vote is {voted:?}, but the log has an entry of leader {last:?}")
        });
        violations.unless(metrics.committed >= seen.committed, || {
            format!(
                "R8: committed index decreased from {} to {}",
                seen.committed, metrics.committed
            )
        });
        seen.committed = metrics.committed;
        let leads = metrics.role == ServerState::Leader;
        let mut members = metrics.members.iter();
        let own = members.find(|member| leads && member.node.name == subject.name);
        let Some(leader) = own.map(|member| &member.id) else {
            return;
        };
        if self.leaders.insert((metrics.term, *leader)) {
            let wanted = self.model.last_before(metrics.term, *leader);
            violations.unless(has(log, wanted), || {
                format!(
                    "R8: the leader of term {} lacks the committed entry {wanted:?}; its log ends at {:?}",
                    metrics.term,
                    log.last_log_id()
                )
            });
        }
    }

    /// R5, R8: entries with the same id are equal in all logs, and the log has no gap.
    fn appended(&mut self, subject: &Subject<'_>, violations: &mut Violations<'_>) {
        let log = subject.running.store.log();
        let seen = self.seen.entry(subject.name.to_owned()).or_default();
        let last = log.last_log_id().map_or(0, |id| id.index);
        let from = (seen.last.min(last) + 1).max(log.first_index());
        seen.last = last;
        if from > last {
            return;
        }
        let entries = match log.entries(from..last + 1, u64::MAX) {
            Ok(entries) => entries,
            Err(error) => {
                return violations.unless(subject.is_corrupt, || format!("R5: cannot read the log: {error}"));
            }
        };
        violations.unless(entries.len() as u64 == last + 1 - from, || {
            format!(
                "R5: the log has only {} of the entries {from} to {last}",
                entries.len()
            )
        });
        for entry in entries {
            let payload = self
                .entries
                .entry(entry.log_id)
                .or_insert_with(|| entry.payload.clone());
            violations.unless(*payload == entry.payload, || {
                format!(
                    "R8: entry {} differs from the same entry in another log",
                    entry.log_id
                )
            });
        }
    }

    /// R8: all members apply the same entries. The first member that applies an entry adds it to the model.
    fn applied(&mut self, subject: &Subject<'_>, violations: &mut Violations<'_>) {
        let store = &subject.running.store;
        let Some(applied) = store.reader().index().state().applied else {
            return;
        };
        let seen = self.seen.entry(subject.name.to_owned()).or_default();
        violations.unless(applied.index >= seen.applied, || {
            format!("R12: applied index decreased from {} to {applied}", seen.applied)
        });
        let mut ids = store.log().log_ids(seen.applied + 1..applied.index + 1);
        // Between the install of a snapshot and the purge, the log may lack the entry, and may still have
        // entries of a deposed leader. The member has not applied those.
        if ids.last() != Some(&applied) {
            ids = vec![applied];
        }
        for id in ids {
            if id.index == self.model.applied() + 1 {
                // It may have replaced another entry and been applied since the last check.
                let read = || store.log().entries(id.index..id.index + 1, u64::MAX);
                let payload = self.entries.get(&id).cloned().or_else(|| {
                    let entry = read().ok()?.pop().filter(|entry| entry.log_id == id)?;
                    Some(entry.payload)
                });
                if let Some(payload) = payload {
                    self.model.apply(id, &payload);
                }
            }
            let committed = self.model.committed(id.index);
            violations.unless(committed.is_none_or(|committed| committed == id), || {
                format!("R8: applied {id}, but another member applied {committed:?}")
            });
        }
        seen.applied = applied.index;
    }

    /// R1, R9, R13, R26: the users and a random row equal those of the model.
    fn row(&mut self, subject: &Subject<'_>, violations: &mut Violations<'_>) {
        let store = &subject.running.store;
        let super_version = store.reader().super_version();
        let state = super_version.index().state();
        let applied = state.applied.map_or(0, |id| id.index);
        if applied != self.model.applied() {
            return;
        }
        let users = Users::of(store);
        let expected = self.model.users_at(applied);
        violations.unless(users == *expected, || {
            format!("R26: {users:?} instead of {expected:?} at applied index {applied}")
        });
        let rows = self.model.rows();
        violations.unless(state.keys == rows.len() as u64, || {
            format!(
                "R13: {} keys instead of {} at applied index {applied}",
                state.keys,
                rows.len()
            )
        });
        if rows.is_empty() {
            return;
        }
        let nth = self.rng.random_range(0..rows.len());
        let (key, expected) = rows.iter().nth(nth).expect("nth is below the length");
        match super_version.get(key) {
            Ok(found) => {
                let found = found.map(|(entry, value)| KeyState::of(&entry, value));
                violations.unless(found.as_ref() == Some(expected), || {
                    let found = found.as_ref().map(KeyState::describe);
                    let key = key.escape_ascii();
                    format!(
                        "R9: {key} is {found:?} instead of {} at applied index {applied}",
                        expected.describe()
                    )
                });
            }
            Err(error) => violations.unless(subject.is_corrupt, || format!("R1: {error}")),
        }
    }

    /// I14: the history is within its limit, the same on all members, and equal to the past of the model.
    fn history(&mut self, subject: &Subject<'_>, violations: &mut Violations<'_>) {
        let super_version = subject.running.store.reader().super_version();
        let state = super_version.index().state();
        let applied = state.applied.map_or(0, |id| id.index);
        let found = (state.compacted(), state.history.bytes());
        let first = *self.histories.entry(applied).or_insert(found);
        violations.unless(found == first && found.1 <= state.history.limit_bytes(), || {
            format!(
                "I14: {:?} at applied index {applied}; another member had {first:?}",
                state.history
            )
        });
        if applied > self.model.applied() || !self.rng.random_ratio(1, PAST_ONE_IN) {
            return;
        }
        let compared = super_version
            .index()
            .with_view(|view| past::compare(&super_version, view, &self.model, &mut self.rng));
        match compared.map_err(Into::into).flatten() {
            Ok(None) => {}
            Ok(Some(difference)) => violations.unless(false, || format!("I14: {difference}")),
            Err(error) => violations.unless(subject.is_corrupt, || format!("I14: {error}")),
        }
    }

    /// R10: rows of a pinned read state stay readable after gc and after an installed snapshot.
    fn pinned_super_versions(&mut self, subject: &Subject<'_>, violations: &mut Violations<'_>) {
        let seen = self.seen.entry(subject.name.to_owned()).or_default();
        let checks = self.checks;
        for Pinned {
            super_version, rows, ..
        } in seen.pinned.extract_if(.., |pinned| pinned.until <= checks)
        {
            for (key, entry, expected) in rows {
                match super_version.read(&entry, &key) {
                    Ok(value) => violations.unless(KeyState::of(&entry, value) == expected, || {
                        format!(
                            "R10: {} has another value in a pinned read state",
                            key.escape_ascii()
                        )
                    }),
                    Err(error) => violations.unless(subject.is_corrupt, || {
                        format!("R10: read of a pinned read state failed: {error}")
                    }),
                }
            }
        }
        if !self.rng.random_ratio(1, PIN_ONE_IN) || self.model.rows().is_empty() {
            return;
        }
        let super_version = subject.running.store.reader().super_version();
        let mut rows = Vec::new();
        for _ in 0..PINNED_ROWS {
            let nth = self.rng.random_range(0..self.model.rows().len());
            let (key, _) = self
                .model
                .rows()
                .iter()
                .nth(nth)
                .expect("nth is below the length");
            // Corrupt rows are reported by `row`.
            if let Ok(Some((entry, value))) = super_version.get(key) {
                let row = KeyState::of(&entry, value);
                rows.push((key.clone(), entry, row));
            }
        }
        let until = checks + self.rng.random_range(PIN_CHECKS);
        seen.pinned.push(Pinned {
            until,
            super_version,
            rows,
        });
    }

    /// R13: compares all rows of a node with the model at the same applied index. Returns the violations.
    pub fn compare(&self, subject: &Subject<'_>) -> Vec<String> {
        let mut violations = Violations {
            name: subject.name,
            texts: Vec::new(),
        };
        let applied = subject.running.store.reader().index().state().applied;
        violations.unless(applied.map_or(0, |id| id.index) == self.model.applied(), || {
            format!("R13: applied {applied:?}, but the model {}", self.model.applied())
        });
        subject.disk.without_faults(|| {
            let super_version = subject.running.store.reader().super_version();
            let mut keys = 0;
            for (key, expected) in self.model.rows() {
                let found = match super_version.get(key) {
                    Ok(found) => found.map(|(entry, value)| KeyState::of(&entry, value)),
                    Err(error) => {
                        violations.unless(false, || format!("R1: {error}"));
                        continue;
                    }
                };
                keys += u64::from(found.is_some());
                violations.unless(found.as_ref() == Some(expected), || {
                    let found = found.as_ref().map(KeyState::describe);
                    let key = key.escape_ascii();
                    format!("R13: {key} is {found:?} instead of {}", expected.describe())
                });
            }
            let all = count(super_version.index());
            violations.unless(all == keys, || format!("R13: {all} keys instead of {keys}"));
        });
        violations.texts
    }
}

fn count(index: &dyn Index) -> u64 {
    let mut keys = 0;
    let counted = index.scan(&ScanRange::all(), &mut |item| {
        keys += u64::from(matches!(item, ScanItem::Row { .. }));
        std::ops::ControlFlow::Continue(())
    });
    counted.map_or(0, |()| keys)
}

/// Whether a log has an entry, or has purged past it.
fn has(log: &Log, wanted: Option<LogId>) -> bool {
    let Some(wanted) = wanted else { return true };
    if log.purged().is_some_and(|purged| purged.index >= wanted.index) {
        return true;
    }
    log.log_ids(wanted.index..wanted.index + 1) == [wanted]
}

/// I5, R10: every segment with live bytes in the index exists and is long enough.
fn files(subject: &Subject<'_>, violations: &mut Violations<'_>) {
    let store = &subject.running.store;
    let super_version = store.reader().super_version();
    for (segment, live) in super_version.index().live_bytes() {
        if live == 0 {
            continue;
        }
        let path = if segment.is_log() {
            Some(format::segment_path(&store.data().log_dir(), segment))
        } else {
            super_version
                .values()
                .get(segment)
                .map(|segment| segment.path().to_owned())
        };
        let bytes = path.as_ref().and_then(|path| subject.disk.bytes(path));
        violations.unless(bytes.is_some_and(|bytes| bytes >= live), || {
            format!("I5: segment {segment:?} has {live} live bytes, but its file {path:?} has {bytes:?}")
        });
    }
}

/// I3, I4, I8, I12: the order of the counters of log and index, and the limit of the entry cache.
fn order(subject: &Subject<'_>, metrics: &RaftStatus, violations: &mut Violations<'_>) -> Counters {
    // The counters grow while they are read. They are read in ascending order, so that growth never looks
    // like a violation.
    let store = &subject.running.store;
    let log = store.log();
    let index_of = |id: Option<LogId>| id.map_or(0, |id| id.index);
    let purged = index_of(log.purged());
    let flushed = index_of(store.reader().index().flushed());
    let state = store.reader().index().state();
    let applied = index_of(state.applied);
    let durable = index_of(log.durable_log_id());
    let last = index_of(log.last_log_id());
    violations.unless(purged <= flushed.max(applied), || {
        format!("I4: purged to {purged}, flushed to {flushed}")
    });
    violations.unless(flushed <= applied, || {
        format!("I8: flushed to {flushed}, applied to {applied}")
    });
    // For purged entries it is unknown whether they were durable.
    violations.unless(
        applied <= durable.max(purged) || state.installed_at == state.applied,
        || {
            format!(
                "I3: applied to {applied}, installed at {:?}, durable to {durable} of {last}, purged to \
                 {purged}",
                state.installed_at
            )
        },
    );
    violations.unless(durable <= last, || {
        format!("I8: durable to {durable}, but the log ends at {last}")
    });
    let cached = log.cached_bytes();
    violations.unless(cached <= CACHE_BYTES + UNSYNCED_BYTES, || {
        format!("I12: the entry cache has {cached} bytes, limit {CACHE_BYTES}")
    });
    [metrics.term, last, metrics.committed, applied, flushed, purged]
}
