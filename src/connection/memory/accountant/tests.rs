//! Goal: a lone connection may use all memory, and the right connections are cut off when others wait.
//! Method: accounts without a network, on a paused clock.

use futures::FutureExt;
use futures::future::join_all;
use nezha_api::errors::Reason;
use tokio::time::{sleep, timeout};

use super::*;
use crate::memory::{Cause, ceiling_bytes};

const MIB: u64 = 1 << 20;
const BUDGET: u64 = 64 * MIB;
const WAIT: Duration = Duration::from_secs(5);

fn accounts<const N: usize>() -> [Account; N] {
    let accountant = Accountant::new("n1", BUDGET, WAIT);
    std::array::from_fn(|n| accountant.open(format!("client {n}"), String::new()))
}

async fn acquire(account: &Account, bytes: u64) -> Result<Permit, CallError> {
    account
        .acquire(Purpose::Response, bytes, Instant::now() + 100 * WAIT)
        .await
}

/// Holds `bytes` like a connection: sends `rate` bytes per second, and releases them when it is cut off.
fn hold(account: &Account, bytes: u64, rate: u64) {
    let account = account.clone();
    let permit = account.charge(Purpose::Response, bytes);
    tokio::spawn(async move {
        let _permit = permit;
        while !account.cut_off.initialized() {
            sleep(Duration::from_millis(100)).await;
            account.add(Count::SentBytes, rate / 10);
        }
    });
}

fn cut_off<const N: usize>(accounts: &[Account; N]) -> Vec<usize> {
    (0..N).filter(|n| accounts[*n].cut_off.initialized()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_lone_connection_uses_the_whole_budget_and_is_not_cut_off_for_its_own_calls() {
    let all @ [lone, other] = &accounts();
    let _idle = other.charge(Purpose::Fixed, 1);
    let permits: Vec<_> = std::iter::from_fn(|| lone.try_acquire(Purpose::Response, MIB)).collect();
    assert_eq!(permits.len() as u64 * MIB, BUDGET);
    let refused = acquire(lone, MIB).await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::Overloaded));
    assert!(cut_off(all).is_empty());
    drop(permits);
    assert_eq!(lone.accountant().refresh(), 1);
}

