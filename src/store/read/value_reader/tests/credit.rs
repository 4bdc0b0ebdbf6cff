//! Only a client's scan of scattered small values earns credit for sorting.

use std::sync::atomic::Ordering;

use nezha_vlog::Command;

use super::{Setup, key, push_first, run_gc, scattered, setup_with};
use crate::tests::fixture::{Fixture, options};
use crate::{ValueReader, export, export_with_hash};

fn credit(node: &Fixture) -> u64 {
    let stats = node.store.segment_stats(u64::MAX).unwrap();
    let segments = stats.segments.iter().chain(&stats.active);
    segments.map(|stat| stat.credit_bytes).sum()
}

fn drain(mut reader: ValueReader) {
    while reader.pop().unwrap().is_some() {}
}

#[test]
fn a_read_from_the_disk_earns_more_than_a_cached_one() {
    let [cached, cold] = [false, true].map(|is_cold| {
        let Setup { counts, node, .. } = scattered(1000, 4000);
        counts.reset(is_cold);
        drain(push_first(&node, 8, |_| ()));
        assert_eq!(credit(&node), 0);
        drain(push_first(&node, 32, |_| ()));
        credit(&node)
    });
    assert!((20 * 512..=24 * 512).contains(&cached), "{cached}");
    assert!((20 * 4096..=24 * 4096).contains(&cold), "{cold}");
}

#[test]
fn one_miss_does_not_make_the_rest_of_a_scan_count_as_cold() {
    let Setup { counts, node, .. } = scattered(1000, 4000);
    counts.reset(true);
    let mut pushed = 0;
    drain(push_first(&node, 1000, |reader| {
        while reader.pop().unwrap().is_some() {}
        pushed += 1;
        counts.reset(pushed < 100);
    }));
    let earned = credit(&node);
    assert!(
        (50 * 4096 + 700 * 512..100 * 4096 + 900 * 512).contains(&earned),
        "{earned}"
    );
}

/// Regression: a scan from the disk earned as little as one from memory.
#[test]
fn a_page_that_came_with_a_neighbour_does_not_make_a_record_count_as_cached() {
    let [forgetting, keeping] = [false, true].map(|keeps_pages| {
        let Setup { counts, node, .. } = scattered(300, 16 << 10);
        counts.reset(true);
        counts.keeps_pages.store(keeps_pages, Ordering::Relaxed);
        drain(push_first(&node, 300, |_| ()));
        credit(&node)
    });
    assert!(forgetting > 300 * 1024, "{forgetting}");
    assert_eq!(keeping, forgetting);
}

/// Regression: one backup made GC rewrite the store.
#[test]
fn backups_and_snapshots_earn_nothing() {
    let Setup { node, .. } = scattered(1000, 4000);
    let super_version = node.store.reader().super_version();
    export(&super_version, std::io::sink(), |_| ()).unwrap();
    export_with_hash(&super_version, std::io::sink(), |_| (), &|| false).unwrap();
    assert_eq!(credit(&node), 0);
}

/// Regression: the mean length of the records made GC sort large values between small ones.
#[test]
fn a_sample_finds_large_values_between_small_ones() {
    let mut options = options();
    options.log = options.log.with_segment_bytes(1 << 20);
    let Setup { mut node, .. } = setup_with(options);
    for number in 0..200 {
        let len = if number % 5 == 0 { 64 << 10 } else { 200 };
        node.command(Command::put(&key(number), &vec![1; len]));
    }
    node.apply();
    node.purge();
    for level in [0, 1] {
        if level == 1 {
            run_gc(&node, 1);
        }
        let first = || {
            let mut stats = node.store.segment_stats(u64::MAX).unwrap().segments.into_iter();
            stats.find(|stat| stat.level == level).unwrap()
        };
        assert!(first().record_bytes < 16 << 10);
        assert!(node.store.sample_records(&[first().id]));
        assert!(first().record_bytes > 64 << 10);
        assert!(!node.store.sample_records(&[first().id]));
    }
}
