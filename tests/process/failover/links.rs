//! Goal: a leader that no follower can call transfers leadership, and the followers report the broken links.
//! Method: a firewall closes the peer port of the leader, whose own connections keep working.

use nezha_api::v1::Role;
use nezha_jepsen::cluster::command::run_with_input;
use nezha_jepsen::cluster::{Cluster, Network, PEER_PORT, SERVING_PATIENCE, block_on, eventually};

/// Waits until member `i` reports exactly one broken link, with all these texts; or none without texts.
async fn wait_report(cluster: &Cluster, i: usize, texts: &[&str]) {
    eventually("the report of the links", SERVING_PATIENCE, || async {
        let links = cluster.status(i).await.unreachable_members;
        let is_expected = match &links[..] {
            [] => texts.is_empty(),
            [link] => !texts.is_empty() && texts.iter().all(|text| link.contains(text)),
            _ => false,
        };
        is_expected.then_some(()).ok_or(format!("{links:?}"))
    })
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_leader_with_a_closed_port_is_replaced_and_reported() {
    let network = Network::new(3, &[]).unwrap();
    let nft = |member, rules: &str| {
        let run = || run_with_input("nft", &["-f", "-"], rules).unwrap();
        network.inside_member(member, run).unwrap();
    };
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network).start_and_serve();
        block_on(async {
            cluster.wait_caught_up().await;
            let old = cluster.leader().await;
            let others = [(old + 1) % 3, (old + 2) % 3];
            let rules = format!(
                "add table ip firewall\n\
                 add chain ip firewall in {{ type filter hook input priority 0; }}\n\
                 add rule ip firewall in tcp dport {PEER_PORT} reject with tcp reset\n"
            );
            nft(old, &rules);
            for i in others {
                let conn = cluster.nodes[i].conn();
                let put = || async { conn.put("key", "value").await.map_err(|s| s.to_string()) };
                eventually("a put", SERVING_PATIENCE, put).await;
                let from = format!("unreachable from {}", cluster.nodes[i].name);
                wait_report(&cluster, i, &[&cluster.nodes[old].name, &from, "refused"]).await;
            }
            eventually("the end of the old role", SERVING_PATIENCE, || async {
                let role = cluster.status(old).await.role();
                (role == Role::Follower).then_some(()).ok_or(format!("{role:?}"))
            })
            .await;
            nft(old, "delete table ip firewall\n");
            for i in others {
                wait_report(&cluster, i, &[]).await;
            }
            cluster.wait_serving().await;
        });
    });
    tested.unwrap();
}
