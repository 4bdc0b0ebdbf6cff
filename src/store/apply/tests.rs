//! Goal: transactions and leases have the effects and results of etcd, also in batches, and refused ones
//! change nothing.
//! Method: requests on a real store, with both index engines. Real clients compare all calls with etcd
//! (`tests/e2e/etcd/`).

mod bulk_delete;
mod changes;
mod deadlines;
mod limits;
mod nonblocking;

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::request_op::Request as Op;
use nezha_api::etcd::{
    AlarmRequest, AlarmType, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use nezha_api::log::request::Request as Kind;
use nezha_api::log::{LeaseCheckpoint, LeaseGrant, LeaseRevoke, RaiseFeatureLevel, lease_checkpoint};
use nezha_vlog::{Command, Payload};
use prost::Message;

use super::*;
use crate::index::{Engine, MapEngine, RocksEngine, RocksOptions, ScanItem, ScanRange};
use crate::tests::fixture::Fixture;
use crate::txn::{OperationResult, RANGES_BYTES_MAX, RangeMemory, RangeRead, prepare};

fn put(key: &'static str, value: &'static str) -> Op {
    Op::RequestPut(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

fn put_with(put: PutRequest) -> Op {
    Op::RequestPut(put)
}

fn get(key: &'static str, range_end: &'static str) -> Op {
    Op::RequestRange(RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..RangeRequest::default()
    })
}

fn delete(key: &'static str, range_end: &'static str) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: true,
    })
}

fn list(operations: Vec<Op>) -> Vec<RequestOp> {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    operations.into_iter().map(operation).collect()
}

fn txn(compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>) -> TxnRequest {
    TxnRequest {
        compare,
        success: list(success),
        failure: list(failure),
    }
}

fn compare(key: &'static str, result: CompareResult, target: CompareTarget, union: TargetUnion) -> Compare {
    Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        range_end: Bytes::new(),
    }
}

fn version_is(key: &'static str, version: i64) -> Compare {
    let union = TargetUnion::Version(version);
    compare(key, CompareResult::Equal, CompareTarget::Version, union)
}

/// A store to which requests are applied immediately.
struct Machine {
    node: Fixture,
    /// The lists of changes so far.
    changes: RefCell<Vec<Vec<Change>>>,
    _dir: tempfile::TempDir,
}

impl Machine {
    /// Calls `test` with a store of each engine.
    fn each(test: impl Fn(Machine)) {
        let engines: [Arc<dyn Engine>; 2] = [
            Arc::new(MapEngine::default()),
            Arc::new(RocksEngine::new(&RocksOptions::default())),
        ];
        for engine in engines {
            let dir = tempfile::tempdir().unwrap();
            let node = Fixture::in_dir(dir.path(), engine);
            test(Machine {
                node,
                changes: RefCell::default(),
                _dir: dir,
            });
        }
    }

    /// Applies all appended entries in one call, and returns their results.
    fn apply(&mut self) -> Vec<ApplyResult> {
        let context = ApplyContext {
            on_changes: Some(&|list| self.changes.borrow_mut().push(list.iter().collect())),
            ..ApplyContext::default()
        };
        self.node.apply_batch(&context)
    }

    fn txn(&mut self, txn: TxnRequest) -> ApplyResult {
        self.node.txn(txn);
        self.last_result()
    }

    fn request(&mut self, kind: Kind) -> ApplyResult {
        self.node.request(kind);
        self.last_result()
    }

    fn last_result(&mut self) -> ApplyResult {
        self.apply().pop().unwrap()
    }

    fn grant(&mut self, id: i64) -> u64 {
        self.request(Kind::LeaseGrant(LeaseGrant { id, ttl: 60 }))
            .unwrap()
            .log_index
    }

    /// Returns each key with its value, `mod_revision` and lease.
    fn rows(&self) -> Vec<(String, String, u64, i64)> {
        let super_version = self.node.store.reader().super_version();
        let mut rows = Vec::new();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let mut visit = |item| {
            if let ScanItem::Row { key, entry } = item {
                let value = super_version.read(&entry, &key).unwrap();
                rows.push((text(&key), text(&value), entry.mod_revision, entry.lease));
            }
            std::ops::ControlFlow::Continue(())
        };
        super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
        rows
    }

