//! Goal: sorts and merges return each record once, in runs that are in key order and fit into the memory.
//! Method: 5 MB of records, with memory for all of them, for half of them, and for very few.

use bytes::Bytes;
use nezha_vlog::{SegmentId, ValueRef};

use super::*;

/// Returns records with repeated keys. Every tenth one has only its pointer.
fn records() -> Vec<SegmentRecord> {
    let record = |number: u64| SegmentRecord {
        key: Bytes::from((number * 7919 % 1000).to_string()),
        at: ValueRef {
            segment: SegmentId::new(1),
            offset: number,
            stored_len: 4000,
            original_len: 9000,
        },
        bytes: (!number.is_multiple_of(10)).then(|| vec![number as u8; 4000].into()),
    };
    (0..1400).map(record).collect()
}

/// Checks that `runs` are sorted and hold all records, and returns them.
fn checked<'a>(runs: impl Iterator<Item = Run<'a>>) -> Vec<Vec<SegmentRecord>> {
    let runs = Vec::from_iter(runs.map(Vec::from_iter));
    assert!(runs.iter().all(|run| run.is_sorted_by_key(|record| &record.key)));
    let mut all = runs.concat();
    all.sort_by_key(|record| record.at);
    assert!(all == records());
    runs
}

#[test]
fn any_memory_gives_all_records_in_sorted_runs() {
    for (memory_bytes, sorted_runs, merged_runs) in [(16 << 20, 1, 1), (3 << 20, 2, 1), (200 << 10, 29, 15)] {
        let mut sorter = Sorter::new(memory_bytes);
        let mut runs = Vec::from_iter(records().into_iter().filter_map(|record| sorter.push(record)));
        runs.push(sorter.take_run());
        let runs = checked(runs.into_iter());
        assert_eq!(runs.len(), sorted_runs, "{memory_bytes} bytes of memory");

        let runs = runs.into_iter().map(|run| Box::new(run.into_iter()) as Run<'_>);
        assert_eq!(checked(merge(runs.collect(), memory_bytes)).len(), merged_runs);
    }
}
