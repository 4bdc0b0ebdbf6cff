//! Goal: no write fails or takes effect twice when the leader is lost. (I10)
//! Method: each kind of write runs in a loop at both followers, and checks each response against the number
//! of its round. Rust clients write to the leader. The leader is then killed, paused, cut off or replaced.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::future::join_all;
use nezha_api::v1::ScanRequest;
use nezha_client::{Client, ClientOptions};
use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::{CALL_PATIENCE, Cluster, Network, SERVING_PATIENCE, block_on, eventually, tls};
use rustix::process::Signal;
use serde_json::json;

use super::write_ids::wait_for_ids;
use crate::auth::session::{Session, encode, number};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    Cut,
    Transfer,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Put,
    EtcdPut,
    Delete,
    Txn,
    Lease,
    Lock,
    User,
    /// A put of the Rust client, on a pipeline or not.
    Client(bool),
}

/// Returns a value that is too large for the index.
fn value(n: u64) -> String {
    encode(&format!("{n:02000}"))
}

struct Writer {
    kind: Kind,
    /// Unique in the test.
    id: u64,
    session: Session,
    client: Client,
    rounds: AtomicU64,
}

impl Writer {
    /// Runs one round, whose responses differ if a write is lost or repeated.
    async fn write(&self, round: u64, shared_key: &str) {
        let session = &self.session;
        let name = format!("w{}", self.id);
        let key = encode(&name);
        let lease = self.id << 32 | round;
        let version = match self.kind {
            Kind::Client(_) => {
                let put = self.client.put(name, "value").await.unwrap();
                return self.check_put(&key, round, put.mod_revision).await;
            }
            Kind::Put => {
                let put = session.ok("KvService/Put", json!({"key": key})).await;
                return self.check_put(&key, round, number(&put["mod_revision"])).await;
            }
            Kind::EtcdPut => {
                let put = json!({"key": key, "value": value(round), "prev_kv": true});
                let previous = &session.ok("KV/Put", put).await["prev_kv"];
                assert!(round == 1 || previous["value"] == value(round - 1), "{previous}");
                number(&previous["version"]) + 1
            }
            Kind::Delete => {
                session.ok("kv/put", json!({"key": key})).await;
                let deleted = session.ok("KV/DeleteRange", json!({"key": key})).await;
                number(&deleted["deleted"]) * round
            }
            Kind::Txn => return self.increment(shared_key).await,
            Kind::Lease | Kind::Lock => {
                let granted = session
                    .ok("Lease/LeaseGrant", json!({"ID": lease, "TTL": 600}))
                    .await;
                assert_eq!((number(&granted["ID"]), number(&granted["TTL"])), (lease, 600));
                if matches!(self.kind, Kind::Lock) {
                    let lock = session
                        .ok("Lock/Lock", json!({"name": shared_key, "lease": lease}))
                        .await;
                    session.ok("Lock/Unlock", json!({"key": lock["key"]})).await;
                }
                session.ok("Lease/LeaseRevoke", json!({"ID": lease})).await;
                round
            }
            Kind::User => {
                session
                    .ok(
                        "Auth/UserAdd",
                        json!({"name": name, "options": {"no_password": true}}),
                    )
                    .await;
                session.ok("Auth/UserDelete", json!({"name": name})).await;
                round
            }
        };
        assert_eq!(version, round, "{:?}", self.kind);
    }

    /// Reads only in some rounds, so that the fault usually meets a write.
    async fn check_put(&self, key: &str, round: u64, revision: u64) {
        if round.is_multiple_of(5) {
            let found = &self.session.ok("KV/Range", json!({"key": key})).await["kvs"][0];
            let found = (number(&found["version"]), number(&found["mod_revision"]));
            assert_eq!(found, (round, revision), "{:?}", self.kind);
        }
    }

    /// Increments a counter of two writers, whose value is its version. The leader needs several attempts
    /// if the compared value changes during the call.
    async fn increment(&self, key: &str) {
        let mut count = 0;
        loop {
            let compare = match count {
                0 => json!({"key": key, "target": "VERSION", "version": 0}),
                _ => json!({"key": key, "target": "VALUE", "value": value(count)}),
            };
            let read = json!({"request_range": {"key": key}});
            let put = json!({"request_put": {"key": key, "value": value(count + 1)}});
            let txn = json!({"compare": [compare], "success": [read, put], "failure": [read]});
            let response = self.session.ok("KV/Txn", txn).await;
            let found = &response["responses"][0]["response_range"]["kvs"][0];
            let version = number(&found["version"]);
            assert!(version == 0 || found["value"] == value(version), "{found}");
            assert_eq!(response["succeeded"] == true, version == count, "{response}");
            if std::mem::replace(&mut count, version) == version {
                return;
            }
        }
    }
}

