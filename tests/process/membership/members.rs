//! Goal: members can be added, promoted and removed. A removed member stays out, leadership moves on request,
//! and a member cannot rejoin under its old identity without its data.
//! Method: each test changes the members of one cluster step by step, and finally compares every acknowledged
//! key on every member.

use std::time::Duration;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::{Member, Role};
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, STEADY_CAMPAIGN, block_on, eventually, retry};
use rustix::process::Signal;

use crate::harness::load::Ledger;
use crate::harness::random;

/// Exit code of a member that the cluster rejects.
const REFUSED: i32 = 13;

async fn write(cluster: &Cluster, ledger: &Ledger, writes: usize) {
    let load = ledger.start(cluster.started_nodes(), 8, random::mixed_size);
    load.wait_acknowledged(writes, SERVING_PATIENCE).await;
    load.stop().await;
}

async fn members(cluster: &Cluster, asked: usize) -> Vec<Member> {
    let conn = cluster.nodes[asked].conn();
    eventually("a member list", SERVING_PATIENCE, || async {
        conn.members()
            .await
            .map(|list| list.members)
            .map_err(|s| s.to_string())
    })
    .await
}

/// Retries a promotion until the learner has caught up sufficiently.
async fn promote(cluster: &Cluster, asked: usize, name: &str) {
    let conn = cluster.nodes[asked].conn();
    retry("a promotion", || conn.promote(name)).await;
}

#[test]
#[ignore = "slow"]
fn a_new_node_catches_up_behind_a_purge_and_is_promoted() {
    let seed = random::seed("a_new_node_catches_up_behind_a_purge_and_is_promoted", 4);
    let mut cluster = Cluster::serving_steadily(3);
    let ledger = Ledger::new(seed);
    block_on(async {
        write(&cluster, &ledger, 3_000).await;
        cluster.wait_caught_up().await;
        for i in 0..3 {
            let purged = cluster.nodes[i].conn().purge(0).await.unwrap().purged_index;
            assert!(purged > 0);
            let status = cluster.status(i).await;
            assert!(status.purged_index >= purged && status.purged_index <= status.snapshot_index);
            assert!(status.snapshot_index <= status.applied_index, "I8");
            assert!(status.purged_index <= status.flushed_index, "I4");
        }
        // Nodes still serve values in purged segments, because the log is also the value log.
        ledger.assert_holds(&cluster).await;
        write(&cluster, &ledger, 500).await;

        let at = cluster.describe_joiner();
        let (name, peer, client) = {
            let node = &cluster.nodes[at];
            (node.name.clone(), node.peer.clone(), node.client.clone())
        };
        let added = cluster.nodes[0]
            .conn()
            .add_member(&name, &peer, &client)
            .await
            .unwrap();
        assert_eq!((added.id, added.name.as_str(), added.voter), (4, "n4", false));
        let load = ledger.start(&cluster.nodes[..3], 8, random::mixed_size);
        cluster.nodes[at].start();
        cluster.wait_node_serving(at).await;
        load.wait_acknowledged(500, SERVING_PATIENCE).await;
        load.stop().await;
        ledger.assert_holds(&cluster).await;
        let status = cluster.status(at).await;
        assert_eq!(status.role(), Role::Learner);
        assert!(
            status.purged_index > 0,
            "the new member must start from a snapshot: {status:?}"
        );

        promote(&cluster, 0, &name).await;
        let list = members(&cluster, at).await;
        assert!(list.iter().any(|m| m.id == 4 && m.voter), "{list:?}");
        // A quorum of four voters is three. With one old member down, the vote of the new one is necessary.
        let leader = cluster.leader().await;
        let victim = (0..3).find(|i| *i != leader).unwrap();
        cluster.nodes[victim].kill();
        write(&cluster, &ledger, 300).await;
        cluster.start_all();
        cluster.wait_serving().await;
        ledger.assert_holds(&cluster).await;
        // The files of the snapshot survive a crash of the receiver.
        cluster.nodes[at].kill();
        cluster.start_all();
        cluster.wait_serving().await;
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}

/// Stops one of three members, and adds and promotes a fourth one. Returns the leader, the stopped member and
/// the new one.
async fn add_while_one_is_down(cluster: &mut Cluster) -> (usize, usize, usize) {
    let leader = cluster.leader().await;
    let down = (leader + 1) % 3;
    cluster.nodes[down].stop();
    let at = cluster.describe_joiner();
    let node = &cluster.nodes[at];
    let name = node.name.clone();
    let peer = node.peer.clone();
    let client = node.client.clone();
    let conn = cluster.nodes[leader].conn();
    conn.add_member(&name, &peer, &client).await.unwrap();
    cluster.nodes[at].start();
    cluster.wait_node_serving(at).await;
    promote(cluster, leader, &name).await;
    (leader, down, at)
}

/// Regression test: the stopped member did not announce its start to the new leader, which therefore sent it
/// no log.
#[test]
#[ignore = "slow"]
fn a_member_catches_up_from_a_leader_that_was_added_while_it_was_down() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let (leader, down, added) = add_while_one_is_down(&mut cluster).await;
        cluster.transfer_leader(leader, added).await;
        cluster.nodes[down].start();
        cluster.wait_node_serving(down).await;
        assert_eq!(cluster.leader().await, added);
    });
}

