//! Model of the expected state: applies the committed entries to an ordered map. It shares no code with the
//! product.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::etcd::compare::{CompareResult, TargetUnion};
use nezha_api::log::operation::Operation;
use nezha_api::log::request::Request;
use nezha_api::log::{Compare, Txn};
use nezha_store::command::{Author, decode_request};
use nezha_store::index::IndexEntry;
use nezha_vlog::{Command, LogId, Payload, Record, StoredValue};

use super::user_model::Users;

/// Value and metadata of a key, as clients see them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyState {
    value: Bytes,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    lease: i64,
}

impl KeyState {
    /// The row that an index entry and its value make.
    pub fn of(entry: &IndexEntry, value: Bytes) -> KeyState {
        KeyState {
            value,
            create_revision: entry.create_revision,
            mod_revision: entry.mod_revision,
            version: entry.version,
            lease: entry.lease,
        }
    }

    /// Short description for messages.
    pub fn describe(&self) -> String {
        format!(
            "{} bytes with CRC {:08x}, created at {}, written at {} as version {}, lease {:x}",
            self.value.len(),
            crc32fast::hash(&self.value),
            self.create_revision,
            self.mod_revision,
            self.version,
            self.lease
        )
    }
}

/// The state after all committed entries seen so far.
#[derive(Default)]
pub struct Model {
    rows: BTreeMap<Bytes, KeyState>,
    /// The deadlines of current keys. They change without a revision, so the versions do not have them.
    deadlines: BTreeMap<Bytes, u64>,
    /// All versions of each key by revision; `None`: deleted.
    versions: BTreeMap<Bytes, BTreeMap<u64, Option<KeyState>>>,
    /// Log index of the grant of each lease.
    leases: BTreeMap<i64, u64>,
    /// Users and roles after each of their changes, by log index.
    users: BTreeMap<u64, Users>,
    /// Number of entries that have changed keys.
    changes: u64,
    /// Ids of the applied entries, from index 1.
    applied: Vec<LogId>,
}

impl Model {
    /// Index of the last applied entry; 0 if there is none.
    pub fn applied(&self) -> u64 {
        self.applied.len() as u64
    }

    /// Id of the committed entry at `index`, if it was applied.
    pub fn committed(&self, index: u64) -> Option<LogId> {
        self.applied.get(index.checked_sub(1)? as usize).copied()
    }

    /// Id of the last committed entry of a leader before `node` in `term`.
    pub fn last_before(&self, term: u64, node: u64) -> Option<LogId> {
        // Leaders of committed entries never descend.
        let count = self
            .applied
            .partition_point(|id| (id.term, id.node) < (term, node));
        self.committed(count as u64)
    }

    /// All keys with their expected rows.
    pub fn rows(&self) -> &BTreeMap<Bytes, KeyState> {
        &self.rows
    }

    /// All keys that ever existed, each with its row at `revision`.
    pub fn rows_at(&self, revision: u64) -> impl Iterator<Item = (&Bytes, Option<&KeyState>)> {
        self.versions.iter().map(move |(key, versions)| {
            (
                key,
                versions
                    .range(..=revision)
                    .next_back()
                    .and_then(|(_, row)| row.as_ref()),
            )
        })
    }

    /// Users and roles after the entry at `index`.
    pub fn users_at(&self, index: u64) -> &Users {
        let last = self.users.range(..=index).next_back();
        last.map_or(Users::NONE, |(_, users)| users)
    }

    /// Applies the next entry.
    pub fn apply(&mut self, id: LogId, payload: &Payload) {
        assert_eq!(id.index, self.applied() + 1, "entries must be applied in order");
        self.applied.push(id);
        let Payload::Command(command) = payload else {
            return;
        };
        if command.request().is_empty() {
            command.records().for_each(|record| self.write(record));
        } else {
            self.request(command, id.index);
        }
    }

    /// Applies a put or a delete of one key.
    fn write(&mut self, record: Record) {
        if record.is_delete && !self.rows.contains_key(&record.key) {
            return;
        }
        self.changes += 1;
        if record.is_delete {
            self.delete(|key, _| *key == record.key);
        } else {
            self.set_deadline(&record.key, 0);
            self.put(record.key, record.value, 0);
        }
    }

