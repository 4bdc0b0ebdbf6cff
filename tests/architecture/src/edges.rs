//! Checks the dependencies between workspace crates, and the crates that they must not depend on, even
//! indirectly.

use crate::graph::{Graph, metadata};

/// Allowed dependencies of each workspace crate, without the prefix `nezha-`. Any other dependency is a
/// violation, and so is a crate without a row.
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    (
        "nezha",
        "etcd server membership config watch connection raft store gc vlog backup support api transport",
    ),
    (
        "nezha-server",
        "membership config watch connection raft store gc vlog status health support api transport",
    ),
    ("nezha-watch", "raft store gc vlog support api"),
    (
        "nezha-config",
        "connection raft store gc vlog backup support transport",
    ),
    (
        "nezha-membership",
        "config raft store vlog health support api transport",
    ),
    (
        "nezha-etcd",
        "server membership config watch connection raft store gc etcd-snapshot support api transport",
    ),
    ("nezha-connection", "support api transport"),
    ("nezha-raft", "store gc vlog health support api transport"),
    ("nezha-store", "gc vlog support api"),
    ("nezha-gc", "vlog"),
    ("nezha-vlog", ""),
    ("nezha-backup", "vlog support api"),
    ("nezha-etcd-snapshot", "api"),
    ("nezha-status", "health client api"),
    ("nezha-health", "api"),
    ("nezha-support", ""),
    ("nezha-client", "api transport"),
    ("nezha-api", ""),
    ("nezha-transport", ""),
    ("kvctl", "ycsb backup etcd-snapshot status support client api"),
    ("nezha-ycsb", "support client api"),
    ("nezha-ycsb-etcd", "ycsb support client"),
    ("nezha-baselines", "nezha store gc vlog"),
    ("nezha-checker", ""),
    ("nezha-jepsen", "checker status support client api transport"),
    (
        "nezha-sim",
        "nezha jepsen checker raft store vlog support client api transport",
    ),
    ("nezha-architecture", ""),
    ("nezha-fuzz", "etcd-snapshot gc vlog api"),
    ("nezha-seeds", "vlog"),
];

/// Crates that the tests of each crate may use in addition.
const ALLOWED_DEV_DEPENDENCIES: &str = "jepsen checker seeds status client";

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ')
        .any(|listed| listed == name.trim_start_matches("nezha-"))
}

/// Crates that a workspace crate must not depend on, directly or indirectly.
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("nezha-vlog", STORAGE_CORE),
    ("nezha-gc", STORAGE_CORE),
    ("nezha-store", &["openraft"]),
    ("nezha-client", &["openraft", "rocksdb", "librocksdb-sys"]),
    (
        "nezha-transport",
        &["openraft", "rocksdb", "librocksdb-sys", "prost"],
    ),
    ("nezha-ycsb", &["openraft", "rocksdb", "librocksdb-sys"]),
    // etcd-client needs protoc, which `make run` does not install.
    ("nezha", &["etcd-client"]),
    ("kvctl", &["etcd-client", "openraft", "rocksdb", "librocksdb-sys"]),
    (
        "nezha-jepsen",
        &["nezha", "openraft", "rocksdb", "librocksdb-sys"],
    ),
];

/// Forbidden in vlog and gc, which are synchronous and contain no code about clusters.
const STORAGE_CORE: &[&str] = &["tokio", "openraft", "rocksdb", "librocksdb-sys", "prost", "tonic"];

/// Returns a message for each violation.
fn violations(graph: &Graph) -> Vec<String> {
    let mut found = Vec::new();
    for member in &graph.members {
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(name, _)| name == member) else {
            found.push(format!(
                "{member} is missing from ALLOWED_DEPENDENCIES (tests/architecture/src/edges.rs)"
            ));
            continue;
        };
        let links = graph.links.get(member).into_iter().flatten();
        let dev = graph.dev.get(member).into_iter().flatten();
        let dev = dev.filter(|to| !is_listed(ALLOWED_DEV_DEPENDENCIES, to));
        for to in links.chain(dev) {
            if graph.members.contains(to) && to != member && !is_listed(allowed, to) {
                found.push(format!("{member} -> {to} is not an allowed dependency"));
            }
        }
    }
    for (member, banned) in FORBIDDEN_DEPENDENCIES {
        for target in *banned {
            if let Some(path) = graph.path(member, target) {
                found.push(format!(
                    "{member} must not depend on {target}, but {}",
                    path.join(" -> ")
                ));
            }
        }
    }
    found
}

#[test]
fn the_workspace_has_only_allowed_dependencies() {
    let graph = Graph::of(&metadata());
    assert!(
        graph.members.contains("nezha-vlog"),
        "the graph was read: {:?}",
        graph.members
    );
    assert!(
        graph.path("nezha", "rocksdb").is_some(),
        "the node links RocksDB, so paths are found at all"
    );
    let found = violations(&graph);
    assert!(found.is_empty(), "{found:#?}");
}

/// Each planted wrong edge must be reported, and by its own sentence only.
#[test]
fn a_planted_wrong_edge_is_refused() {
    let real = Graph::of(&metadata());
    let planted = [
        (
            "nezha-vlog",
            "nezha-gc",
            "nezha-vlog -> nezha-gc is not an allowed dependency",
        ),
        (
            "nezha-vlog",
            "tokio",
            "nezha-vlog must not depend on tokio, but nezha-vlog -> tokio",
        ),
        (
            "crc32fast",
            "prost",
            "nezha-vlog must not depend on prost, but nezha-vlog -> crc32fast -> prost",
        ),
        (
            "kvctl",
            "nezha-gc",
            "kvctl -> nezha-gc is not an allowed dependency",
        ),
        (
            "nezha",
            "nezha-jepsen",
            "nezha -> nezha-jepsen is not an allowed dependency",
        ),
        (
            "nezha-api",
            "rocksdb",
            "kvctl must not depend on librocksdb-sys, but ",
        ),
    ];
    for (from, to, sentence) in planted {
        let mut graph = real.clone();
        graph.link(from, to);
        let found = violations(&graph);
        assert!(
            found.iter().any(|v| v.starts_with(sentence)),
            "{from} -> {to} was planted, but only this was found: {found:#?}"
        );
    }
}

#[test]
fn a_planted_wrong_development_edge_is_refused() {
    let mut graph = Graph::of(&metadata());
    graph
        .dev
        .entry("nezha-gc".into())
        .or_default()
        .insert("nezha".into());
    assert_eq!(
        violations(&graph),
        ["nezha-gc -> nezha is not an allowed dependency"]
    );
}

#[test]
fn a_crate_without_a_row_in_the_table_is_rejected() {
    let mut graph = Graph::of(&metadata());
    graph.members.insert("nezha-annex".into());
    assert_eq!(
        violations(&graph),
        ["nezha-annex is missing from ALLOWED_DEPENDENCIES (tests/architecture/src/edges.rs)"]
    );
}
