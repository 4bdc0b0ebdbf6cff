//! Goal: the work for watches is proportional to changes plus deliveries, and not to changes times watches.
//! Method: counts the comparisons of keys on this thread, and the spans that the change index builds.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;

use super::*;
use crate::change_index::ChangeIndexStats;
use crate::range_index::tests::COMPARISONS;

const KEYS: usize = 4000;
const WATCHES: usize = 200;

fn key(number: usize) -> String {
    format!("k{number:05}")
}

fn watch(start: &str, end: &str, start_revision: u64) -> Watch {
    Watch::new(KeyRange::new(start.as_bytes(), end.as_bytes()), start_revision)
}

/// Returns a watch of one or two keys.
fn small_watch(number: usize, start_revision: u64) -> Watch {
    let first = number * KEYS / WATCHES;
    watch(&key(first), ["", &key(first + 2)][number % 2], start_revision)
}

/// Writes all keys, in revisions of 20, and returns the next revision.
fn fill(fixture: &mut Fixture) -> u64 {
    for first in (0..KEYS).step_by(20) {
        fixture.write((first..first + 20).map(|number| put(&key(number), "")));
    }
    fixture.apply();
    fixture.store.reader().index().revision() + 1
}

/// Reads until the watcher has caught up, without the model. Returns the number of events.
async fn count_events(client: &mut Client) -> usize {
    let mut count = 0;
    client.watcher.start_round();
    loop {
        match client.watcher.next().await.unwrap() {
            Some((_, Update::Events(mut reader))) => {
                while !reader.is_done() {
                    count += reader.next_piece().await.unwrap().len();
                }
            }
            Some((_, Update::Compacted(_))) => panic!("compacted"),
            None if client.watcher.is_behind() => client.watcher.start_round(),
            None => return count,
        }
    }
}

/// Opens the watches on `streams` watchers.
async fn open(fixture: &Fixture, streams: usize, watch: impl Fn(usize) -> Watch) -> Vec<Client> {
    let watches = |stream| (stream..WATCHES).step_by(streams).map(&watch);
    join_all((0..streams).map(|stream| fixture.watch(watches(stream)))).await
}

async fn count_all_events(clients: &mut [Client]) -> usize {
    join_all(clients.iter_mut().map(count_events))
        .await
        .into_iter()
        .sum()
}

#[tokio::test]
async fn apply_does_not_compare_each_change_with_each_range() {
    let mut fixture = Fixture::new(UNLIMITED, UNLIMITED);
    let next = fill(&mut fixture);
    let mut client = fixture.watch([]).await;
    for number in 0..WATCHES {
        // Nested ranges below the keys, and open ranges that contain all of them.
        client.add(watch(&format!("a{number}"), &format!("b{number}"), next));
        client.add(watch(&format!("c{number}"), "\0", next));
        client.add(watch(&format!("w{number}"), "\0", next));
    }
    fixture.write([delete_from("k")]);
    COMPARISONS.set(0);
    fixture.apply();
    assert!(COMPARISONS.get() < 30 * (KEYS + WATCHES), "{}", COMPARISONS.get());
}

#[tokio::test]
async fn apply_wakes_no_watcher_for_events_that_it_omits_or_cannot_read_yet() {
    let mut fixture = Fixture::new(UNLIMITED, UNLIMITED);
    let deletes = Watch {
        no_puts: true,
        ..all_keys(2)
    };
    let mut client = fixture.watch([deletes, all_keys(5)]).await;
    // Only the first put notifies the second watch, which then waits for its start.
    for is_woken in [true, false, false, true] {
        assert!(client.watcher.changed().now_or_never().is_none());
        fixture.write([put("k", "")]);
        fixture.apply();
        assert_eq!(client.watcher.changed().now_or_never().is_some(), is_woken);
        if is_woken {
            client.catch_up(&fixture).await;
            while client.read(&fixture).await {}
        }
    }
}