/// Regression: a call that had waited while its connection was small got this connection cut off.
#[tokio::test(start_paused = true)]
async fn a_connection_is_not_cut_off_for_its_own_earlier_call() {
    let all @ [lone, _] = &accounts();
    let read = async |_| {
        let _permit = lone.acquire_until(Purpose::Response, BUDGET, None).await.unwrap();
        sleep(Duration::from_millis(700)).await;
    };
    join_all((0..10).map(read)).await;
    assert!(cut_off(all).is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_slowest_reader_above_its_share_is_cut_off_before_another_call_fails() {
    let all @ [faster, slower, within, idle, waiter] = &accounts();
    hold(faster, 30 * MIB, MIB);
    hold(slower, 20 * MIB, MIB / 10);
    hold(within, 12 * MIB, 10);
    hold(idle, 2 * MIB, 0);
    let _unfinished = within.count(Count::Unfinished, 1);
    let start = Instant::now();
    // Larger than its share, so that it does not get the reserve.
    acquire(waiter, 16 * MIB).await.unwrap();
    assert!((WAIT / 2..WAIT * 3 / 4).contains(&start.elapsed()));
    assert_eq!(cut_off(all), [1]);
    assert!(
        slower
            .cut_off
            .get()
            .unwrap()
            .contains("its share is 17476266 bytes")
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_connections_follow_but_slow_and_idle_ones_stay() {
    let all @ [stalled, slow, idle, waiter] = &accounts();
    let _unfinished = [stalled, slow].map(|account| account.count(Count::Unfinished, 1));
    hold(stalled, 16 * MIB, 0);
    hold(slow, 16 * MIB, 10);
    hold(idle, 16 * MIB, 0);
    let _own = waiter.charge(Purpose::Response, 16 * MIB);
    acquire(waiter, 20 * MIB).await.unwrap();
    assert_eq!(cut_off(all), [0]);
}

/// Regression: empty connections lowered the share, and idle watches were cut off as the slowest connection.
#[tokio::test(start_paused = true)]
async fn connections_that_hold_little_leave_their_share_to_the_others() {
    let all = accounts::<1000>();
    hold(&all[0], 62 * MIB, MIB);
    hold(&all[1], 2 * MIB, 0);
    acquire(&all[2], MIB).await.unwrap();
    assert_eq!(cut_off(&all), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_connection_above_its_share_waits_only_until_a_larger_one_is_cut_off() {
    let all = accounts::<100>();
    hold(&all[0], 24 * MIB, 0);
    hold(&all[1], 20 * MIB, 0);
    hold(&all[2], 20 * MIB, 0);
    acquire(&all[2], MIB).await.unwrap();
    assert_eq!(cut_off(&all), [0]);
}

#[tokio::test(start_paused = true)]
async fn calls_with_short_deadlines_also_cause_a_cut_off() {
    let [large, impatient] = &accounts();
    hold(large, BUDGET, 0);
    let start = Instant::now();
    let deadline = || Instant::now() + Duration::from_millis(450);
    while impatient
        .acquire(Purpose::Response, 40 * MIB, deadline())
        .await
        .is_err()
    {
        assert!(start.elapsed() < Duration::from_secs(2));
    }
}

#[tokio::test(start_paused = true)]
async fn busy_connections_take_turns_without_a_cut_off() {
    let all = accounts::<100>();
    let read = async |account: &Account| {
        for _ in 0..20 {
            let _permit = acquire(account, 8 * MIB).await.unwrap();
            sleep(Duration::from_millis(150)).await;
            account.add(Count::SentBytes, 8 * MIB);
        }
    };
    join_all(all.iter().map(read)).await;
    assert!(cut_off(&all).is_empty());
}

/// Regression: clients whose transactions compared large values were cut off for each other.
#[tokio::test(start_paused = true)]
async fn connections_that_only_wait_for_the_member_take_turns_without_a_cut_off() {
    let all = accounts::<40>();
    let compare = async |account: &Account| {
        let _permit = account.acquire_until(Purpose::Keys, 17 * MIB, None).await;
        sleep(Duration::from_secs(2)).await;
    };
    join_all(all.iter().map(compare)).await;
    assert!(cut_off(&all).is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_purpose_and_the_small_connections_have_a_reserve() {
    let [large, small] = &accounts();
    let _watches = large.charge(Purpose::LongLived, BUDGET);
    assert!(large.try_acquire(Purpose::LongLived, 1).is_none());
    let stages = [Purpose::Call, Purpose::Request, Purpose::Keys, Purpose::Response];
    let _call = stages.map(|purpose| large.try_acquire(purpose, BUDGET / 8).unwrap());
    assert!(large.try_acquire(Purpose::Response, 1).is_none());
    assert!(small.try_acquire(Purpose::Response, MIB).is_some());
}

/// Regression: each new connection filled its share with unread responses, and none had to wait.
#[tokio::test(start_paused = true)]
async fn unread_responses_cannot_use_the_reserve_again_and_again() {
    let accountant = Accountant::new("n1", BUDGET, WAIT);
    let mut unread = Vec::new();
    for _ in 0..60 {
        let account = accountant.open(String::new(), String::new());
        while account.try_acquire(Purpose::Response, MIB).is_some() {
            unread.push(account.charge(Purpose::Response, MIB));
        }
    }
    assert_eq!(accountant.refresh(), 2 * BUDGET);
    let small = accountant.open(String::new(), String::new());
    assert!(small.try_acquire(Purpose::Response, SHARE_BYTES_MIN).is_some());
}

#[tokio::test(start_paused = true)]
async fn the_connection_with_the_least_memory_is_served_first() {
    let [holder, greedy, modest] = &accounts();
    let held = holder.charge(Purpose::Response, BUDGET);
    let mut first = Box::pin(acquire(greedy, BUDGET));
    let mut second = Box::pin(acquire(greedy, BUDGET));
    let mut third = Box::pin(acquire(modest, BUDGET));
    for waiting in [&mut first, &mut second, &mut third] {
        assert!(waiting.now_or_never().is_none());
    }
    drop(held);
    drop(first.await.unwrap());
    let _permit = third.await.unwrap();
    assert!(second.now_or_never().is_none());
}

/// Regression: a small read failed, because the large reads of new connections always came first.
#[tokio::test(start_paused = true)]
async fn a_small_request_precedes_a_large_one_also_with_many_connections() {
    let all = accounts::<1000>();
    let held = all[0].charge(Purpose::Response, BUDGET);
    let _watch = all[2].charge(Purpose::LongLived, 1000);
    let mut large = Box::pin(acquire(&all[1], MIB));
    let mut small = Box::pin(acquire(&all[2], MIB / 5));
    assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());
    held.resize(BUDGET - 2000);
    assert!(small.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_buffers_cuts_off_their_connection_at_once() {
    let all @ [flooding, other] = &accounts();
    let _large = other.charge(Purpose::Request, 2 * BUDGET);
    let _full = flooding.charge(Purpose::Buffer, BUDGET);
    assert!(cut_off(all).is_empty());
    drop(other.charge(Purpose::Buffer, 1));
    assert_eq!(cut_off(all), [0]);
}

/// Regression: each purpose could overdraw the budget by its largest size, and nothing limited their sum.
#[tokio::test(start_paused = true)]
async fn nothing_is_admitted_beyond_the_ceiling() {
    let [large, small] = &accounts();
    let _request = large.try_acquire(Purpose::Request, 170 * MIB).unwrap();
    let keys = large.try_acquire(Purpose::Keys, 256 * MIB).unwrap();
    let rest = ceiling_bytes(BUDGET) - large.accountant().refresh();
    assert!(large.try_acquire(Purpose::Response, rest + 1).is_none());
    let _response = large.try_acquire(Purpose::Response, rest).unwrap();
    let mut waiting = Box::pin(acquire(small, 1));
    assert!((&mut waiting).now_or_never().is_none());
    drop(keys);
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn buffers_beyond_the_ceiling_cut_off_the_largest_connection_at_once() {
    let all @ [medium, largest, small] = &accounts();
    let _keys = medium.try_acquire(Purpose::Keys, 2 * BUDGET).unwrap();
    let rest = ceiling_bytes(BUDGET) - 2 * BUDGET;
    let _response = largest.try_acquire(Purpose::Response, rest - 1).unwrap();
    let _last_byte = small.charge(Purpose::Buffer, 1);
    assert!(cut_off(all).is_empty());
    drop(small.charge(Purpose::Buffer, 1));
    assert_eq!(cut_off(all), [1]);
}

#[tokio::test]
async fn forwarded_calls_of_one_client_share_an_account_until_it_is_cut_off() {
    let accountant = Accountant::new("n1", BUDGET, WAIT);
    let of = |number| accountant.account(ClientId { member: 2, number }, Default::default);
    let first = of(1);
    let permit = of(1).charge(Purpose::Request, 7);
    assert_eq!((first.get(Count::Memory), of(2).get(Count::Memory)), (7, 0));
    accountant.cut_off(&first, Cause::AboveShare);
    let second = of(1);
    drop((first, permit));
    assert!(!second.cut_off.initialized());
    assert_eq!(accountant.clients().len(), 1);
    drop(second);
    assert!(accountant.accounts.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn many_connections_give_a_user_no_advantage() {
    let all @ [large, waiter, many @ ..] = &accounts::<50>();
    for account in many {
        account.user_id.store(2, Ordering::Relaxed);
        hold(account, MIB, 0);
    }
    // Far above the share of a connection, but within that of its user.
    hold(large, 16 * MIB, 0);
    for account in [large, waiter] {
        account.user_id.store(3, Ordering::Relaxed);
    }
    acquire(waiter, 4 * MIB).await.unwrap();
    let cut_off = cut_off(all);
    assert!(cut_off.len() == 5 && cut_off[0] >= 2, "{cut_off:?}");
}

/// Regression: a user kept the whole budget in connections within their minimum share.
#[tokio::test(start_paused = true)]
async fn small_connections_count_for_the_share_of_their_user() {
    let [waiter, many @ ..] = &accounts::<513>();
    for account in many {
        account.user_id.store(2, Ordering::Relaxed);
        hold(account, SHARE_BYTES_MIN, 0);
    }
    waiter.user_id.store(3, Ordering::Relaxed);
    acquire(waiter, 4 * MIB).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unread_responses_and_watches_are_cut_off_within_two_seconds() {
    for (purpose, unfinished) in [(Purpose::Response, 1), (Purpose::LongLived, 0)] {
        let [holder, waiter] = &accounts();
        let _held = (
            holder.charge(purpose, BUDGET),
            holder.count(Count::Unfinished, unfinished),
        );
        let _ = timeout(
            Duration::from_secs(2),
            waiter.acquire_until(purpose, BUDGET, None),
        )
        .await;
        assert!(holder.cut_off.initialized());
    }
}

/// Runs a scan of `bytes`. The scans of a connection share `rate` bytes per second.
async fn scan(account: &Account, mut bytes: u64, rate: u64) {
    let until = Instant::now() + Duration::from_secs(660);
    let _thread = account
        .acquire_until(Purpose::Keys, THREAD_BYTES, Some(until))
        .await
        .unwrap();
    // As in a real scan, the messages follow the admission, and exceed the budget.
    sleep(Duration::from_millis(10)).await;
    let _messages = (
        account.charge(Purpose::Response, 3 * MIB),
        account.count(Count::Unfinished, 1),
    );
    while bytes > 0 {
        sleep(Duration::from_millis(100)).await;
        let sent = bytes.min(rate / 10 / account.get(Count::Unfinished));
        account.add(Count::SentBytes, sent);
        bytes -= sent;
    }
}

/// Regression: the connections of one benchmark were cut off for each other.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn readers_wait_for_each_other_at_any_speed() {
    for (connections, rate) in [
        (1, 32 * MIB),
        (4, 32 * MIB),
        (4, 3 * MIB),
        (4, MIB / 2),
        (64, 8 * MIB),
    ] {
        let accountant = Accountant::new("n1", 4 * BUDGET, WAIT);
        let all = Vec::from_iter((0..connections).map(|_| accountant.open(String::new(), String::new())));
        let run = async |thread: usize| {
            for turn in 0..3 {
                let bytes = (1 + (7 * thread as u64 + 11 * turn) % 25) * MIB;
                // The first connections take all memory before the others start.
                scan(&all[thread * connections / 64], bytes, rate).await;
            }
        };
        join_all((0..64).map(run)).await;
        assert_eq!(
            accountant.clients().len(),
            connections,
            "at {rate} bytes per second"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_keeps_its_connection_if_the_other_call_can_wait() {
    let all @ [reader, waiter] = &accounts();
    let scans = join_all((0..8).map(|_| scan(reader, 2 * MIB, 8 * MIB)));
    let other = async {
        sleep(Duration::from_millis(100)).await;
        acquire(waiter, 40 * MIB).await.unwrap();
    };
    tokio::join!(scans, other);
    assert!(cut_off(all).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_is_cut_off_for_calls_that_give_up_early() {
    for (stated, actual) in [(WAIT / 100, WAIT), (100 * WAIT, WAIT / 3)] {
        let [slow, impatient] = &accounts();
        hold(slow, BUDGET, MIB);
        let start = Instant::now();
        let call = || impatient.acquire(Purpose::Response, 40 * MIB, Instant::now() + stated);
        while !matches!(timeout(actual, call()).await, Ok(Ok(_))) {
            assert!(start.elapsed() < WAIT / 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_is_also_cut_off_for_a_reader_within_its_share() {
    for deadline in [None, Some(4 * WAIT)] {
        let all @ [slow, other] = &accounts();
        hold(slow, 2 * BUDGET, MIB);
        hold(other, 2 * MIB, MIB);
        let until = deadline.map(|deadline| Instant::now() + deadline);
        let call = other.acquire_until(Purpose::Response, MIB, until);
        timeout(4 * WAIT, call).await.unwrap().unwrap();
        assert_eq!(cut_off(all), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_admission_timeout_starts_when_a_client_stops_reading() {
    let [lone] = &accounts();
    let _held = lone.charge(Purpose::Response, BUDGET);
    let mut call = Box::pin(acquire(lone, MIB));
    for _ in 0..10 {
        assert!(timeout(WAIT / 2, &mut call).await.is_err());
        lone.add(Count::SentBytes, MIB);
    }
    timeout(WAIT * 11 / 10, call).await.unwrap().unwrap_err();
}

/// Regression: a task kept the rank of its arrival, so that later ones could precede it forever.
#[tokio::test(start_paused = true)]
async fn later_calls_of_a_connection_do_not_starve_an_earlier_one() {
    let [lone] = &accounts();
    let held = lone.charge(Purpose::Response, 4 * BUDGET);
    let [mut earlier, mut later] = [(); 2].map(|()| Box::pin(acquire(lone, BUDGET)));
    assert!((&mut earlier).now_or_never().is_none());
    held.resize(BUDGET);
    assert!(timeout(WAIT / 5, &mut later).await.is_err());
    drop(held);
    assert!(earlier.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn many_slow_readers_with_one_call_each_do_not_block_a_similar_call() {
    let [waiter, slow @ ..] = &accounts::<9>();
    for account in slow {
        hold(account, 8 * MIB, MIB / 10);
    }
    acquire(waiter, 8 * MIB).await.unwrap();
}
