//! Goal: empty members create no cluster while its data exists, and each new cluster has its own id.
//! Method: each test deletes the data directories of all initial members, and starts them again.

use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, eventually};

use crate::harness::membership::{wait_logged, wait_members, wipe};

fn has_identity(node: &Node) -> bool {
    node.dir.join("IDENTITY").exists()
}

async fn cluster_id(cluster: &Cluster, i: usize) -> u64 {
    cluster.status(i).await.header.unwrap().cluster_id
}

/// The member with the data is a learner, which sends no Raft messages, and which no initial member has in
/// its options.
#[test]
#[ignore = "slow"]
fn an_added_member_prevents_a_new_cluster() {
    let mut cluster = Cluster::serving(2);
    let added = cluster.describe_joiner();
    block_on(async {
        let leader = cluster.nodes[cluster.leader().await].conn();
        let new = &cluster.nodes[added];
        leader
            .add_member(&new.name, &new.peer, &new.client)
            .await
            .unwrap();
        cluster.nodes[added].start();
        cluster.wait_caught_up().await;
        // An empty n2 counts the call of the learner only if the learner has recorded its address.
        eventually("a record of n2", SERVING_PATIENCE, || async {
            let records = std::fs::read(cluster.nodes[added].dir.join("PEERS")).unwrap_or_default();
            let is_recorded = String::from_utf8_lossy(&records).contains(&cluster.nodes[1].peer);
            is_recorded.then_some(()).ok_or(String::new())
        })
        .await;
        let first_id = cluster_id(&cluster, 0).await;
        let caller = cluster.nodes[added].peer.clone();
        (0..2).for_each(|i| wipe(&mut cluster.nodes[i]));
        cluster.nodes[1].start();
        wait_logged(&cluster.nodes[1], &format!("the member at {caller} has data")).await;
        // Only n2 has been called.
        cluster.nodes[added].kill();
        cluster.nodes[0].start();
        wait_logged(&cluster.nodes[0], "n2 has data of the cluster, or was called").await;
        assert!(!cluster.nodes[..2].iter().any(has_identity));

        cluster.nodes[1].kill();
        cluster.nodes[1].start();
        cluster.wait_serving().await;
        let second_id = cluster_id(&cluster, 0).await;
        assert_ne!(first_id, second_id);
        assert_eq!(cluster_id(&cluster, 1).await, second_id);
    });
}

#[test]
#[ignore = "slow"]
fn an_empty_member_joins_through_the_member_that_calls_it() {
    let mut cluster = Cluster::new(3).steady();
    let list = format!("--initial-cluster=n1={}", cluster.nodes[0].peer);
    for node in &mut cluster.nodes {
        node.origin = vec![list.clone(), "--auto-membership".into()];
    }
    block_on(async {
        for (i, members) in ["n1=1", "n1=1 n2=2", "n1=1 n2=2 n3=3"].into_iter().enumerate() {
            cluster.nodes[i].start();
            wait_members(&cluster, members).await;
        }
        cluster.transfer_leader(0, 1).await;
        wipe(&mut cluster.nodes[0]);
        // Without the option, this test would depend on the time at which the call arrives.
        cluster.nodes[0]
            .extra
            .push("--initial-cluster-state=existing".into());
        cluster.nodes[0].start();
        wait_members(&cluster, "n1=4 n2=2 n3=3").await;
    });
}

#[test]
#[ignore = "slow"]
fn the_state_existing_prevents_a_new_cluster() {
    for (option, reason) in [
        (
            "--auto-membership=false",
            "waiting for the member list of the cluster",
        ),
        (
            "--auto-membership",
            "--initial-cluster-state has the state `existing`",
        ),
    ] {
        let mut cluster = Cluster::new(2);
        for node in &mut cluster.nodes {
            node.extra
                .extend([option, "--initial-cluster-state=existing"].map(String::from));
            node.start();
        }
        block_on(wait_logged(&cluster.nodes[0], reason));
        assert!(!cluster.nodes.iter().any(has_identity));
        let (_, status, _) = cluster.nodes[0].kvctl(&["status"]);
        assert!(
            status.contains("waiting") && status.contains("it has no data"),
            "{status}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn an_added_member_joins_with_the_state_existing_and_the_current_members() {
    let mut cluster = Cluster::serving(1);
    cluster.describe_joiner();
    block_on(async {
        let [first, new] = &mut cluster.nodes[..] else {
            unreachable!()
        };
        first
            .conn()
            .add_member(&new.name, &new.peer, &new.client)
            .await
            .unwrap();
        let list = format!("--initial-cluster=n1={},n2={}", first.peer, new.peer);
        new.origin = vec![list, "--initial-cluster-state=existing".into()];
        for _ in 0..2 {
            cluster.nodes[1].start();
            cluster.wait_caught_up().await;
            cluster.nodes[1].kill();
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_with_a_new_token_forms_in_the_place_of_an_old_one() {
    let mut cluster = Cluster::serving(2);
    for (position, node) in cluster.nodes.iter_mut().enumerate() {
        wipe(node);
        node.extra.push("--cluster-token=new".into());
        node.start();
        if position == 0 {
            // The old member calls in the meantime.
            std::thread::sleep(std::time::Duration::from_secs(3));
        }
    }
    block_on(cluster.wait_serving());
}
