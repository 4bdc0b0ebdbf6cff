//! Goal: `kvctl clients` shows who holds memory, and one connection cannot take all leases.
//! Method: real clusters with TLS, the Rust client and the real kvctl.

use futures::{StreamExt, stream};
use nezha_api::etcd::{LeaseGrantRequest, WatchCreateRequest};
use nezha_api::v1::lease_service_client::LeaseServiceClient;
use nezha_client::{Client, ClientOptions};
use nezha_jepsen::cluster::{Cluster, Conn, Node, SERVING_PATIENCE, block_on, tls};
use serde_json::Value;

fn client(node: &Node) -> Client {
    let options = ClientOptions {
        timeout: SERVING_PATIENCE,
        dialer: tls::dialer(),
        ..ClientOptions::default()
    };
    Client::connect([&node.client], options).unwrap()
}

#[test]
#[ignore = "slow"]
fn kvctl_lists_the_connections_of_all_members() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        let request = WatchCreateRequest {
            key: "key".into(),
            ..WatchCreateRequest::default()
        };
        let mut watch = client(&cluster.nodes[2]).watch(request);
        watch.next().await.unwrap();
        let (code, out, err) = cluster.nodes[0].kvctl(&["clients", "-w", "json"]);
        assert_eq!(code, 0, "{err}");
        let rows: Vec<Value> = serde_json::from_str(&out).unwrap();
        let watching: Vec<_> = rows.iter().filter(|row| row["watches"] == 1).collect();
        let [row] = watching[..] else { panic!("{out}") };
        assert!(
            row["member"] == "n3" && row["name"] != "" && row["calls_per_second"] == 0,
            "{row}"
        );
        assert!(row["memory_bytes"].as_u64() > Some(50 << 10), "{row}");
        let is_kvctl = |row: &Value| row["member"] == "n2" && row["open_calls"] == 1;
        assert!(rows.iter().any(is_kvctl), "{out}");
    });
}

#[test]
#[ignore = "slow"]
fn a_connection_leaves_leases_for_the_others_also_through_a_follower() {
    // A quarter of the memory fits 8192 leases.
    let options = ["--client-memory-bytes=16MiB"];
    let cluster = Cluster::new(3).steady().with_options(&options).start_and_serve();
    block_on(async {
        let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
        let grant = async |conn: &Conn| {
            let request = LeaseGrantRequest { ttl: 600, id: 0 };
            LeaseServiceClient::new(conn.channel()).grant(request).await
        };
        let greedy = follower.conn();
        let grants = stream::iter(0..8192).map(|_| grant(&greedy)).buffer_unordered(64);
        let refusals: Vec<_> = grants.filter_map(async |grant| grant.err()).collect().await;
        assert!((1024..1100).contains(&refusals.len()), "{}", refusals.len());
        assert!(
            refusals[0].message().contains("too many leases"),
            "{}",
            refusals[0]
        );
        grant(&follower.conn()).await.unwrap();
    });
}