    fn keys(&self) -> Vec<String> {
        self.rows().into_iter().map(|(key, ..)| key).collect()
    }

    fn revision(&self) -> u64 {
        self.node.store.reader().index().revision()
    }
}

/// Returns the keys of the range reads of a transaction.
fn read_keys(mut result: CommandResult) -> Vec<Vec<Bytes>> {
    result
        .read_pending(RangeMemory::new(RANGES_BYTES_MAX), &|| false)
        .unwrap();
    let mut reads = Vec::new();
    for operation in result.txn.operations {
        let OperationResult::Range {
            read: RangeRead::Done(selected),
            ..
        } = operation
        else {
            continue;
        };
        reads.push(selected.pairs.into_iter().map(|(key, _)| key).collect());
    }
    reads
}

#[test]
fn revisions_count_the_entries_that_change_keys() {
    Machine::each(|mut machine| {
        assert_eq!(machine.revision(), 1);
        machine.node.append(1, Payload::Blank);
        machine.node.command(Command::delete(b"absent"));
        machine.node.command(Command::put(b"a", b"1"));
        machine.node.command(command::put(
            command::Author::default(),
            "a".into(),
            "2".into(),
            0,
            Some(0),
        ));
        machine
            .node
            .txn(txn(vec![], vec![put("b", "1"), put("c", "1")], vec![]));
        machine.node.txn(txn(vec![], vec![delete("x", "")], vec![]));
        machine.node.command(Command::delete(b"a"));
        machine.apply();
        assert_eq!(machine.revision(), 4);
        let expected = ["b", "c"].map(|key| (key.to_owned(), "1".to_owned(), 3, 0));
        assert_eq!(machine.rows(), expected);
        let found = machine
            .node
            .store
            .reader()
            .index()
            .try_get_at_revision(b"b")
            .unwrap();
        let (revision, entry) = found.expect("it is in memory");
        assert_eq!((revision, entry.unwrap().log_index), (4, 5));
    });
}

#[test]
fn comparisons_see_the_state_before_the_transaction() {
    Machine::each(|mut machine| {
        let nested = txn(
            vec![version_is("a", 0)],
            vec![put("b", "no a")],
            vec![put("b", "a")],
        );
        let outer = txn(
            vec![version_is("a", 0)],
            vec![put("a", "1"), Op::RequestTxn(nested)],
            vec![],
        );
        machine.node.txn(outer.clone());
        // In the same batch, so that it sees the first one only there.
        machine.node.txn(outer);
        let succeeded = machine
            .apply()
            .into_iter()
            .map(|result| result.unwrap().txn.succeeded);
        assert_eq!(succeeded.collect::<Vec<_>>(), [true, false]);
        let values: Vec<String> = machine.rows().into_iter().map(|(_, value, ..)| value).collect();
        assert_eq!(values, ["1", "no a"]);
    });
}

#[test]
fn reads_see_the_earlier_writes_of_their_transaction() {
    Machine::each(|mut machine| {
        machine
            .txn(txn(
                vec![],
                vec![put("a", "1"), put("b", "1"), put("d", "1")],
                vec![],
            ))
            .unwrap();
        let operations = vec![
            get("a", "z"),
            put("c", "1"),
            get("a", "z"),
            delete("b", "d"),
            get("a", "z"),
            get("c", ""),
        ];
        machine.node.txn(txn(vec![], operations, vec![]));
        // Must not appear in the responses before.
        machine.node.command(Command::put(b"e", b"1"));
        let result = machine.apply().remove(0).unwrap();
        assert_eq!(result.revision, 3);
        let reads = read_keys(result);
        assert_eq!(
            reads,
            [
                vec!["a", "b", "d"],
                vec!["a", "b", "c", "d"],
                vec!["a", "d"],
                vec![]
            ]
        );
        assert_eq!(machine.keys(), ["a", "d", "e"]);
    });
}