    fn request(&mut self, command: &Command, log_index: u64) {
        let decoded = decode_request(&Bytes::copy_from_slice(command.request()), log_index);
        let (header, request) = decoded.expect("a member has applied the request");
        let users = self.users_at(log_index);
        // The requests of other users change nothing: they only delete an absent key.
        if !users.has_all_permissions(Author::from(&header).caller) {
            return;
        }
        match request {
            Request::Txn(txn) => {
                let values: Vec<Record> = command.records().collect();
                let mut steps = Vec::new();
                if self.choose(&txn, &mut steps).is_none() || self.is_refused(&steps, &values) {
                    return;
                }
                self.changes += 1;
                let mut is_changed = false;
                for step in steps {
                    match step {
                        Operation::Put(put) => {
                            let Record { key, value, .. } = values[put.position as usize].clone();
                            let current = self.rows.get(&key).map_or(0, |row| row.lease);
                            assert!(!put.keep_deadline, "simulated clients do not keep deadlines");
                            if !put.ignore_lease {
                                self.set_deadline(&key, put.deadline_ms);
                            }
                            self.put(key, value, if put.ignore_lease { current } else { put.lease });
                            is_changed = true;
                        }
                        Operation::DeleteRange(delete) => {
                            is_changed |=
                                self.delete(|key, _| is_selected(key, &delete.key, &delete.range_end));
                        }
                        Operation::SetDeadline(set) => self.set_deadline(&set.key, set.deadline_ms),
                        Operation::Range(_) | Operation::Txn(_) => {}
                    }
                }
                self.changes -= u64::from(!is_changed);
            }
            Request::LeaseGrant(grant) => {
                self.leases.entry(grant.id).or_insert(log_index);
            }
            Request::LeaseRevoke(revoke) => {
                let grant_index = self.leases.get(&revoke.id).copied();
                if grant_index.is_some_and(|at| [0, at].contains(&revoke.grant_index)) {
                    self.leases.remove(&revoke.id);
                    self.changes += 1;
                    self.changes -= u64::from(!self.delete(|_, row| row.lease == revoke.id));
                }
            }
            Request::ExpireKeys(expire) => {
                let is_due = |key: &Bytes| self.deadlines.get(key).is_some_and(|ms| *ms <= expire.time_ms);
                let due = Vec::from_iter(expire.keys.into_iter().filter(is_due));
                self.changes += 1;
                self.changes -= u64::from(!self.delete(|key, _| due.contains(key)));
            }
            Request::Auth(auth) => {
                let mut users = users.clone();
                users.apply(auth.change.expect("a change is set"));
                self.users.insert(log_index, users);
            }
            Request::LeaseCheckpoint(_) | Request::RaiseFeatureLevel(_) | Request::Backup(_) => {}
            // The model keeps all versions.
            Request::ClockMs(_)
            | Request::SetHistoryLimit(_)
            | Request::Compact(_)
            | Request::TrimHistory(_) => {}
            Request::Alarm(_) => unreachable!("simulated clients do not change alarms"),
            Request::ForceRevision(_) | Request::PostponeDeadlines(_) => {
                unreachable!("a restored store does not run in the simulation")
            }
            Request::Import(_) => unreachable!("simulations have no imports"),
        }
    }

    /// Adds the operations that run to `steps`. Returns `None` if a compared value is outdated.
    fn choose(&self, txn: &Txn, steps: &mut Vec<Operation>) -> Option<()> {
        let mut holds = true;
        for compare in &txn.compare {
            holds = holds && self.holds(compare)?;
        }
        for operation in if holds { &txn.success } else { &txn.failure } {
            match &operation.operation {
                Some(Operation::Txn(nested)) => self.choose(nested, steps)?,
                Some(other) => steps.push(other.clone()),
                None => {}
            }
        }
        Some(())
    }

    /// Whether a comparison holds. For a value, the log has only the result of the leader, which the checkers
    /// verify. It is outdated (`None`) if the key has changed since.
    fn holds(&self, logged: &Compare) -> Option<bool> {
        let compare = logged.compare.as_ref().expect("a comparison is set");
        if let Some(values) = &logged.values {
            assert!(
                compare.range_end.is_empty(),
                "simulated clients compare single values"
            );
            let revision = self.rows.get(&compare.key).map_or(0, |row| row.mod_revision);
            return (revision == values.mod_revision).then_some(values.holds);
        }
        let numbers = |row: Option<&KeyState>| -> (i64, i64) {
            match compare.target_union {
                Some(TargetUnion::Version(wanted)) => {
                    (row.map_or(0, |row| row.version.cast_signed()), wanted)
                }
                Some(TargetUnion::CreateRevision(wanted)) => {
                    (row.map_or(0, |row| row.create_revision.cast_signed()), wanted)
                }
                Some(TargetUnion::ModRevision(wanted)) => {
                    (row.map_or(0, |row| row.mod_revision.cast_signed()), wanted)
                }
                Some(TargetUnion::Lease(wanted)) => (row.map_or(0, |row| row.lease), wanted),
                _ => (0, 0),
            }
        };
        let row_holds = |row: Option<&KeyState>| {
            let (actual, wanted) = numbers(row);
            match compare.result() {
                CompareResult::Equal => actual == wanted,
                CompareResult::NotEqual => actual != wanted,
                CompareResult::Greater => actual > wanted,
                CompareResult::Less => actual < wanted,
            }
        };
        let selected = self.rows.iter();
        let mut selected = selected
            .filter(|(key, _)| is_selected(key, &compare.key, &compare.range_end))
            .peekable();
        if selected.peek().is_none() {
            return Some(row_holds(None));
        }
        Some(selected.all(|(_, row)| row_holds(Some(row))))
    }

