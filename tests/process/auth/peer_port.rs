//! Goal: with authentication on, the peer port serves only members, and only a current user changes a member.
//! Method: strangers and users call the peer ports of running, new and restarted members.

use futures::future::join_all;
use nezha_api::peer::IdentifyRequest;
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_client::Dialer;
use nezha_jepsen::cluster::{Cluster, Conn, Node, SERVING_PATIENCE, block_on, eventually, retry, tls};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tonic::{Code, Status};

use super::scenario;
use super::session::{OK, Session};

/// Returns members with the default options: without TLS, and without `--insecure`.
fn with_defaults(count: usize) -> Cluster {
    Cluster::new(count)
        .plaintext()
        .with_options(&["--insecure=false"])
}

async fn identify(conn: &Conn) -> Result<(), Status> {
    let mut client = PeerServiceClient::new(conn.channel());
    client.identify(IdentifyRequest::default()).await.map(drop)
}

/// Connects to the peer port; with the certificate of the user root, if the member uses TLS.
fn stranger(node: &Node) -> Conn {
    let dialer = if node.tls.is_empty() {
        Dialer::default()
    } else {
        tls::dialer()
    };
    Conn::to(&node.peer, &dialer)
}

async fn assert_closed(node: &Node) {
    let conn = stranger(node);
    for result in [identify(&conn).await, conn.members().await.map(drop)] {
        let status = result.expect_err(&node.name);
        let is_refused = status.message().contains("serves only members");
        assert!(
            is_refused || nezha_api::errors::is_connect_error(&status),
            "{status:?}"
        );
    }
}

async fn enable_authentication(root: &Session) -> Result<(), Status> {
    root.add_user("root").await;
    root.ok("Auth/UserGrantRole", json!({"user": "root", "role": "root"}))
        .await;
    root.call("Auth/AuthEnable", "{}").await.map(drop)
}

#[test]
#[ignore = "slow"]
fn a_new_member_gets_in_but_neither_a_stranger_nor_a_user_with_a_certificate() {
    for cluster in [with_defaults(2).steady(), Cluster::new(2).steady()] {
        scenario(cluster, async |cluster, root, _| {
            let new = cluster.describe_joiner();
            // The new member must find out that the other one is a member too.
            cluster.nodes[new].origin = vec![format!("--join={}", cluster.nodes[1].peer)];
            if cluster.nodes[0].tls.is_empty() {
                cluster.nodes[new].tls.clear();
            }
            let node = &cluster.nodes[new];
            let member =
                json!({"name": node.name, "peer_endpoint": node.peer, "client_endpoint": node.client});
            root.ok("ClusterService/MemberAdd", member).await;
            root.put("key", 0).await;
            cluster.start_all();
            let at_new = root.at(&cluster.nodes[new]);
            retry("a read", || at_new.call("KV/Range", json!({"key": "<key>"}))).await;
            for node in &cluster.nodes {
                root.at(node).check_get("key", OK).await;
                assert_closed(node).await;
            }
        });
    }
}

#[test]
fn enabling_authentication_ends_the_connections_of_strangers() {
    let cluster = with_defaults(1).start_and_serve();
    block_on(async {
        let node = &cluster.nodes[0];
        let socket = tokio::net::TcpStream::connect(&node.peer).await.unwrap();
        let (mut responses, mut requests) = socket.into_split();
        let request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
        requests.write_all(request).await.unwrap();
        responses.peek(&mut [0]).await.unwrap();
        let conn = stranger(node);
        identify(&conn).await.unwrap();
        enable_authentication(&Session::anonymous(node)).await.unwrap();
        identify(&conn).await.unwrap_err();
        let mut sink = tokio::io::sink();
        let closed = tokio::time::timeout(SERVING_PATIENCE, tokio::io::copy(&mut responses, &mut sink));
        closed.await.unwrap().unwrap();
        assert_eq!(
            identify(&stranger(node)).await.unwrap_err().code(),
            Code::Unauthenticated
        );
    });
}

