//! Goal: `kvd recover` creates a new cluster from the directory of one member, or from a copy of it, with all
//! data and revisions.
//! Method: one test loses a majority, and another one copies a directory while the cluster continues to run.
//! Members of the old cluster then try to join.

use std::time::{Duration, Instant};

use nezha_api::v1::GetResponse;
use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, block_on, eventually, retry};

use crate::integrity::older_copy::copy;

pub fn recover(dir: &std::path::Path) -> (i32, String) {
    let (code, out, err) = run(
        &kvd(),
        &["recover", dir.to_str().unwrap()],
        Duration::from_secs(60),
    );
    (code, out + &err)
}

async fn get(conn: &Conn, key: &str) -> GetResponse {
    retry("a linearizable read", || conn.get(key)).await
}

async fn fill(conn: &Conn) -> Vec<GetResponse> {
    for n in 0..200 {
        conn.put_surely(format!("recover/{}", n % 50), vec![n as u8; n * 20])
            .await;
    }
    let mut rows = Vec::new();
    for n in 0..50 {
        rows.push(get(conn, &format!("recover/{n}")).await);
    }
    rows
}

async fn assert_same(conn: &Conn, rows: &[GetResponse]) {
    for (n, row) in rows.iter().enumerate() {
        let found = get(conn, &format!("recover/{n}")).await;
        assert_eq!((&found.value, &found.metadata), (&row.value, &row.metadata));
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_lost_its_majority_starts_again_from_one_member() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        let rows = fill(&cluster.nodes[0].conn()).await;
        cluster.wait_caught_up().await;
        let (code, output) = recover(&cluster.nodes[1].dir);
        assert_eq!(code, 14, "recovery must reject a running member: {output}");
        cluster.kill_all();
        // The index was never flushed, so only the log contains the data.
        let (code, output) = recover(&cluster.nodes[1].dir);
        assert_eq!(code, 0, "{output}");
        // Start with the previous options, including the list of the old members.
        cluster.nodes[1].start();
        let conn = cluster.nodes[1].conn();
        assert_same(&conn, &rows).await;
        let before = get(&conn, "recover/0").await.header.unwrap();
        conn.put_surely("recover/new", "value").await;
        let new = get(&conn, "recover/new").await;
        assert!(
            new.metadata.unwrap().mod_revision > before.revision,
            "revisions must not decrease"
        );
        let members = conn.members().await.unwrap().members;
        assert_eq!(members.len(), 1);

        // A member of the old cluster cannot join, neither with its data nor without.
        cluster.nodes[0].start();
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(conn.members().await.unwrap().members.len(), 1);
        let old = cluster.nodes[0].conn().patience(Duration::from_secs(1));
        assert!(old.get("recover/0").await.is_err());
        cluster.nodes[0].kill();
        // A member that was added can join.
        let at = cluster.describe_joiner();
        cluster.nodes[at].origin[1] = cluster.nodes[1].client.clone();
        let node = &cluster.nodes[at];
        let added = conn
            .add_member(&node.name, &node.peer, &node.client)
            .await
            .unwrap();
        assert_eq!(added.id, 4, "ids of the old members must not be reused");
        cluster.nodes[at].start();
        cluster.wait_node_serving(at).await;
        assert_same(&cluster.nodes[at].conn(), &rows).await;
    });
}

/// Regression: a new member received an empty address of the recovered one, and never joined.
#[test]
#[ignore = "slow"]
fn the_first_member_list_after_a_recovery_has_addresses() {
    let mut cluster = Cluster::serving(1);
    let node = &mut cluster.nodes[0];
    // The addresses are missing for at most 200 ms after the election, so one round can miss the bug.
    for _ in 0..3 {
        node.stop();
        let (code, output) = recover(&node.dir);
        assert_eq!(code, 0, "{output}");
        node.start();
        let started = Instant::now();
        let members = block_on(async {
            loop {
                match node.conn().members().await {
                    Ok(list) => break list.members,
                    Err(error) => assert!(started.elapsed() < SERVING_PATIENCE, "{error:?}"),
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        assert_eq!(members[0].peer_endpoint, node.peer);
        assert_eq!(members[0].client_endpoint, node.client);
    }
}

#[test]
#[ignore = "slow"]
fn a_copied_directory_is_a_backup() {
    let mut cluster = Cluster::serving(3);
    let mut restored = Cluster::new(1);
    block_on(async {
        let rows = fill(&cluster.nodes[0].conn()).await;
        cluster.nodes[2].stop();
        let backup = copy(&cluster.nodes[2].dir);
        cluster.start_all();
        let (code, output) = recover(&backup);
        assert_eq!(code, 0, "{output}");
        // The original cluster keeps running while its restored backup runs on other addresses.
        restored.nodes[0].dir = backup;
        restored.nodes[0].name = "n3".to_owned();
        restored.nodes[0].origin.clear();
        restored.nodes[0].start();
        let conn = restored.nodes[0].conn();
        assert_same(&conn, &rows).await;
        conn.put_surely("recover/0", "restored").await;
        cluster.wait_serving().await;
        assert_same(&cluster.nodes[2].conn(), &rows).await;
        let listed = eventually("its own address in the list", SERVING_PATIENCE, || async {
            let members = conn.members().await.map_err(|s| s.to_string())?.members;
            if members[0].client_endpoint == restored.nodes[0].client {
                Ok(members)
            } else {
                Err(format!("{members:?}"))
            }
        })
        .await;
        assert_eq!(listed.len(), 1);
    });
    cluster.kill_and_check();
}

/// Regression test: a failed recovery had already removed the member from its cluster.
#[test]
#[ignore = "slow"]
fn a_directory_that_cannot_be_recovered_stays_a_member() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        let rows = fill(&cluster.nodes[0].conn()).await;
        cluster.nodes[1].stop();
        let current = cluster.nodes[1].dir.join("CURRENT");
        let sound = std::fs::read(&current).unwrap();
        std::fs::write(&current, "corrupt").unwrap();
        let (code, output) = recover(&cluster.nodes[1].dir);
        assert_eq!(code, 12, "{output}");
        std::fs::write(&current, sound).unwrap();
        cluster.nodes[1].start();
        cluster.wait_serving().await;
        assert_same(&cluster.nodes[1].conn(), &rows).await;
    });
}