#[tokio::test]
async fn small_watches_do_not_scan_a_large_revision() {
    for (cache_bytes, streams) in [(UNLIMITED, 1), (UNLIMITED, WATCHES), (0, 1), (0, WATCHES)] {
        let mut fixture = Fixture::new(0, UNLIMITED);
        fixture.limit_hub(cache_bytes, 1 << 20);
        let next = fill(&mut fixture);
        let mut clients = open(&fixture, streams, |number| small_watch(number, next)).await;
        fixture.write([delete_from("k")]);
        fixture.apply();
        COMPARISONS.set(0);
        assert_eq!(count_all_events(&mut clients).await, WATCHES * 3 / 2);
        assert!(COMPARISONS.get() < KEYS * WATCHES / 8, "{}", COMPARISONS.get());
        assert_eq!(fixture.hub.change_index.stats().built, 1);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn resumed_watches_share_their_reads_of_a_history_that_exceeds_the_change_index() {
    // Each span has one of the 200 revisions, and a quarter of them fit.
    const INDEX_BYTES: usize = 44 << 10;
    let mut fixture = Fixture::new(0, UNLIMITED);
    let revisions = fill(&mut fixture) - 2;
    for (streams, step) in [(1, 0), (1, 73), (WATCHES, 0), (WATCHES, 73)] {
        fixture.limit_hub(0, INDEX_BYTES);
        let start = |number| 2 + number as u64 * step % revisions;
        let mut clients = open(&fixture, streams, |number| {
            watch(&key(KEYS - 1), "", start(number))
        })
        .await;
        assert_eq!(count_all_events(&mut clients).await, WATCHES);
        let ChangeIndexStats { built, bytes, .. } = fixture.hub.change_index.stats();
        assert!(
            built < 10 * revisions && bytes <= INDEX_BYTES,
            "{built} spans, {bytes} bytes"
        );
    }
}

/// Regression: each new watch of a stream made its earlier ones read on, and had to read that part again.
#[tokio::test]
async fn a_round_does_not_read_the_history_while_the_client_adds_watches() {
    let mut fixture = Fixture::new(0, UNLIMITED);
    fill(&mut fixture);
    let mut client = fixture.watch([watch(&key(KEYS - 1), "", 2)]).await;
    client.watcher.start_round();
    let update = client.watcher.next_unless(std::future::ready(())).await;
    assert!(update.unwrap().is_none() && client.watcher.is_behind());
    assert_eq!(fixture.hub.change_index.stats().built, 0);
    assert_eq!(count_events(&mut client).await, 1);
}

#[tokio::test]
async fn small_spans_are_merged() {
    let mut fixture = Fixture::new(0, UNLIMITED);
    let next = fill(&mut fixture);
    for start in (2..next).rev() {
        let mut client = fixture.watch([watch(&key(KEYS - 1), "", start)]).await;
        assert_eq!(count_events(&mut client).await, 1);
    }
    let ChangeIndexStats { built, spans, .. } = fixture.hub.change_index.stats();
    assert!(built == next - 2 && spans <= 8, "{built} built, {spans} left");
}

#[tokio::test]
async fn the_reads_of_one_group_leave_threads_for_other_groups() {
    let fixture = Fixture::new(0, UNLIMITED);
    let readers = [0, 0, 1].map(|group| fixture.hub.history_readers.for_group(group));
    let lock = Arc::new(tokio::sync::Mutex::new(()));
    let _locked = lock.lock().await;
    let mut blocked = Vec::new();
    for number in 0..20 {
        let lock = lock.clone();
        blocked.push(Box::pin(readers[number % 2].run(move |_| {
            drop(lock.blocking_lock());
            Ok(())
        })));
        assert!((&mut blocked[number]).now_or_never().is_none());
    }
    // The timeout only ends a failing test.
    let read = tokio::time::timeout(Duration::from_secs(60), readers[2].run(|_| Ok(())));
    read.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_watcher_with_many_watches_removes_them_in_the_background() {
    let fixture = Fixture::new(UNLIMITED, UNLIMITED);
    let watch = watch("k", "", 2);
    let client = fixture.watch(vec![watch.clone(); 5000]).await;
    let copies = || Arc::strong_count(&watch.range.start) - 1;
    drop(client);
    assert!(copies() > 4000);
    for _ in 0..5000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(copies(), 0);
}

/// Regression: each watch read all deletes of a revision in which it had one put.
#[tokio::test]
async fn a_watch_does_not_read_the_changes_that_its_filter_omits() {
    let mut fixture = Fixture::new(0, UNLIMITED);
    let next = fill(&mut fixture);
    fixture.write([put("a", ""), delete_from("k")]);
    fixture.apply();
    let puts = Watch {
        no_deletes: true,
        ..all_keys(next)
    };
    let index = &fixture.hub.change_index;
    index.load(next, next).await.unwrap();
    let seeks = Vec::from_iter(index.seeks(&puts, &[next]));
    assert_eq!(seeks, [(next, KeyRange::new(b"a", b""))]);
    fixture.watch([puts]).await.catch_up(&fixture).await;
}

#[test]
fn many_subscriptions_are_not_notified_on_an_async_worker() {
    let mut fixture = Fixture::new(1 << 20, 1 << 20);
    let hub = fixture.hub.clone();
    let watch = watch("k", "", 0);
    let watchers = Vec::from_iter((0..2000).map(|group| hub.open(group, Arc::default())));
    // The simulated index refuses every third revision.
    let mut is_applied_in_task = |key| {
        let attempts = (0..3).map(|_| {
            fixture.write([put(key, "")]);
            let is_applied = hub
                .try_apply(&fixture.unapplied(), ApplyContext::default())
                .is_ok();
            fixture.apply();
            is_applied
        });
        attempts.filter(|is_applied| *is_applied).count() > 0
    };
    let subscribe = || {
        watchers
            .iter()
            .for_each(|watcher| _ = hub.subscribe(*watcher, 1, &watch))
    };
    subscribe();
    assert!(!is_applied_in_task("other"));
    watchers
        .iter()
        .for_each(|watcher| hub.unsubscribe(*watcher, 1, &watch));
    assert!(is_applied_in_task("other"));
    subscribe();
    assert!(
        is_applied_in_task("k"),
        "the first event has ended the subscriptions"
    );
}

#[test]
fn the_cache_is_freed_on_a_blocking_thread_after_the_last_watcher() {
    let mut fixture = Fixture::new(1 << 20, 1 << 20);
    let hub = fixture.hub.clone();
    // The simulated index refuses every third revision, which would hide a fault in one of the rounds.
    for _ in 0..2 {
        let watcher = hub.open(0, Arc::default());
        fixture.write([put("k", "")]);
        fixture.apply();
        hub.close(watcher);
        fixture.write([put("k", "")]);
        let applied = hub.try_apply(&fixture.unapplied(), ApplyContext::default());
        assert!(applied.is_err());
        fixture.apply();
        assert!(hub.cache.read().is_empty());
    }
}
