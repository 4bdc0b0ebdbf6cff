//! Goal: a snapshot is received completely or not at all, whatever happens to its connections. A transfer
//! restarts only if the receiver has lost the staged chunks. Method: the real client and a real server over
//! loopback, with injected faults for each connection. The tests compare numbers of chunks and connections,
//! and no durations except the minimum that a rate limit or a pause enforces.

mod member;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use nezha_api::peer;
use nezha_api::peer::snapshot_part::Part;
use nezha_api::peer::snapshot_response::Progress;
use nezha_vlog::fs::{CrashFs, Fs};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::storage::RaftStateMachine;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::chunker::CHUNK_BYTES;
use super::send_window::WINDOW_CHUNKS;
use super::sender::RETRY_PAUSE;
use super::{SnapshotResponses, TransferLimits, TransferTimeouts, chunk_checksum, part, response};
use crate::log::catch_up_limiter::CatchUpLimiter;
use crate::log::purge_relay::PurgeRelay;
use crate::network::NetworkFactory;
use crate::tests::{Storage, put, run};
use crate::types::{self, Vote};
use member::{Accept, CorruptField, Fault, TestMember, identity, serve, serve_member, vote};

/// Number of values of the sender.
const VALUES: u64 = 300;
const VALUE_BYTES: usize = 100_000;
const CHUNKS: u64 = (VALUES as usize * VALUE_BYTES).div_ceil(CHUNK_BYTES) as u64;

/// Long enough for a busy machine. They expire only if a test fails.
pub(crate) const TIMEOUTS: TransferTimeouts = TransferTimeouts {
    keep_alive: Duration::from_millis(100),
    progress: Duration::from_secs(60),
    idle: Duration::from_secs(150),
};

async fn sender() -> Storage {
    let mut node = Storage::open(CrashFs::new(), Arc::default());
    let entries = (0..VALUES)
        .map(|index| {
            let key = format!("key{index:05}");
            put(1, index, key.as_bytes(), &vec![index as u8; VALUE_BYTES])
        })
        .collect();
    node.append(entries).await.await.unwrap().unwrap();
    node.apply_to(VALUES - 1).await;
    node
}

fn receiver() -> Storage {
    Storage::open(CrashFs::new(), Arc::default())
}

/// Returns the network of member 1.
pub(crate) fn network(limits: TransferLimits) -> NetworkFactory {
    NetworkFactory::new(
        identity(1),
        &crate::RaftSettings::default(),
        limits,
        nezha_transport::Dialer::default(),
        PurgeRelay::new(0),
        crate::leadership::contact::LeaderContact::new(crate::Timing::default()),
    )
}

/// Sends a new snapshot in one call, as openraft does.
async fn send(node: &mut Storage, addr: &str, limits: TransferLimits) -> Result<Vote, String> {
    let snapshot = node.machine.get_current_snapshot().await.unwrap().unwrap();
    let mut network = network(limits);
    let peer = types::MemberAddrs {
        peer_addr: addr.to_owned(),
        ..types::MemberAddrs::default()
    };
    let mut client = network.new_snapshot_client(2, &peer).await;
    let option = RPCOption::new(Duration::from_secs(1));
    let sent = client
        .full_snapshot(vote(3), snapshot, futures::future::pending(), option)
        .await;
    sent.map(|response| response.vote).map_err(|e| format!("{e:?}"))
}

pub(crate) fn unlimited(timeouts: TransferTimeouts) -> TransferLimits {
    TransferLimits::new(0, timeouts, CatchUpLimiter::new())
}

fn values(store: &nezha_store::Store) -> BTreeMap<Vec<u8>, Vec<u8>> {
    crate::tests::values(&store.reader().super_version())
}

/// Sends a snapshot in one call that must succeed, and compares the stores.
async fn transfers(timeouts: TransferTimeouts, faults: &[Fault]) -> Arc<TestMember> {
    let mut node = sender().await;
    let member = TestMember::new(receiver(), timeouts, 3, faults);
    let addr = serve_member(&member).await;
    let vote_after = send(&mut node, &addr, unlimited(timeouts)).await;
    assert_eq!(vote_after, Ok(vote(3)));
    assert!(values(&member.store) == node.values(), "the same bytes");
    member.store.delete_obsolete_files().unwrap();
    member
}