/// Waits until each writer has completed five more rounds.
async fn wait_rounds(writers: &[Writer]) {
    let rounds = || Vec::from_iter(writers.iter().map(|writer| writer.rounds.load(Ordering::Relaxed)));
    let before = rounds();
    eventually("five more rounds", SERVING_PATIENCE, || async {
        let is_done = rounds()
            .iter()
            .zip(&before)
            .all(|(now, before)| *now >= before + 5);
        is_done
            .then_some(())
            .ok_or(format!("{before:?}, then {:?}", rounds()))
    })
    .await;
}

async fn lose_leader(network: &Network, cluster: &mut Cluster, fault: Fault) {
    use Kind::*;
    let leader = cluster.leader().await;
    let endpoints = Vec::from_iter((0..3).map(|i| cluster.nodes[(leader + i) % 3].client.clone()));
    let mut writers = Vec::new();
    for kind in [
        Put,
        EtcdPut,
        Delete,
        Txn,
        Lease,
        Lock,
        User,
        Client(true),
        Client(false),
    ] {
        for follower in cluster.others(leader) {
            let options = ClientOptions {
                pipelined: matches!(kind, Client(true)),
                timeout: CALL_PATIENCE,
                dialer: tls::dialer(),
                ..ClientOptions::default()
            };
            writers.push(Writer {
                kind,
                id: 100 * fault as u64 + writers.len() as u64,
                session: Session::anonymous(follower).with_header("grpc-timeout", "20S"),
                client: nezha_client::Client::connect(&endpoints, options).unwrap(),
                rounds: AtomicU64::new(0),
            });
        }
    }
    let is_stopped = AtomicBool::new(false);
    let shared_key = encode(&format!("{fault:?}"));
    let load = join_all(writers.iter().map(async |writer| {
        while !is_stopped.load(Ordering::Relaxed) {
            writer
                .write(writer.rounds.load(Ordering::Relaxed) + 1, &shared_key)
                .await;
            writer.rounds.fetch_add(1, Ordering::Relaxed);
        }
    }));
    let inject = async {
        wait_rounds(&writers).await;
        match fault {
            Fault::Kill => cluster.nodes[leader].kill(),
            Fault::Pause => cluster.nodes[leader].process().signal(Signal::STOP),
            Fault::Cut => network.cut_all(&network.links_of(leader)).unwrap(),
            Fault::Transfer => cluster.transfer_leader(leader, (leader + 1) % 3).await,
        }
        wait_rounds(&writers).await;
        // The old leader receives the first copies only now.
        network.heal_all().unwrap();
        cluster.start_all();
        cluster.nodes[leader].process().signal(Signal::CONT);
        cluster.wait_serving().await;
        wait_rounds(&writers).await;
        is_stopped.store(true, Ordering::Relaxed);
    };
    tokio::join!(load, inject);
    let counter = writers[0]
        .session
        .ok("KV/Range", json!({"key": shared_key}))
        .await;
    let increments = writers.iter().filter(|writer| matches!(writer.kind, Txn));
    let increments: u64 = increments
        .map(|writer| writer.rounds.load(Ordering::Relaxed))
        .sum();
    assert_eq!(number(&counter["kvs"][0]["version"]), increments);
}

#[test]
#[ignore = "needs root"]
fn no_write_fails_or_is_repeated_when_the_leader_is_lost() {
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network).start_and_serve();
        block_on(async {
            wait_for_ids(&cluster).await;
            for fault in [Fault::Kill, Fault::Pause, Fault::Cut, Fault::Transfer] {
                println!("{fault:?}");
                lose_leader(&network, &mut cluster, fault).await;
            }
        });
    });
    tested.unwrap();
}

#[test]
#[ignore = "slow"]
fn kvctl_loads_each_row_once_when_its_member_is_killed() {
    let mut cluster = Cluster::serving_steadily(3);
    let file = cluster.root().join("rows");
    let row = |n| format!("{}\n", json!({"key": format!("{n:05}"), "value": "value"}));
    std::fs::write(&file, String::from_iter((0..30_000).map(row))).unwrap();
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let endpoints = Vec::from_iter((0..3).map(|i| &*cluster.nodes[(leader + i) % 3].client)).join(",");
        let load = std::thread::spawn(move || {
            let args = ["--endpoints", &endpoints, "load", file.to_str().unwrap()];
            run(&program("kvctl"), &args, SERVING_PATIENCE)
        });
        let conn = cluster.nodes[(leader + 1) % 3].conn();
        while !load.is_finished() && !conn.get("00000").await.unwrap().found {}
        cluster.nodes[leader].kill();
        let (code, _, error) = load.join().unwrap();
        assert_eq!(code, 0, "{error}");
        let (rows, _) = conn.scan(ScanRequest::default()).await.unwrap();
        assert_eq!(rows.len(), 30_000);
        assert!(rows.iter().all(|row| row.metadata.unwrap().version == 1));
    });
}
