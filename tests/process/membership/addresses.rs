//! Goal: members and the Rust client resolve a name again if its connection leads to the wrong member or
//! cluster.
//! Method: a relay takes the place of each name. Like a change in DNS, a new target affects only new
//! connections.

use std::time::Duration;

use nezha_api::errors::Reason;
use nezha_client::{Client, ClientOptions};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::auth::session::Session;

/// A name that the test can point to any address.
struct Name {
    addr: String,
    target: watch::Sender<String>,
}

impl Name {
    /// Listens on the host of `target`, so that only the certificate of this member is valid for the name.
    async fn of(target: &str) -> Name {
        let (host, _) = target.split_once(':').unwrap();
        let listener = TcpListener::bind((host, 0)).await.unwrap();
        let name = Name {
            addr: listener.local_addr().unwrap().to_string(),
            target: watch::Sender::new(target.to_owned()),
        };
        let target = name.target.subscribe();
        tokio::spawn(async move {
            while let Ok((mut caller, _)) = listener.accept().await {
                let target = target.borrow().clone();
                if let Ok(mut server) = TcpStream::connect(target).await {
                    tokio::spawn(
                        async move { tokio::io::copy_bidirectional(&mut caller, &mut server).await },
                    );
                }
            }
        });
        name
    }

    fn point_to(&self, target: &str) {
        self.target.send_replace(target.to_owned());
    }
}

/// Starts `cluster` with a name for each peer port.
async fn start_with_names(cluster: &mut Cluster) -> Vec<Name> {
    let (mut names, mut list) = (Vec::new(), Vec::new());
    for node in &mut cluster.nodes {
        let name = Name::of(&node.peer).await;
        node.extra.push(format!("--advertise-peer={}", name.addr));
        list.push(format!("{}={}", node.name, name.addr));
        names.push(name);
    }
    for node in &mut cluster.nodes {
        node.origin = vec![format!("--initial-cluster={}", list.join(","))];
    }
    cluster.start_all();
    cluster.wait_serving().await;
    names
}

async fn put_through_each(cluster: &Cluster) {
    for node in &cluster.nodes {
        let conn = node.conn();
        let put = || async { conn.put("key", "value").await.map_err(|s| s.to_string()) };
        eventually("a put", SERVING_PATIENCE, put).await;
    }
}