#[test]
fn a_refused_transaction_changes_nothing() {
    Machine::each(|mut machine| {
        machine.txn(txn(vec![], vec![put("a", "1")], vec![])).unwrap();
        let before = machine.rows();
        let lease = |lease| {
            put_with(PutRequest {
                key: "b".into(),
                lease,
                ..PutRequest::default()
            })
        };
        let ignoring = put_with(PutRequest {
            key: "absent".into(),
            ignore_value: true,
            ..PutRequest::default()
        });
        let at = |revision| {
            Op::RequestRange(RangeRequest {
                key: "a".into(),
                revision,
                ..RangeRequest::default()
            })
        };
        for (operation, refusal) in [
            (lease(7), Refusal::LeaseNotFound),
            (ignoring, Refusal::KeyNotFound),
            (at(1), Refusal::Compacted(machine.revision())),
            (at(-1), Refusal::Compacted(machine.revision())),
            (at(3), Refusal::FutureRevision(machine.revision())),
        ] {
            let refused = machine.txn(txn(vec![], vec![put("a", "2"), operation], vec![]));
            assert_eq!(refused.err(), Some(refusal));
            assert_eq!((machine.revision(), machine.rows()), (2, before.clone()));
        }
        // A branch that does not run is not checked.
        machine
            .txn(txn(vec![version_is("a", 9)], vec![lease(7)], vec![put("a", "3")]))
            .unwrap();
        assert_eq!(machine.revision(), 3);
    });
}

/// The leader compares and copies values before apply. If they change until then, it must prepare the
/// transaction again.
#[test]
fn a_transaction_with_outdated_values_is_refused() {
    Machine::each(|mut machine| {
        machine
            .txn(txn(vec![], vec![put("a", "a long value, not inline")], vec![]))
            .unwrap();
        let union = TargetUnion::Value("a long value, not inline".into());
        let is_equal = compare("a", CompareResult::Equal, CompareTarget::Value, union);
        let swap = txn(vec![is_equal], vec![put("a", "2")], vec![put("a", "3")]);
        let keep = txn(
            vec![],
            vec![put_with(PutRequest {
                key: "a".into(),
                ignore_value: true,
                ..PutRequest::default()
            })],
            vec![],
        );
        for request in [swap.clone(), keep.clone()] {
            let prepared = prepare(
                request,
                &machine.node.store.reader().super_version(),
                &mut RangeMemory::new(u64::MAX),
                &|| false,
            )
            .unwrap();
            machine
                .node
                .command(Command::put(b"a", b"a long value, not inline"));
            machine.node.command(command::txn(
                command::Author::default(),
                prepared.txn,
                &prepared.values,
            ));
            assert_eq!(machine.last_result().err(), Some(Refusal::Conflict));
        }
        machine.txn(keep).unwrap();
        assert!(machine.txn(swap.clone()).unwrap().txn.succeeded);
        assert!(!machine.txn(swap).unwrap().txn.succeeded);
        assert_eq!(machine.rows(), [("a".to_owned(), "3".to_owned(), 7, 0)]);
    });
}

#[test]
fn a_lease_deletes_its_keys_at_one_revision() {
    Machine::each(|mut machine| {
        let grant_index = machine.grant(7);
        let exists = machine.request(Kind::LeaseGrant(LeaseGrant { id: 7, ttl: 1 }));
        assert_eq!(exists.err(), Some(Refusal::LeaseExists));
        let attached = |key: &'static str| {
            put_with(PutRequest {
                key: key.into(),
                lease: 7,
                ..PutRequest::default()
            })
        };
        machine
            .txn(txn(
                vec![],
                vec![attached("a"), attached("b"), attached("c")],
                vec![],
            ))
            .unwrap();
        // A put without the lease detaches its key.
        machine.txn(txn(vec![], vec![put("b", "stays")], vec![])).unwrap();
        assert_eq!(machine.revision(), 3);
        let index = machine.node.store.reader().index();
        assert_eq!(
            index.lease(7).unwrap().map(|lease| (lease.keys, lease.key_bytes)),
            Some((2, 2))
        );
        let checkpoint = |grant_index| {
            Kind::LeaseCheckpoint(LeaseCheckpoint {
                leases: vec![lease_checkpoint::Lease {
                    id: 7,
                    grant_index,
                    remaining_ttl: 5,
                }],
            })
        };
        for (at, remaining) in [(grant_index + 1, 0), (grant_index, 5)] {
            machine.request(checkpoint(at)).unwrap();
            assert_eq!(index.lease(7).unwrap().unwrap().remaining_ttl, remaining);
        }
        // An expiry that was meant for an older lease with this id.
        let older = LeaseRevoke {
            id: 7,
            grant_index: grant_index + 1,
        };
        assert_eq!(
            machine.request(Kind::LeaseRevoke(older)).err(),
            Some(Refusal::LeaseNotFound)
        );
        let revoke = LeaseRevoke { id: 7, grant_index };
        assert_eq!(machine.request(Kind::LeaseRevoke(revoke)).unwrap().revision, 4);
        assert_eq!(
            (machine.keys(), index.lease(7).unwrap()),
            (vec!["b".to_owned()], None)
        );
        machine.grant(8);
        let revoke = LeaseRevoke {
            id: 8,
            grant_index: 0,
        };
        assert_eq!(
            machine.request(Kind::LeaseRevoke(revoke)).unwrap().revision,
            4,
            "without keys"
        );
    });
}