/// Regression test: the two members did not accept each other's votes, because the first one knew only the
/// dead leader.
#[test]
#[ignore = "slow"]
fn a_member_elects_a_leader_with_one_that_was_added_while_it_was_down() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let (leader, down, added) = add_while_one_is_down(&mut cluster).await;
        let removed = 3 - leader - down;
        let name = cluster.nodes[removed].name.clone();
        cluster.nodes[leader].conn().remove_member(&name).await.unwrap();
        assert_eq!(cluster.nodes[removed].ends().0, REFUSED);
        cluster.nodes[leader].kill();
        cluster.nodes[down].start();
        cluster.wait_node_serving(down).await;
        cluster.wait_node_serving(added).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_removed_node_stays_out_and_leadership_moves_on_request() {
    let seed = random::seed("a_removed_node_stays_out_and_leadership_moves_on_request", 5);
    let mut cluster = Cluster::serving_steadily(3);
    let ledger = Ledger::new(seed);
    block_on(async {
        write(&cluster, &ledger, 300).await;
        for _ in 0..3 {
            let from = cluster.leader().await;
            let to = (from + 1) % 3;
            // The node that receives the request is neither the old nor the new leader.
            cluster.transfer_leader((from + 2) % 3, to).await;
            assert_eq!(cluster.leader().await, to);
            write(&cluster, &ledger, 100).await;
        }
        // Without a target, the leader chooses one.
        let from = cluster.leader().await;
        eventually("another leader", SERVING_PATIENCE, || async {
            let answer = cluster.nodes[0].conn().transfer_leader("").await;
            if cluster.leader().await == from {
                Err(format!("{answer:?}"))
            } else {
                Ok(())
            }
        })
        .await;

        let leader = cluster.leader().await;
        let out = (leader + 1) % 3;
        let name = cluster.nodes[out].name.clone();
        cluster.nodes[leader].conn().remove_member(&name).await.unwrap();
        let list = members(&cluster, leader).await;
        assert_eq!(list.len(), 2, "{list:?}");
        assert!(list.iter().all(|m| m.name != name));

        // A removed member detects its removal, both while it runs and after a restart. It exits and does not
        // disturb the others.
        let term = cluster.status(leader).await.header.unwrap().term;
        for _ in 0..2 {
            let (code, log) = cluster.nodes[out].ends();
            assert_eq!(code, REFUSED, "{log}");
            assert!(
                log.contains(&format!("{name} was removed from the cluster")),
                "{log}"
            );
            cluster.nodes[out].start();
        }
        let load = ledger.start(cluster.others(out), 8, random::mixed_size);
        load.wait_acknowledged(2_000, SERVING_PATIENCE).await;
        load.stop().await;
        // Wait for the time after which a removed member could have started an election.
        tokio::time::sleep(STEADY_CAMPAIGN).await;
        assert_eq!(
            cluster.status(leader).await.header.unwrap().term,
            term,
            "the removed member must not cause an election"
        );
        assert_eq!(members(&cluster, leader).await.len(), 2);
        assert_eq!(cluster.nodes[out].ends().0, REFUSED);
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_wiped_directory_is_refused_under_its_old_name() {
    let seed = random::seed("a_wiped_directory_is_refused_under_its_old_name", 6);
    let mut cluster = Cluster::serving_steadily(3);
    let ledger = Ledger::new(seed);
    block_on(async {
        write(&cluster, &ledger, 300).await;
        let leader = cluster.leader().await;
        let wiped = (leader + 1) % 3;
        let name = cluster.nodes[wiped].name.clone();
        cluster.nodes[wiped].kill();
        std::fs::remove_dir_all(&cluster.nodes[wiped].dir).unwrap();
        cluster.nodes[wiped].start();
        let (code, log) = cluster.nodes[wiped].ends();
        assert_eq!(code, 13, "{log}");
        assert!(
            log.contains(&format!("kvctl member remove {name}")),
            "the error does not contain the next command:\n{log}"
        );
        assert!(
            log.contains("kvctl member add"),
            "the error does not contain the second command:\n{log}"
        );
        // A second start does not help.
        cluster.nodes[wiped].start();
        assert_eq!(cluster.nodes[wiped].ends().0, 13);
        write(&cluster, &ledger, 300).await;

        // The steps in the error message work.
        let asked = cluster.nodes[leader].conn();
        asked.remove_member(&name).await.unwrap();
        let at = cluster.describe_joiner();
        let (name, peer, client) = {
            let node = &cluster.nodes[at];
            (node.name.clone(), node.peer.clone(), node.client.clone())
        };
        let added = asked.add_member(&name, &peer, &client).await.unwrap();
        assert_eq!(added.id, 4, "ids are never reused");
        cluster.nodes[at].start();
        cluster.wait_node_serving(at).await;
        promote(&cluster, leader, &name).await;
        write(&cluster, &ledger, 300).await;
        ledger.assert_holds(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_change_that_may_yet_be_undone_is_told_to_nobody() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        // The removal of a learner takes only one step.
        let at = cluster.describe_joiner();
        let (name, peer, client) = {
            let node = &cluster.nodes[at];
            (node.name.clone(), node.peer.clone(), node.client.clone())
        };
        let conn = cluster.nodes[leader].conn();
        conn.add_member(&name, &peer, &client).await.unwrap();
        let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
        for other in &others {
            cluster.nodes[*other].process().signal(Signal::STOP);
        }
        // The leader has not yet noticed that it lost its majority, so it appends the change to its log.
        let conn = cluster.nodes[leader].conn().patience(Duration::from_secs(2));
        let answers = tokio::join!(conn.remove_member(&name), async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            (conn.remove_member(&name).await, conn.members().await)
        });
        let (first, (second, list)) = answers;
        for status in [first.map(|_| ()), second.map(|_| ()), list.map(|_| ())] {
            let status = status.unwrap_err();
            let error = ApiError::from_status(&status);
            assert_ne!(error.reason, Some(Reason::MemberNotFound), "{status}");
        }
        for other in &others {
            cluster.nodes[*other].process().signal(Signal::CONT);
        }
        // Whether or not the first removal succeeded, the member can be removed now. Only then may the leader
        // report it as unknown.
        let conn = cluster.nodes[leader].conn();
        eventually("removal of the member", SERVING_PATIENCE, || async {
            match conn.remove_member(&name).await {
                Ok(answer) => Err(format!("{answer:?}")),
                Err(status) if ApiError::from_status(&status).reason == Some(Reason::MemberNotFound) => {
                    Ok(())
                }
                Err(status) => Err(status.to_string()),
            }
        })
        .await;
        assert_eq!(members(&cluster, leader).await.len(), 3);
    });
}

/// Asserts that a change was rejected because it would leave no live majority, and that the error names the
/// dead member.
fn no_majority<T: std::fmt::Debug>(answer: Result<T, tonic::Status>, silent: &str) {
    let status = answer.unwrap_err();
    let error = ApiError::from_status(&status);
    assert_eq!(error.reason, Some(Reason::InvalidState), "{status}");
    let text = status.message();
    assert!(
        text.contains("live majority") && text.contains(&format!("start {silent} again")),
        "{text}"
    );
}

/// Regression test: the cluster accepted the change, and no write succeeded until the dead member was back.
#[test]
#[ignore = "slow"]
fn a_change_that_leaves_no_live_majority_is_refused() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let (dead, live) = ((leader + 1) % 3, (leader + 2) % 3);
        let conn = cluster.nodes[leader].conn();
        let [dead_name, live_name] = [dead, live].map(|i| cluster.nodes[i].name.clone());
        // A member that hangs counts as dead.
        cluster.nodes[dead].process().signal(Signal::STOP);
        no_majority(conn.remove_member(&live_name).await, &dead_name);
        conn.put_surely("members/after", "a refusal").await;
        // The removal that the error message recommends.
        conn.remove_member(&dead_name).await.unwrap();
        conn.put_surely("members/after", "a removal").await;

        // Add a learner that catches up and then dies.
        let at = cluster.describe_joiner();
        let (name, peer, client) = {
            let node = &cluster.nodes[at];
            (node.name.clone(), node.peer.clone(), node.client.clone())
        };
        conn.add_member(&name, &peer, &client).await.unwrap();
        cluster.nodes[at].start();
        cluster.wait_node_serving(at).await;
        // The leader decides by the last known progress of a dead learner.
        eventually("a learner without lag", SERVING_PATIENCE, || async {
            let committed = cluster.status(leader).await.committed_index;
            let known = members(&cluster, leader).await;
            let learner = known.into_iter().find(|member| member.name == name);
            learner
                .filter(|learner| learner.matched_index >= committed)
                .map(|_| ())
                .ok_or_else(|| format!("{name} has not replicated entry {committed}"))
        })
        .await;
        cluster.nodes[at].kill();
        cluster.nodes[live].process().signal(Signal::STOP);
        // The leader has lost its majority and must reject the promotion. After a pause beyond the election
        // timeout, the other member could become the leader, which does not know the progress of the dead
        // learner.
        assert!(
            conn.patience(Duration::from_secs(3))
                .promote(&name)
                .await
                .is_err()
        );
        cluster.nodes[live].process().signal(Signal::CONT);
        promote(&cluster, leader, &name).await;
        conn.put_surely("members/after", "a promotion").await;
        // One of three voters is dead, so the other follower cannot be removed.
        no_majority(conn.remove_member(&live_name).await, &name);
    });
}

