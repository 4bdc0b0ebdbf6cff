//! Goal: a read replica serves reads and watches, never becomes a voter, and blocks no change of the voters.
//! Method: the tests add one with `--auto-membership` or with kvctl, and compare the members after each step.

use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, eventually};

use crate::api::watches::WatchStream;
use crate::harness::membership::{describe, resize, wait_logged, wait_members, wipe};
use crate::operations::monitoring::http;

/// Position of the read replica in [`with_reader`].
const READER: usize = 4;

/// Starts three voters and the read replica `reader`, with `--auto-membership`. The node m-3 is not started.
fn with_reader() -> Cluster {
    let mut cluster = describe(3, 5);
    let reader = &mut cluster.nodes[READER];
    let metrics = format!("--listen-metrics-urls=http://{}", metrics_addr(reader));
    reader.name = "reader".into();
    reader
        .extra
        .retain(|option| !option.starts_with("--cluster-size-from"));
    reader.extra.extend([metrics, "--read-replica".to_owned()]);
    (0..3).for_each(|i| cluster.nodes[i].start());
    block_on(async {
        cluster.wait_serving().await;
        cluster.nodes[READER].start();
        cluster.wait_serving().await;
    });
    cluster
}

fn metrics_addr(node: &Node) -> String {
    node.client.replace(":7379", ":2381")
}

fn assert_not_promotable(asked: &Node, name: &str) {
    let (code, _, error) = asked.kvctl(&["member", "promote", name]);
    assert!(code != 0 && error.contains("never promoted"), "{code}: {error}");
}

#[test]
#[ignore = "slow"]
fn a_read_replica_serves_reads_and_watches_and_is_never_promoted() {
    let mut cluster = with_reader();
    block_on(async {
        // The role does not depend on the option, the addresses or the leader.
        let reader = &mut cluster.nodes[READER];
        let metrics = metrics_addr(reader);
        reader.stop();
        reader.extra.retain(|option| option != "--read-replica");
        reader.client = reader.client.replace(":7379", ":7479");
        reader.start();
        wait_logged(reader, "--read-replica differs from the membership").await;
        eventually("the new address", SERVING_PATIENCE, || async {
            let listed = format!("{:?}", cluster.nodes[0].conn().members().await.ok());
            if listed.contains(":7479") {
                Ok(())
            } else {
                Err(listed)
            }
        })
        .await;
        let leader = cluster.leader().await;
        cluster.transfer_leader(leader, (leader + 1) % 3).await;
        cluster.wait_serving().await;

        // The leader promotes in the order of the ids.
        resize(&cluster, 4);
        cluster.nodes[3].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=5 reader=4?").await;
        assert_not_promotable(&cluster.nodes[0], "reader");

        eventually("readiness", SERVING_PATIENCE, || async {
            match http(&metrics, "/readyz").await {
                (200, _) => Ok(()),
                (_, body) => Err(body),
            }
        })
        .await;
        let conn = cluster.nodes[READER].conn();
        let mut watch = WatchStream::plain(&conn).await;
        cluster.nodes[0].conn().put_surely("k", "new").await;
        assert_eq!(conn.get("k").await.unwrap().value, "new");
        assert_eq!(watch.next_value().await, "new");
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_read_replica_blocks_no_replacement_and_keeps_its_role() {
    let mut cluster = with_reader();
    block_on(async {
        cluster.transfer_leader(1, 0).await;
        wipe(&mut cluster.nodes[READER]);
        wipe(&mut cluster.nodes[2]);
        cluster.nodes[2].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=5 reader=4?").await;

        let reader = &mut cluster.nodes[READER];
        reader.extra.retain(|option| option != "--read-replica");
        reader.start();
        wait_logged(reader, "was added with --read-replica").await;
        reader.kill();
        reader.extra.push("--read-replica".into());
        reader.start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=5 reader=6?").await;
        cluster.wait_serving().await;
        assert_not_promotable(&cluster.nodes[0], "reader");
    });
}

#[test]
#[ignore = "slow"]
fn kvctl_adds_a_read_replica_and_recovery_makes_it_a_voter() {
    let mut cluster = Cluster::serving_steadily(1);
    let (replica, learner) = (cluster.describe_joiner(), cluster.describe_joiner());
    let add = |first: &Node, new: &Node, options: &[&str]| {
        let command = format!(
            "member add {} --peer-addr {} --client-addr {} --no-wait",
            new.name, new.peer, new.client
        );
        let mut args: Vec<&str> = command.split(' ').collect();
        args.extend_from_slice(options);
        let (code, out, error) = first.kvctl(&args);
        assert_eq!(code, 0, "{error}");
        format!("{out}{error}")
    };
    block_on(async {
        cluster.nodes[0].conn().put_surely("k", "kept").await;
        let text = add(&cluster.nodes[0], &cluster.nodes[replica], &["--read-replica"]);
        assert!(
            text.contains("--read-replica") && !text.contains("promote"),
            "{text}"
        );
        // The read replica receives its role in a snapshot.
        cluster.purge_all().await;
        cluster.nodes[replica].extra.push("--read-replica".into());
        cluster.nodes[replica].start();
        cluster.wait_serving().await;
        assert_not_promotable(&cluster.nodes[0], "n2");
        for args in [&["member", "list"][..], &["status"]] {
            let (_, out, error) = cluster.nodes[replica].kvctl(args);
            assert!(out.contains("read-replica"), "{out}{error}");
        }

        // A node joins although only one of the two other members responds.
        cluster.nodes[replica].stop();
        add(&cluster.nodes[0], &cluster.nodes[learner], &[]);
        cluster.nodes[learner].start();
        cluster.wait_serving().await;

        cluster.kill_all();
        let dir = cluster.nodes[replica].dir.display().to_string();
        assert_eq!(run(&kvd(), &["recover", &dir], SERVING_PATIENCE).0, 0);
        cluster.nodes[replica].start();
        cluster.wait_serving().await;
        let conn = cluster.nodes[replica].conn();
        let members = conn.members().await.unwrap().members;
        assert!(members[0].voter && !members[0].read_replica, "{members:?}");
        assert_eq!(conn.get("k").await.unwrap().value, "kept");
    });
}
