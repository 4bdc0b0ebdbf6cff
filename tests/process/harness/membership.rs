//! Clusters with `--auto-membership`, lost disks, and waits for members and log messages.

use std::path::PathBuf;

use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, eventually};

/// Describes `count` nodes m-0, m-1, ..., of which the first `initial` create the cluster. The size is
/// `initial`.
pub fn describe(initial: usize, count: usize) -> Cluster {
    // A long election timeout keeps the ids predictable: an election during a join consumes an extra id.
    let mut cluster = Cluster::new(count).steady();
    automate(&mut cluster, initial);
    cluster
}

pub fn automate(cluster: &mut Cluster, initial: usize) {
    resize(cluster, initial);
    let size = format!("--cluster-size-from=file:{}", size_file(cluster).display());
    let listed = cluster.nodes.iter().take(initial).enumerate();
    let listed: Vec<String> = listed.map(|(i, node)| format!("m-{i}={}", node.peer)).collect();
    for (i, node) in cluster.nodes.iter_mut().enumerate() {
        node.name = format!("m-{i}");
        node.origin = vec![format!("--initial-cluster={}", listed.join(","))];
        node.extra.extend(["--auto-membership".to_owned(), size.clone()]);
    }
}

pub fn size_file(cluster: &Cluster) -> PathBuf {
    cluster.root().join("size")
}

pub fn resize(cluster: &Cluster, size: usize) {
    std::fs::write(size_file(cluster), size.to_string()).unwrap();
}

/// Kills the node and deletes its data and its log.
pub fn wipe(node: &mut Node) {
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    std::fs::remove_file(&node.log).unwrap();
}

pub fn has_logged(node: &Node, text: &str) -> bool {
    std::fs::read_to_string(&node.log).unwrap().contains(text)
}

pub async fn wait_logged(node: &Node, text: &str) {
    eventually(text, SERVING_PATIENCE, || async {
        let is_logged = has_logged(node, text);
        is_logged
            .then_some(())
            .ok_or(format!("not in the log of {}", node.name))
    })
    .await;
}

/// Returns the members as NAME=ID, sorted by name, with a question mark after learners.
pub async fn members(cluster: &Cluster) -> String {
    let members = eventually("a member list", SERVING_PATIENCE, || async {
        let conn = cluster.nodes[cluster.leader().await].conn();
        conn.members().await.map_err(|status| status.to_string())
    });
    let mut members: Vec<String> = (members.await.members.iter())
        .map(|m| format!("{}={}{}", m.name, m.id, if m.voter { "" } else { "?" }))
        .collect();
    members.sort();
    members.join(" ")
}

pub async fn wait_members(cluster: &Cluster, wanted: &str) {
    eventually(wanted, SERVING_PATIENCE, || async {
        let members = members(cluster).await;
        if members == wanted { Ok(()) } else { Err(members) }
    })
    .await;
}