#[test]
#[ignore = "slow"]
fn a_removed_leader_exits_and_the_others_continue() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let name = cluster.nodes[leader].name.clone();
        cluster.nodes[leader].conn().remove_member(&name).await.unwrap();
        let (code, log) = cluster.nodes[leader].ends();
        assert_eq!(code, REFUSED, "{log}");
        let other = (leader + 1) % 3;
        cluster.nodes[other]
            .conn()
            .put_surely("members/after", "the leader")
            .await;
        assert_eq!(members(&cluster, other).await.len(), 2);
    });
}

/// Regression test: calls through a follower timed out, and it was impossible to change the address of the
/// leader.
#[test]
#[ignore = "slow"]
fn members_record_their_new_addresses_when_they_start() {
    let mut cluster = Cluster::serving(3);
    let moved = |addr: &str, port: u16| format!("{}:{port}", addr.split_once(':').unwrap().0);
    cluster.stop_all();
    // Restart all members at once. None can reach the client port of another one through the old member list.
    for node in &mut cluster.nodes {
        node.client = moved(&node.client, 7479);
    }
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        for i in 0..3 {
            cluster.nodes[i]
                .conn()
                .put_surely("members/moved", "client ports")
                .await;
        }
    });
    // Restart the members one after another, including the leader, each after the cluster has recorded the
    // last change.
    for i in 0..3 {
        cluster.nodes[i].stop();
        cluster.nodes[i].peer = moved(&cluster.nodes[i].peer, 7480);
        cluster.nodes[i].start();
        block_on(async {
            cluster.wait_serving().await;
            cluster.nodes[i]
                .conn()
                .put_surely("members/moved", "peer port")
                .await;
            let wanted = |node: &Node| (node.peer.clone(), node.client.clone());
            let wanted: Vec<_> = cluster.nodes.iter().map(wanted).collect();
            eventually("the new addresses", SERVING_PATIENCE, || async {
                let list = members(&cluster, i).await;
                let listed = list
                    .iter()
                    .map(|m| (m.peer_endpoint.clone(), m.client_endpoint.clone()));
                if listed.eq(wanted.iter().cloned()) {
                    Ok(())
                } else {
                    Err(format!("{list:?}"))
                }
            })
            .await;
        });
    }
}
