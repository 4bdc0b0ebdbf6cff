//! Goal: a request at a limit is refused, and never stops a member.

use super::*;
use crate::apply::batch::Batch;
use crate::txn::LEVELS_MAX;

/// Returns a transaction with `levels` levels of nested transactions.
fn nested(levels: usize) -> TxnRequest {
    (1..levels).fold(TxnRequest::default(), |inner, _| {
        txn(vec![], vec![Op::RequestTxn(inner)], vec![])
    })
}

/// Regression: no member could decode the log entry, or the leader could not encode it.
#[test]
fn accepted_transactions_can_be_applied() {
    Machine::each(|mut machine| {
        for levels in 1..=LEVELS_MAX {
            machine.txn(nested(levels)).unwrap();
        }
    });
}

/// Regression: the log contained the value, whose size nothing limits, and the leader stopped.
#[test]
fn a_comparison_of_a_number_does_not_log_a_value() {
    Machine::each(|machine| {
        let union = TargetUnion::Value(vec![7; 10_000].into());
        let number = compare("a", CompareResult::Equal, CompareTarget::Version, union);
        let prepared = prepare(
            txn(vec![number], vec![], vec![]),
            &machine.node.store.reader().super_version(),
            &mut crate::txn::RangeMemory::new(0),
            &|| false,
        );
        assert!(prepared.unwrap().txn.encoded_len() < 100);
    });
}

/// Regression: 130 small transactions that compared large values exhausted a member's memory.
#[test]
fn compared_values_count_while_they_are_read_and_copied_ones_for_good() {
    use crate::txn::{PrepareError, RangeError, RangeMemory};
    Machine::each(|mut machine| {
        machine.node.put(b"a", &[7; 10_000]);
        machine.apply();
        let used = |request, bytes_max| {
            let mut memory = RangeMemory::new(bytes_max);
            let super_version = machine.node.store.reader().super_version();
            match prepare(request, &super_version, &mut memory, &|| false) {
                Ok(_) => Some(memory.used()),
                Err(PrepareError::Read(RangeError::TooLarge(_))) => None,
                Err(error) => panic!("{error}"),
            }
        };
        let differs = compare(
            "a",
            CompareResult::NotEqual,
            CompareTarget::Value,
            TargetUnion::Value("x".into()),
        );
        let compares = txn(vec![differs; 3], vec![], vec![]);
        assert_eq!(
            [9_999, 10_000].map(|max| used(compares.clone(), max)),
            [None, Some(0)]
        );
        let keep_value = Op::RequestPut(nezha_api::etcd::PutRequest {
            key: "a".into(),
            ignore_value: true,
            ..Default::default()
        });
        let copies = txn(vec![], vec![keep_value.clone()], vec![keep_value]);
        assert_eq!(
            [19_999, 20_000].map(|max| used(copies.clone(), max)),
            [None, Some(20_000)]
        );
    });
}

/// Regression: each read had its own copy of all written keys, and the leader ran out of memory.
#[test]
fn reads_of_many_written_keys_are_refused() {
    Machine::each(|mut machine| {
        let keys: Vec<String> = (0..100).map(|n| format!("{n:03}")).collect();
        let puts = |prefix: &str| {
            let put = |key: &String| PutRequest {
                key: format!("{prefix}{key}").into(),
                ..PutRequest::default()
            };
            let puts: Vec<Op> = keys.iter().map(|key| put_with(put(key))).collect();
            puts
        };
        let reads = |count| vec![get("a", "b"); count];
        let many = |prefixes: &[&str], ranges| {
            let lists = prefixes.iter().map(|prefix| puts(prefix)).chain([reads(ranges)]);
            let lists = lists.map(|list| Op::RequestTxn(txn(vec![], list, vec![])));
            txn(vec![], lists.collect(), vec![])
        };
        let prefixes: Vec<String> = (0..100).map(|n| format!("c{n:02}")).collect();
        let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
        machine.txn(many(&prefixes, 100)).unwrap();
        let refused = machine.txn(many(&prefixes, 101));
        assert_eq!(refused.err(), Some(Refusal::TooManyKeys));
    });
}

/// Regression: a lease could exceed its limits, so that an import refused the snapshot of the store. A full
/// lease also refused its own keys.
#[test]
fn a_lease_accepts_new_keys_only_within_its_limits() {
    let attached = |keys: &[&'static str]| {
        let put = |key: &'static str| PutRequest {
            key: key.into(),
            lease: 7,
            ..PutRequest::default()
        };
        txn(
            vec![],
            keys.iter().map(|key| put_with(put(key))).collect(),
            vec![],
        )
    };
    let cases: [(u64, u64, &[&str]); 3] = [
        (999_999, 1, &["b", "c"]),
        (1, (128 << 20) - 1, &["b", "c"]),
        (1, (128 << 20) - 1, &["bb"]),
    ];
    for (keys, key_bytes, excess) in cases {
        Machine::each(|mut machine| {
            machine.grant(7);
            machine.txn(attached(&["a"])).unwrap();
            let index = machine.node.store.reader().index();
            let mut batch = Batch::load(index.as_ref(), [].into_iter(), false).unwrap();
            let mut almost_full = index.lease(7).unwrap().unwrap();
            almost_full.keys = keys;
            almost_full.key_bytes = key_bytes;
            lease::set(&mut batch.system, 7, Some(almost_full));
            index.commit(batch.into_write_set()).unwrap();

            assert_eq!(machine.txn(attached(excess)).err(), Some(Refusal::LeaseFull));
            machine.txn(attached(&["a", "d"])).unwrap();
            assert_eq!(machine.txn(attached(&["b"])).err(), Some(Refusal::LeaseFull));
            machine.txn(attached(&["a", "d"])).unwrap();
        });
    }
}

/// Regression: the read returned the state before all entries of its batch.
#[test]
fn a_read_at_a_revision_sees_the_entries_before_its_transaction() {
    Machine::each(|mut machine| {
        machine.node.command(Command::put(b"a", b"1"));
        let read = Op::RequestRange(RangeRequest {
            key: "a".into(),
            revision: 2,
            ..RangeRequest::default()
        });
        machine.node.txn(txn(vec![], vec![put("b", "1"), read], vec![]));
        let result = machine.last_result().unwrap();
        assert_eq!(read_keys(result), [["a"]]);
    });
}