/// With TLS, the wrong member fails in the handshake.
#[test]
#[ignore = "slow"]
fn members_that_exchange_their_addresses_elect_a_leader() {
    for mut cluster in [Cluster::new(3).plaintext(), Cluster::new(3)] {
        block_on(async {
            let names = start_with_names(&mut cluster).await;
            cluster.kill_all();
            for (i, name) in names.iter().enumerate() {
                name.point_to(&cluster.nodes[(i + 1) % 3].peer);
            }
            cluster.start_all();
            for node in &cluster.nodes {
                let conn = node.conn();
                eventually("two broken links", SERVING_PATIENCE, || async {
                    let status = conn.status().await.map_err(|s| s.to_string())?;
                    let has_tried_both = status.unreachable_members.len() == 2;
                    has_tried_both.then_some(()).ok_or(format!("{status:?}"))
                })
                .await;
            }
            for (name, node) in names.iter().zip(&cluster.nodes) {
                name.point_to(&node.peer);
            }
            put_through_each(&cluster).await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_follower_forwards_to_the_leader_when_its_name_is_right_again() {
    let mut cluster = Cluster::new(3).plaintext().steady();
    block_on(async {
        let names = start_with_names(&mut cluster).await;
        let leader = cluster.leader().await;
        let (follower, other) = (&cluster.nodes[(leader + 1) % 3], &cluster.nodes[(leader + 2) % 3]);
        // Large messages have their own connection, which is not open yet.
        let conn = follower.conn();
        let value = "v".repeat(100 << 10);
        names[leader].point_to(&other.peer);
        let status = conn.put("key", value.clone()).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
        assert!(nezha_api::errors::is_safe_to_retry(&status), "{status}");
        names[leader].point_to(&cluster.nodes[leader].peer);
        let put = || async { conn.put("key", value.clone()).await.map_err(|s| s.to_string()) };
        eventually("a forwarded put", SERVING_PATIENCE, put).await;
    });
}

fn client(endpoint: &str) -> Client {
    let options = ClientOptions {
        sync_interval: None,
        timeout: Duration::from_secs(2),
        ..ClientOptions::default()
    };
    Client::connect([endpoint], options).unwrap()
}

#[test]
#[ignore = "slow"]
fn the_client_writes_nothing_to_another_cluster_and_returns_to_its_own() {
    let mut cluster = Cluster::new(1).plaintext();
    let other = Cluster::new(1).plaintext().start_and_serve();
    block_on(async {
        let name = Name::of(&cluster.nodes[0].client).await;
        let node = &mut cluster.nodes[0];
        node.origin = vec![format!("--initial-cluster=n1={}", node.peer)];
        node.extra.push(format!("--advertise-client={}", name.addr));
        node.start();
        let client = client(&name.addr);
        let put = || async {
            let put = client.put("key", "value").await;
            put.map_err(|error| error.to_string())
        };
        eventually("the first put", SERVING_PATIENCE, put).await;
        name.point_to(&other.nodes[0].client);
        node.kill();
        eventually("a rejected put", SERVING_PATIENCE, || async {
            let put = client.put("key", "value").await;
            let error = put.expect_err("the other cluster has accepted the put");
            let is_refused = error.reason() == Some(Reason::WrongMember);
            is_refused.then_some(()).ok_or(error.to_string())
        })
        .await;
        node.start();
        name.point_to(&node.client);
        eventually("a put", SERVING_PATIENCE, put).await;
        assert!(!other.nodes[0].conn().get("key").await.unwrap().found);
    });
}

#[test]
fn the_client_leaves_a_connection_to_the_wrong_member() {
    let mut cluster = Cluster::new(2).plaintext();
    block_on(async {
        let name = Name::of(&cluster.nodes[0].client).await;
        name.point_to(&cluster.nodes[1].client);
        cluster.nodes[0]
            .extra
            .push(format!("--advertise-client={}", name.addr));
        start_with_names(&mut cluster).await;
        let client = client(&name.addr);
        let status = || async { client.status(&name.addr).await.map_err(|error| error.to_string()) };
        assert_eq!(
            eventually("a status", SERVING_PATIENCE, status).await.1.name,
            "n2"
        );
        name.point_to(&cluster.nodes[0].client);
        eventually("the status of n1", SERVING_PATIENCE, || async {
            client.member_list().await.map_err(|error| error.to_string())?;
            let (_, status) = status().await?;
            (status.name == "n1").then_some(()).ok_or(status.name)
        })
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn an_outdated_peer_address_of_the_leader_is_not_recorded() {
    let mut cluster = Cluster::new(3).steady().plaintext().start_and_serve();
    block_on(async {
        cluster.nodes[0].stop();
        cluster.nodes[0].origin.clear();
        cluster.nodes[0].extra.push("--advertise-peer=127.0.0.1:1".into());
        cluster.nodes[0].start();
        cluster.wait_serving().await;
        for leader in [0, 1] {
            cluster.transfer_leader(1, leader).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let members = cluster.nodes[1].conn().members().await.unwrap().members;
        assert_eq!(members[0].peer_endpoint, cluster.nodes[0].peer);
        put_through_each(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_new_member_calls_the_address_that_the_operator_has_set() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].origin = vec![
        "--initial-cluster=n1=127.0.0.1:1".into(),
        "--advertise-peer=127.0.0.1:1".into(),
    ];
    let mut cluster = cluster.start_and_serve();
    cluster.describe_joiner();
    block_on(async {
        let [first, new] = &cluster.nodes[..] else {
            unreachable!()
        };
        let update = serde_json::json!({"ID": 1, "peerURLs": [format!("https://{}", first.peer)]});
        Session::with_certificate(first, "root")
            .ok("Cluster/MemberUpdate", update)
            .await;
        first
            .conn()
            .add_member(&new.name, &new.peer, &new.client)
            .await
            .unwrap();
        cluster.nodes[1].start();
        put_through_each(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn tools_notice_a_stopped_member_whose_address_leads_to_another_one() {
    let cluster = Cluster::new(3);
    let option = format!("--advertise-client={}", cluster.nodes[0].client);
    let mut cluster = cluster.with_options(&[&option]).start_and_serve();
    block_on(eventually("the recorded addresses", SERVING_PATIENCE, || async {
        let members = cluster.nodes[0]
            .conn()
            .members()
            .await
            .map_err(|error| error.to_string())?
            .members;
        let is_recorded = members
            .iter()
            .all(|member| member.client_endpoint == cluster.nodes[0].client);
        is_recorded.then_some(()).ok_or(format!("{members:?}"))
    }));
    cluster.nodes[2].stop();
    for command in [&["check", "replicas"][..], &["health", "--cluster"], &["clients"]] {
        let (code, output, error) = cluster.nodes[0].kvctl(command);
        assert!(
            code != 0 && format!("{output}{error}").contains("n1 cannot reach n3"),
            "{output}{error}"
        );
    }
}