#[test]
fn a_transfer_continues_after_each_disconnect() {
    run(async {
        let chunks_before_disconnect = [1, 5, 0, 9, 2];
        let faults = chunks_before_disconnect.map(Fault::Disconnect);
        let member = transfers(TIMEOUTS, &faults).await;
        let arrived = member.arrived();
        assert_eq!(
            arrived.len(),
            chunks_before_disconnect.len() + 1,
            "one connection per disconnect, and the last one"
        );
        // Each connection continues exactly after the staged chunks: every chunk that arrived before the
        // disconnect.
        let all: Vec<u64> = arrived.concat();
        assert_eq!(all, (0..CHUNKS).collect::<Vec<_>>());
        assert_eq!(member.stores(), vec![2], "staged once: store 2 replaced store 1");
    });
}

/// Regression: the sender repeated the chunk that the receiver was writing, and the transfer failed.
#[test]
fn a_new_connection_continues_after_the_chunk_that_is_being_written() {
    // Sleeps in this test wait until all tasks are idle, because they share one thread.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let member = TestMember::new(receiver(), TIMEOUTS, 3, &[]);
        let connect = async || {
            let (parts, stream) = mpsc::channel(2);
            let header = peer::SnapshotHeader {
                vote: Some(types::codec::vote_to_peer(&vote(3))),
                ..Default::default()
            };
            parts.try_send(Ok(part(Part::Header(header)))).unwrap();
            let responses = member
                .clone()
                .accept(1, Box::pin(ReceiverStream::new(stream)))
                .await;
            (parts, responses.unwrap().next().await.unwrap().unwrap().progress)
        };
        let (parts, _) = connect().await;
        // The only blocking thread opens the staged store, and then stands for a slow disk.
        tokio::task::spawn_blocking(|| {}).await.unwrap();
        let (_release, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        let chunk = peer::SnapshotChunk {
            checksum: chunk_checksum(0, b""),
            ..Default::default()
        };
        parts.try_send(Ok(part(Part::Chunk(chunk)))).unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert_eq!(connect().await.1, Some(Progress::Staged(1)));
    });
}

#[test]
fn a_corrupt_chunk_is_rejected_and_sent_again() {
    run(async {
        let faults = [
            Fault::Corrupt(0, CorruptField::Data),
            Fault::Corrupt(2, CorruptField::Data),
            Fault::Corrupt(2, CorruptField::Checksum),
            Fault::Corrupt(CHUNKS - 1, CorruptField::Data),
        ];
        let member = transfers(TIMEOUTS, &faults).await;
        let arrived = member.arrived();
        let firsts: Vec<Option<u64>> = arrived.iter().map(|chunks| chunks.first().copied()).collect();
        assert_eq!(firsts, [0, 0, 2, 2, CHUNKS - 1].map(Some));
        assert_eq!(member.stores(), vec![2], "staged once");
    });
}

#[test]
fn a_transfer_without_progress_is_aborted_and_not_installed() {
    run(async {
        let timeouts = TransferTimeouts {
            progress: Duration::from_secs(2),
            ..TIMEOUTS
        };
        let mut node = sender().await;
        let member = TestMember::new(
            receiver(),
            TIMEOUTS,
            3,
            &[Fault::Corrupt(4, CorruptField::Data); 10_000],
        );
        let addr = serve_member(&member).await;
        let error = send(&mut node, &addr, unlimited(timeouts)).await.unwrap_err();
        assert!(error.contains("made no progress"), "{error}");
        assert!(error.contains("4 of"), "chunks 0 to 3 were staged: {error}");
        assert!(values(&member.store).is_empty());
    });
}

#[test]
fn a_restarted_receiver_gets_a_new_transfer() {
    run(async {
        let mut node = sender().await;
        let member = TestMember::new(receiver(), TIMEOUTS, 3, &[Fault::Restart(12)]);
        let addr = serve_member(&member).await;
        let error = send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap_err();
        assert!(
            error.contains("unknown snapshot transfer") && error.contains("Network"),
            "{error}"
        );
        assert!(values(&member.store).is_empty());
        send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap();
        assert!(values(&member.store) == node.values(), "the same bytes");
    });
}

#[test]
fn no_chunk_is_sent_until_the_snapshot_fits() {
    run(async {
        let mut node = sender().await;
        let storage = receiver();
        let fs = storage.fs.clone();
        fs.fill(VALUES * VALUE_BYTES as u64 / 2);
        let member = TestMember::new(storage, TIMEOUTS, 3, &[]);
        let addr = serve_member(&member).await;
        let started = tokio::time::Instant::now();
        let error = send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap_err();
        assert!(started.elapsed() >= RETRY_PAUSE);
        assert!(error.contains("waits until gc has freed"), "{error}");
        assert_eq!((member.arrived(), member.stores()), (vec![vec![]], vec![1]));
        fs.set_capacity(None);
        send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap();
        assert!(values(&member.store) == node.values(), "the same bytes");
    });
}

