//! Goal: no lookup or attempt is discarded while it can help, a silent one blocks no new one, and their
//! number is bounded.
//! Method: functions take the place of the name server and the network, and the clock is paused.

use std::future::{pending, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::addresses::{Addresses, LOOKUPS_MAX};
use super::attempts::{ATTEMPTS_MAX, Attempts};

const SECOND: Duration = Duration::from_secs(1);

fn addr(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7380).into()
}

async fn after<T>(seconds: u32, result: T) -> io::Result<T> {
    sleep(SECOND * seconds).await;
    Ok(result)
}

/// Never ends. The references to `counter` count the running calls.
async fn hang<T>(_counter: Arc<()>) -> io::Result<T> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn a_late_connection_serves_a_later_caller() {
    let attempts = Attempts::new(SECOND, 10 * SECOND);
    let started = Instant::now();
    while timeout(SECOND / 20, attempts.connect(|| after(5, ())))
        .await
        .is_err()
    {
        assert!(started.elapsed() < 6 * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_attempts_are_bounded_and_block_no_new_one() {
    let attempts = Attempts::new(SECOND, 10 * SECOND);
    let counter = Arc::new(());
    for _ in 0..100 {
        let connecting = attempts.connect(|| hang(counter.clone()));
        timeout(SECOND / 100, connecting).await.unwrap_err();
    }
    assert_eq!(Arc::strong_count(&counter) - 1, ATTEMPTS_MAX);
    let healed = Instant::now() + 3 * SECOND;
    let open = || after(if Instant::now() < healed { 1000 } else { 0 }, ());
    attempts.connect(open).await.unwrap();
    assert!(healed.elapsed() <= SECOND);
}

#[tokio::test(start_paused = true)]
async fn known_addresses_serve_while_the_name_server_fails_or_hangs() {
    let name = Addresses::new(SECOND);
    let counter = Arc::new(());
    let fail = || ready(Err(io::Error::other("no such name")));
    name.resolve(fail()).await.unwrap_err();
    name.resolve(after(5, vec![addr(1)])).await.unwrap();
    assert_eq!(name.lookup_error(), None);
    assert_eq!(name.resolve(fail()).await.unwrap(), [addr(1)]);
    assert_eq!(name.lookup_error().unwrap(), "no such name");
    for _ in 0..100 {
        let found = timeout(SECOND / 5, name.resolve(hang(counter.clone()))).await;
        assert_eq!(found.unwrap().unwrap(), [addr(1)]);
        sleep(SECOND).await;
    }
    assert_eq!(Arc::strong_count(&counter) - 1, LOOKUPS_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_name_that_has_moved_is_followed_after_a_slow_lookup() {
    let name = Addresses::new(SECOND);
    name.resolve(after(0, vec![addr(1)])).await.unwrap();
    name.record_working(addr(1));
    // This outdated response arrives last.
    name.resolve(after(9, vec![addr(1)])).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(name.resolve(after(5, vec![addr(2)])).await.unwrap(), [addr(1)]);
    sleep(10 * SECOND).await;
    let candidates = name.resolve(pending()).await.unwrap();
    assert_eq!(candidates, [addr(2), addr(1)]);
    // The last working address serves if the new one is silent.
    let connect = |to| after(if to == addr(2) { 1000 } else { 0 }, to);
    assert_eq!(name.connect_any(candidates, connect).await.unwrap(), addr(1));
}
