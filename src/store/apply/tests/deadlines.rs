//! Goal: the expiry queue always has exactly the keys with a deadline, and only due keys expire.
//! Method: single requests, and a seeded sequence of them that is compared with a map.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use nezha_api::log::operation::Operation;
use nezha_api::log::{self, ExpireKeys, PostponeDeadlines, SetDeadline};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::index::IndexEntry;
use crate::system::QueuePosition;

fn put_command(key: &str, put: log::Put) -> Command {
    command::put_with(Caller::MEMBER, key.to_owned().into(), "value".into(), put, None)
}

fn put_until(key: &str, deadline_ms: u64) -> Command {
    let put = log::Put {
        deadline_ms,
        ..log::Put::default()
    };
    put_command(key, put)
}

fn set_deadline(key: &str, range_end: &str, deadline_ms: u64) -> Kind {
    let operation = Some(Operation::SetDeadline(SetDeadline {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        deadline_ms,
    }));
    Kind::Txn(log::Txn {
        success: vec![log::Operation { operation }],
        ..log::Txn::default()
    })
}

fn expire(keys: &[&'static str], time_ms: u64) -> Kind {
    let keys = keys.iter().map(|key| Bytes::from(*key)).collect();
    Kind::ExpireKeys(ExpireKeys { keys, time_ms })
}

/// Returns the deadline of each key, after comparing them with the queue.
fn deadlines(machine: &Machine) -> BTreeMap<Bytes, u64> {
    let index = machine.node.store.reader().index();
    let view = index.view().unwrap();
    let mut of_keys = BTreeMap::new();
    let mut add_key = |key, entry: IndexEntry| {
        of_keys.insert(key, entry.deadline_ms);
        ControlFlow::Continue(())
    };
    view.scan(&ScanRange::all(), &mut add_key).unwrap();
    let mut queued = Vec::new();
    let mut add_row = |row: QueuePosition| {
        queued.push((row.deadline_ms, row.key));
        ControlFlow::Continue(())
    };
    view.scan_deadlines(&QueuePosition::default(), u64::MAX, &mut add_row)
        .unwrap();
    let mut expected = Vec::from_iter(of_keys.iter().map(|(key, ms)| (*ms, key.clone())));
    expected.retain(|(ms, _)| *ms != 0);
    expected.sort();
    assert_eq!(queued, expected);
    of_keys
}

#[test]
fn a_new_deadline_makes_no_revision_and_saves_a_key_that_the_leader_has_found_due() {
    Machine::each(|mut machine| {
        for key in ["a", "b", "c"] {
            machine.node.command(put_until(key, 10));
        }
        machine.apply();
        let before = machine.rows();
        machine.changes.take();
        assert_eq!(machine.request(set_deadline("b", "", 11)).unwrap().revision, 4);
        assert_eq!(machine.request(set_deadline("c", "d", 0)).unwrap().revision, 4);
        assert_eq!(machine.rows(), before);
        assert_eq!(machine.request(expire(&["a"], 9)).unwrap().revision, 4);
        assert!(machine.changes.take().is_empty());

        assert_eq!(
            machine
                .request(expire(&["a", "b", "c", "d"], 10))
                .unwrap()
                .revision,
            5
        );
        assert_eq!(deadlines(&machine), [("b".into(), 11), ("c".into(), 0)].into());
        assert_eq!(machine.changes.take().concat().len(), 1);
    });
}

#[test]
fn a_key_with_a_lease_gets_no_deadline() {
    Machine::each(|mut machine| {
        machine.grant(7);
        machine.node.command(put_until("a", 10));
        machine
            .node
            .command(command::put(Caller::MEMBER, "b".into(), "".into(), 7, None));
        for refused in [set_deadline("b", "", 20), set_deadline("a", "c", 20)] {
            assert_eq!(machine.request(refused).unwrap_err(), Refusal::HasLease);
        }
        assert_eq!(deadlines(&machine), [("a".into(), 10), ("b".into(), 0)].into());
    });
}

#[test]
fn the_queue_follows_random_requests() {
    const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    Machine::each(|mut machine| {
        let mut rng = StdRng::seed_from_u64(126);
        let mut model = BTreeMap::<Bytes, u64>::new();
        for _ in 0..600 {
            let [key, other] = [(); 2].map(|()| KEYS[rng.random_range(0..KEYS.len())]);
            let is_in_range = |found: &Bytes| (key.as_bytes()..other.as_bytes()).contains(&&found[..]);
            let ms = rng.random_range(0..5);
            let node = &mut machine.node;
            match rng.random_range(0..10) {
                0..3 => {
                    node.command(put_until(key, ms));
                    model.insert(key.into(), ms);
                }
                3 => {
                    let keep = log::Put {
                        keep_deadline: true,
                        ..log::Put::default()
                    };
                    node.command(put_command(key, keep));
                    model.entry(key.into()).or_default();
                }
                4 => {
                    node.command(Command::delete(key.as_bytes()));
                    model.remove(key.as_bytes());
                }
                5 => {
                    node.txn(txn(vec![], vec![delete(key, other)], vec![]));
                    model.retain(|found, _| !is_in_range(found));
                }
                6 => {
                    node.request(set_deadline(key, "", ms));
                    model.entry(key.into()).and_modify(|found| *found = ms);
                }
                7 => {
                    node.request(set_deadline(key, other, ms));
                    let selected = model.iter_mut().filter(|(found, _)| is_in_range(found));
                    selected.for_each(|(_, found)| *found = ms);
                }
                8 => {
                    let keys = vec![key.into()];
                    node.request(Kind::PostponeDeadlines(PostponeDeadlines { keys, delay_ms: ms }));
                    let found = model.get_mut(key.as_bytes()).filter(|found| **found != 0);
                    found.into_iter().for_each(|found| *found += ms);
                }
                _ => {
                    node.request(expire(&KEYS, ms));
                    model.retain(|_, found| !(1..=ms).contains(found));
                }
            }
            // Several entries share a batch, which changes the queue only once for each key.
            if rng.random_ratio(1, 4) {
                machine.apply();
                assert_eq!(deadlines(&machine), model);
            }
        }
    });
}