#[test]
#[ignore = "slow"]
fn a_member_that_has_missed_auth_enable_serves_no_stranger() {
    for cluster in [with_defaults(3), Cluster::new(3)] {
        let mut cluster = cluster.start_and_serve();
        block_on(async {
            let leader = cluster.leader().await;
            let away = (leader + 1) % 3;
            cluster.nodes[away].kill();
            enable_authentication(&Session::with_certificate(&cluster.nodes[leader], "root"))
                .await
                .unwrap();
            cluster.kill_all();
            cluster.nodes[away].start();
            let conn = cluster.nodes[away].conn();
            retry("the status", || conn.status()).await;
            assert_closed(&cluster.nodes[away]).await;
            assert_eq!(conn.gc_pause().await.unwrap_err().code(), Code::Unavailable);
        });
    }
}

/// Regression: the member took the other program for a member of 0.5, which proves nothing.
#[test]
#[ignore = "slow"]
fn another_program_on_the_port_of_a_stopped_member_opens_no_peer_port() {
    let mut cluster = with_defaults(3).start_and_serve();
    block_on(async {
        cluster.wait_caught_up().await;
        cluster.nodes[0].stop();
        cluster.kill_all();
        let listener = tokio::net::TcpListener::bind(&cluster.nodes[1].peer)
            .await
            .unwrap();
        cluster.nodes[0].start();
        // The greeting, and then the attempt without one.
        for _ in 0..2 {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await
                .unwrap();
            let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
        }
        let conn = cluster.nodes[0].conn();
        retry("the status", || conn.status()).await;
        assert_closed(&cluster.nodes[0]).await;
    });
}

#[test]
#[ignore = "slow"]
fn members_with_different_secrets_work_but_cannot_enable_authentication() {
    let mut cluster = with_defaults(3);
    for node in &mut cluster.nodes {
        let file = node.dir.with_extension("secret");
        node.extra.push(format!("--peer-secret-file={}", file.display()));
    }
    let mut cluster = cluster.start_and_serve();
    block_on(async {
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_serving().await;
        let refused = enable_authentication(&Session::anonymous(&cluster.nodes[0]))
            .await
            .unwrap_err();
        assert!(refused.message().contains("--peer-secret-file"), "{refused}");
    });
}

/// Regression: a deleted user paused GC on a member that had missed the deletion.
#[test]
#[ignore = "slow"]
fn without_a_leader_a_member_shows_its_state_but_cannot_be_changed() {
    scenario(with_defaults(2), async |cluster, root, _| {
        let root = root.at(&cluster.nodes[0]);
        root.ok("MaintenanceService/GcResume", "{}").await;
        cluster.nodes[1].kill();
        eventually("no leader", SERVING_PATIENCE, || async {
            let read = root.call("KV/Range", json!({"key": "<key>"})).await;
            read.err().ok_or("a read succeeds".to_owned())
        })
        .await;
        let changes = [
            ("MaintenanceService/GcPause", "{}"),
            ("MaintenanceService/GcResume", "{}"),
            ("MaintenanceService/GcRun", "{}"),
            ("MaintenanceService/Purge", "{}"),
            ("MaintenanceService/LogLevel", r#"{"level":"off"}"#),
            ("Maintenance/Defragment", "{}"),
        ];
        let root = &root;
        let refusals = changes.map(|(method, request)| async move {
            let code = root.call(method, request).await.expect_err(method).code();
            assert!(
                [Code::Unavailable, Code::DeadlineExceeded].contains(&code),
                "{method}: {code}"
            );
        });
        let reads = ["Status", "GcStatus", "LogLevel", "Scrub"]
            .map(|method| async move { root.ok(&format!("MaintenanceService/{method}"), "{}").await });
        tokio::join!(join_all(refusals), join_all(reads));
        root.ok("KV/Range", json!({"key": "<key>", "serializable": true}))
            .await;
    });
}