    fn is_refused(&self, steps: &[Operation], values: &[Record]) -> bool {
        steps.iter().any(|step| match step {
            Operation::Put(put) => {
                put.lease != 0 && !self.leases.contains_key(&put.lease)
                    || put.ignore_lease && !self.rows.contains_key(&values[put.position as usize].key)
            }
            Operation::Range(range) => ![0, self.changes.cast_signed() + 1].contains(&range.revision),
            _ => false,
        })
    }

    /// Sets the deadline of one key; 0: none. That of an absent key has no effect, because a put replaces it.
    fn set_deadline(&mut self, key: &Bytes, deadline_ms: u64) {
        match deadline_ms {
            0 => self.deadlines.remove(key),
            _ => self.deadlines.insert(key.clone(), deadline_ms),
        };
    }

    /// Writes a key at the current revision.
    fn put(&mut self, key: Bytes, value: StoredValue, lease: i64) {
        let value = value
            .into_original()
            .expect("a committed value can be decompressed");
        // An empty store has revision 1.
        let revision = self.changes + 1;
        let (create_revision, version) = match self.rows.get(&key) {
            Some(row) => (row.create_revision, row.version + 1),
            None => (revision, 1),
        };
        let row = KeyState {
            value,
            create_revision,
            mod_revision: revision,
            version,
            lease,
        };
        self.versions
            .entry(key.clone())
            .or_default()
            .insert(revision, Some(row.clone()));
        self.rows.insert(key, row);
    }

    /// Deletes keys at the current revision. Returns whether there were any.
    fn delete(&mut self, is_selected: impl Fn(&Bytes, &KeyState) -> bool) -> bool {
        let before = self.rows.len();
        for (key, _) in self.rows.extract_if(.., |key, row| is_selected(key, row)) {
            self.versions
                .entry(key)
                .or_default()
                .insert(self.changes + 1, None);
        }
        self.rows.len() < before
    }
}

/// Whether a range of the etcd API selects `key`.
fn is_selected(key: &Bytes, start: &Bytes, end: &Bytes) -> bool {
    match &end[..] {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use nezha_store::command;

    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(term, 1, index)
    }

    #[test]
    fn writes_deletes_and_preconditions() {
        let mut model = Model::default();
        let mut write = |term, command: Command| {
            let index = model.applied() + 1;
            model.apply(id(term, index), &Payload::Command(command.seal(index)));
            model.rows().get(&b"k"[..]).map(KeyState::describe)
        };
        let put = |value: &'static [u8], precondition| {
            command::put(
                command::Author::default(),
                "k".into(),
                value.into(),
                0,
                precondition,
            )
        };
        let delete = |precondition| command::delete(command::Author::default(), &"k".into(), precondition);
        assert_eq!(write(1, put(b"a", Some(1))), None);
        let created = write(1, put(b"b", Some(0))).unwrap();
        assert!(
            created.contains("created at 2, written at 2 as version 1"),
            "{created}"
        );
        assert_eq!(write(1, put(b"c", Some(0))), Some(created));
        let changed = write(3, put(b"cc", Some(2))).unwrap();
        assert!(changed.contains("2 bytes") && changed.contains("created at 2, written at 3 as version 2"));
        assert_eq!(write(3, delete(Some(2))), Some(changed));
        assert_eq!(write(3, delete(None)), None);
        let again = write(3, put(b"d", None)).unwrap();
        assert!(
            again.contains("created at 5, written at 5 as version 1"),
            "{again}"
        );
        model.apply(id(5, 8), &Payload::Blank);
        assert_eq!((model.applied(), model.rows().len()), (8, 1));
        assert_eq!(model.committed(3), Some(id(1, 3)));
        assert_eq!((model.committed(0), model.committed(9)), (None, None));
        let before = [1, 2, 3, 4, 5, 6].map(|term| model.last_before(term, 1));
        let (one, three) = (Some(id(1, 3)), Some(id(3, 7)));
        assert_eq!(before, [None, one, one, three, three, Some(id(5, 8))]);
        assert_eq!(model.last_before(3, 2), three);
    }

    #[test]
    #[should_panic(expected = "in order")]
    fn a_missing_entry_is_not_skipped() {
        Model::default().apply(id(1, 2), &Payload::Blank);
    }
}