#[test]
fn an_index_of_deleted_keys_needs_no_space_on_the_receiver() {
    run(async {
        let node = receiver();
        let dir = node.store.data().index_dir(1);
        node.fs.create_dir_all(&dir).unwrap();
        let table = node.fs.create(&dir.join("deleted.sst")).unwrap();
        table.write_all_at(&[0; 4096], 0).unwrap();
        assert!(node.store.disk_usage().index_bytes().unwrap() >= 4096);
        assert_eq!(node.store.disk_usage().staged_bytes(), 0);
    });
}

#[test]
fn an_unreachable_receiver_fails_after_one_connection() {
    run(async {
        let mut node = sender().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        drop(listener);
        let error = send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap_err();
        assert!(error.contains("Unreachable"), "{error}");
        assert!(
            node.store.snapshot_pins().log_indices(|_| None).is_empty(),
            "no log entries stay pinned"
        );
    });
}

#[test]
fn a_transfer_to_a_hanging_receiver_ends_when_its_pin_is_revoked() {
    run(async {
        let mut node = sender().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let store = node.store.clone();
        let pins = store.reader().reader_pins();
        let revoke = async {
            let connection = listener.accept().await.unwrap();
            let reader = pins.list().remove(0);
            assert_eq!(reader.receiver, Some(2));
            pins.revoke(reader.id);
            connection
        };
        let (sent, _connection) = tokio::join!(send(&mut node, &addr, unlimited(TIMEOUTS)), revoke);
        let error = sent.unwrap_err();
        assert!(error.contains("disk almost full"), "{error}");
        while !pins.list().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn a_receiver_with_a_higher_vote_rejects_the_snapshot() {
    run(async {
        let mut node = sender().await;
        let member = TestMember::new(receiver(), TIMEOUTS, 4, &[]);
        let addr = serve_member(&member).await;
        assert_eq!(
            send(&mut node, &addr, unlimited(TIMEOUTS)).await,
            Ok(vote(4)),
            "openraft steps down"
        );
        assert_eq!((member.arrived(), member.stores()), (vec![vec![]], vec![1]));
    });
}

/// Waits until `holds` returns true, at most one minute.
async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(60), waiting).await;
    assert!(waited.is_ok(), "timed out waiting until {what}");
}

/// Starts a transfer, and cancels it after some chunks.
async fn abandon(node: &mut Storage, member: &Arc<TestMember>, addr: &str) {
    let begun = member.connections.load(Ordering::Relaxed);
    let some_arrived = || matches!(member.arrived.lock().get(&begun), Some(chunks) if chunks.len() > 3);
    let limits = TransferLimits::new(4 << 20, TIMEOUTS, CatchUpLimiter::new());
    tokio::select! {
        sent = send(node, addr, limits) => panic!("{sent:?}"),
        () = eventually("some chunks have arrived", some_arrived) => {}
    }
}

#[test]
fn an_abandoned_transfer_is_removed_after_the_idle_timeout() {
    run(async {
        let timeouts = TransferTimeouts {
            idle: Duration::from_secs(3),
            ..TIMEOUTS
        };
        let mut node = sender().await;
        let member = TestMember::new(receiver(), timeouts, 3, &[]);
        let addr = serve_member(&member).await;
        abandon(&mut node, &member, &addr).await;
        assert_eq!(
            member.store.reader().super_version().index().state().applied,
            None
        );
        eventually("the staged store is deleted", || member.stores() == vec![1]).await;
    });
}

/// Regression: until the idle timeout, the member reported the transfer and kept its disk space, although it
/// had caught up from the new leader's log.
#[test]
fn the_transfer_of_a_deposed_leader_is_removed() {
    run(async {
        let mut node = sender().await;
        let member = TestMember::new(receiver(), TIMEOUTS, 3, &[]);
        let addr = serve_member(&member).await;
        abandon(&mut node, &member, &addr).await;
        member.follow(4);
        eventually("the staged store is deleted", || member.stores() == vec![1]).await;
    });
}

#[test]
fn a_new_transfer_replaces_an_abandoned_one() {
    run(async {
        let mut node = sender().await;
        let member = TestMember::new(receiver(), TIMEOUTS, 3, &[]);
        let addr = serve_member(&member).await;
        abandon(&mut node, &member, &addr).await;
        send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap();
        assert!(values(&member.store) == node.values(), "the same bytes");
        eventually("the abandoned and the old store are deleted", || {
            member.store.delete_obsolete_files().unwrap();
            member.stores() == vec![3]
        })
        .await;
    });
}

#[test]
fn the_sender_never_exceeds_the_window() {
    run(async {
        let mut node = sender().await;
        let accept: Accept = Arc::new(|_, mut parts| {
            let serving = async move {
                let (responses, stream) = mpsc::channel(64);
                tokio::spawn(async move {
                    let respond = |progress| responses.send(Ok(response(progress)));
                    let mut acknowledged = 0;
                    let mut full = 0;
                    let mut next = 0;
                    while let Some(part) = parts.next().await {
                        match part.unwrap().part.unwrap() {
                            Part::Header(_) => respond(Progress::Staged(0)).await.unwrap(),
                            Part::Chunk(chunk) => {
                                assert_eq!(chunk.number, next);
                                next += 1;
                                if next < acknowledged + WINDOW_CHUNKS as u64 {
                                    continue;
                                }
                                full += 1;
                                assert_eq!(next, acknowledged + WINDOW_CHUNKS as u64, "the window");
                                // A further chunk would arrive within this time.
                                let rest =
                                    tokio::time::timeout(Duration::from_millis(50), parts.next()).await;
                                let idle = matches!(
                                    &rest,
                                    Err(_)
                                        | Ok(Some(Ok(peer::SnapshotPart {
                                            part: Some(Part::KeepAlive(_))
                                        })))
                                );
                                assert!(idle, "{rest:?}");
                                acknowledged += 3;
                                respond(Progress::Staged(acknowledged)).await.unwrap();
                            }
                            Part::KeepAlive(_) => {}
                            Part::End(_) => {
                                assert!(full > 3 && next == CHUNKS);
                                respond(Progress::Done(crate::types::codec::vote_to_peer(&vote(3))))
                                    .await
                                    .unwrap();
                            }
                        }
                    }
                });
                let responses: SnapshotResponses = Box::pin(ReceiverStream::new(stream));
                Ok(responses)
            };
            serving.boxed()
        });
        let addr = serve(identity(2), accept).await;
        assert_eq!(send(&mut node, &addr, unlimited(TIMEOUTS)).await, Ok(vote(3)));
    });
}

#[test]
fn the_rate_limit_is_respected() {
    run(async {
        let mut node = sender().await;
        let member = TestMember::new(receiver(), TIMEOUTS, 3, &[]);
        let addr = serve_member(&member).await;
        let rate = 60 << 20;
        let started = std::time::Instant::now();
        send(
            &mut node,
            &addr,
            TransferLimits::new(rate, TIMEOUTS, CatchUpLimiter::new()),
        )
        .await
        .unwrap();
        // The sender does not wait after the last chunk, and the rate limit allows a small burst at the
        // start.
        let waited_for = (CHUNKS - 1) * CHUNK_BYTES as u64;
        let least = waited_for as f64 / rate as f64 - 0.1;
        assert!(started.elapsed().as_secs_f64() >= least, "{least} s");
        assert!(values(&member.store) == node.values(), "the same bytes");
    });
}

#[test]
fn corrupt_records_are_never_sent() {
    run(async {
        let mut node = sender().await;
        let super_version = node.store.reader().super_version();
        let entry = super_version.index().get(b"key00150").unwrap().unwrap();
        let nezha_store::index::ValueLocation::At(at) = entry.location else {
            panic!("{entry:?}")
        };
        drop(super_version);
        let log = node.store.data().log_dir();
        let file = log.join(format!("{:016x}.log", at.segment.get()));
        assert!(node.fs.exists(&file).unwrap(), "{file:?}");
        assert!(node.fs.flip_bit(&file, at.offset + 1000, 3));
        let member = TestMember::new(receiver(), TIMEOUTS, 3, &[]);
        let addr = serve_member(&member).await;
        let error = send(&mut node, &addr, unlimited(TIMEOUTS)).await.unwrap_err();
        assert!(
            error.contains("00001.log") && error.contains("Unreachable"),
            "{error}"
        );
        assert!(values(&member.store).is_empty());
    });
}