#[test]
fn alarms_also_refuse_writes_of_one_key_and_have_a_limit() {
    Machine::each(|mut machine| {
        let change = |action: AlarmAction, member_id, alarm: AlarmType| {
            Kind::Alarm(AlarmRequest {
                action: action.into(),
                member_id,
                alarm: alarm.into(),
            })
        };
        let (activate, deactivate) = (AlarmAction::Activate, AlarmAction::Deactivate);
        machine.node.command(Command::put(b"a", b"1"));
        for (alarm, delete_succeeds) in [(AlarmType::Corrupt, false), (AlarmType::Nospace, true)] {
            machine.request(change(activate, 1, alarm)).unwrap();
            machine.node.command(Command::put(b"b", b"2"));
            assert_eq!(machine.last_result().err(), Some(Refusal::Alarm(alarm)));
            machine.node.command(Command::delete(b"a"));
            assert_eq!(machine.last_result().is_ok(), delete_succeeds, "{alarm:?}");
            assert_eq!(machine.keys().is_empty(), delete_succeeds, "{alarm:?}");
            machine.request(change(deactivate, 1, alarm)).unwrap();
        }
        for member in 0..100 {
            machine
                .request(change(activate, member, AlarmType::Nospace))
                .unwrap();
        }
        let another = change(activate, 100, AlarmType::Nospace);
        assert_eq!(machine.request(another).err(), Some(Refusal::TooManyAlarms));
        assert_eq!(machine.node.store.reader().system().alarms().active.len(), 100);
    });
}

#[test]
fn requests_of_a_later_version_are_never_skipped() {
    let next = feature_level::supported() + 1;
    let too_new = format!("needs feature level {next}");
    let raise = command::request(raise(next, 0));
    for (request, text) in [
        // Field 99, as a request, within a grant of a lease, and in the header.
        (&[0, 0x9a, 0x06, 0][..], "unknown request or field in log entry 1"),
        (&[0, 0x12, 5, 0x08, 7, 0x98, 0x06, 1], "unknown request or field"),
        (&[3, 0x98, 0x06, 1, 0x12, 2, 0x08, 7], "unknown request or field"),
        // The level is reported before unknown fields.
        (&[5, 0x08, next as u8, 0x98, 0x06, 1, 0x12, 2, 0x08, 7], &too_new),
        (raise.request(), &too_new),
    ] {
        Machine::each(|mut machine| {
            machine.node.command(Command::with_request(request, &[]));
            let store = &machine.node.store;
            let entries = store.log().entries_without_values(1..2, 16).unwrap();
            let error = store.apply(entries, &ApplyContext::default()).unwrap_err();
            assert!(error.to_string().contains(text), "{error}");
            assert_eq!(store.reader().index().state().applied, None);
        });
    }
}

fn raise(level: u32, membership_index: u64) -> Kind {
    Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level,
        membership_index,
    })
}

#[test]
fn the_feature_level_neither_decreases_nor_rises_for_another_membership() {
    Machine::each(|mut machine| {
        machine.node.append(1, Payload::Membership("members".into()));
        assert_eq!(machine.request(raise(99, 0)).err(), Some(Refusal::Conflict));
        machine.request(raise(0, 1)).unwrap();
        assert_eq!(
            machine.node.store.reader().index().state().feature_level,
            feature_level::FIRST
        );
    });
}
