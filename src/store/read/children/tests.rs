//! Goal: the pages of a list have exactly the children of a model, and each page has limited work.
//! Method: random keys of few different bytes, including 0 and 0xff, in both engines.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use nezha_api::prefix_range;
use nezha_api::v1::{Child, ListChildrenRequest};
use nezha_seeds::{PrintSeedOnPanic, seeds};
use nezha_status::usage::Usage;
use nezha_vlog::{SegmentId, ValueRef};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::index::{
    Index, IndexEntry, MapIndex, RocksIndex, RocksOptions, ScanRange, ValueLocation, WriteSet,
};
use crate::read::children::list_children;
use crate::txn::key_range;

/// The length of the value of each key.
type Model = BTreeMap<Bytes, u32>;

fn fill(index: &dyn Index, model: &Model) {
    let mut set = WriteSet::default();
    for (key, &value_len) in model {
        let entry = IndexEntry {
            location: ValueLocation::At(ValueRef {
                segment: SegmentId::new(1),
                offset: 0,
                stored_len: value_len / 2,
                original_len: value_len,
            }),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
            deadline_ms: 0,
            log_index: 1,
        };
        set.entries.push((key.clone(), Some(entry)));
    }
    index.commit(set).unwrap();
}

fn pages(index: &dyn Index, prefix: &[u8], delimiter: &[u8], sizes: bool) -> Vec<Vec<Child>> {
    let request = ListChildrenRequest {
        prefix: prefix.to_vec().into(),
        delimiter: delimiter.to_vec().into(),
        sizes,
        ..ListChildrenRequest::default()
    };
    let (start, end) = prefix_range(prefix);
    let mut range = key_range(&start, &end);
    let mut pages = Vec::new();
    let view = index.view().unwrap();
    loop {
        let page = list_children(&*view, range.clone(), &request).unwrap();
        pages.push(page.children);
        if page.next_key.is_empty() {
            return pages;
        }
        assert!(pages.len() < 10_000, "the list does not end");
        range.start = Bound::Included(page.next_key);
    }
}

fn expected(model: &Model, prefix: &[u8], delimiter: u8, sizes: bool) -> Vec<Child> {
    let mut children = BTreeMap::<Vec<u8>, Child>::new();
    for (key, value_len) in model {
        let Some(rest) = key.strip_prefix(prefix) else {
            continue;
        };
        let name = rest
            .split_inclusive(|byte| *byte == delimiter)
            .next()
            .unwrap_or_default();
        let child = children.entry(name.to_vec()).or_default();
        child.key = [prefix, name].concat().into();
        child.is_prefix = name.ends_with(&[delimiter]);
        if sizes {
            child.keys += 1;
            child.bytes += key.len() as u64 + u64::from(*value_len);
        }
    }
    children.into_values().collect()
}

#[test]
fn children_and_their_sizes_equal_a_model() {
    const BYTES: [u8; 5] = [0, 1, b'/', b'0', 0xff];
    for seed in seeds(5) {
        let _seed = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut model = Model::new();
        for _ in 0..600 {
            let key = (0..rng.random_range(1..7))
                .map(|_| BYTES[rng.random_range(0..5)])
                .collect();
            model.insert(key, rng.random_range(0..9));
        }
        let dir = tempfile::tempdir().unwrap();
        let rocks = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        for index in [&rocks as &dyn Index, &MapIndex::new()] {
            fill(index, &model);
            for prefix in [
                &b""[..],
                b"/",
                b"0/",
                b"\0",
                b"\xff",
                b"\xff\xff",
                b"/\xff",
                b"absent",
            ] {
                for delimiter in BYTES {
                    let listed = pages(index, prefix, &[delimiter], false).concat();
                    assert_eq!(listed, expected(&model, prefix, delimiter, false));

                    let limit = [0, 1, 5, usize::MAX][rng.random_range(0..4)];
                    let mut usage = Usage::new(limit);
                    for page in pages(index, prefix, &[delimiter], true) {
                        usage.add(page);
                    }
                    let mut all = expected(&model, prefix, delimiter, true);
                    assert_eq!(usage.children, all.len() as u64);
                    assert_eq!(usage.keys, all.iter().map(|child| child.keys).sum::<u64>());
                    assert_eq!(usage.bytes, all.iter().map(|child| child.bytes).sum::<u64>());
                    all.sort_by_key(|child| Reverse(child.bytes));
                    all.truncate(limit);
                    assert_eq!(usage.into_largest(), all);
                }
            }
        }
    }
}

#[test]
fn a_list_skips_subtrees_and_pages_are_limited() {
    let index = MapIndex::new();
    let keys = (0..3000).map(|number| (format!("{}/{number:0100}", number % 3).into(), 1));
    fill(&index, &keys.collect());
    assert_eq!(pages(&index, b"", b"", false).len(), 1);
    assert_eq!(pages(&index, b"", b"", true).len(), 3000 / 20, "limit of work");
    assert_eq!(
        pages(&index, b"0/", b"", false).len(),
        1000 / 4,
        "limit of memory"
    );
}

#[test]
fn a_list_does_not_fill_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
    let keys = (0..3000).map(|number| (format!("{number:x<200}").into(), 1));
    fill(&index, &keys.collect());
    index.flush().unwrap();
    let before = index.cache_stats().used_bytes;
    let growth = || index.cache_stats().used_bytes.saturating_sub(before);
    pages(&index, b"", b"", true);
    let by_list = growth();
    index
        .view()
        .unwrap()
        .scan(&ScanRange::all(), &mut |_, _| ControlFlow::Continue(()))
        .unwrap();
    assert!(10 * by_list < growth(), "{by_list} of {}", growth());
}
