//! Checks the dependencies between workspace crates, and the crates that they must not depend on, even
//! indirectly.

use crate::graph::{Graph, metadata};

/// Allowed dependencies of each workspace crate. Any other dependency is a violation, and so is a crate
/// without a row.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    (
        "nezha",
        &[
            "nezha-server",
            "nezha-raft",
            "nezha-store",
            "nezha-gc",
            "nezha-vlog",
            "nezha-api",
            "nezha-backup",
            "nezha-etcd-snapshot",
            "nezha-manual",
            "nezha-transport",
        ],
    ),
    (
        "nezha-server",
        &[
            "nezha-raft",
            "nezha-store",
            "nezha-gc",
            "nezha-vlog",
            "nezha-api",
            "nezha-backup",
            "nezha-etcd-snapshot",
            "nezha-transport",
        ],
    ),
    (
        "nezha-raft",
        &["nezha-store", "nezha-gc", "nezha-vlog", "nezha-api"],
    ),
    ("nezha-store", &["nezha-gc", "nezha-vlog", "nezha-api"]),
    ("nezha-gc", &["nezha-vlog"]),
    ("nezha-vlog", &[]),
    ("nezha-api", &["nezha-transport"]),
    ("nezha-transport", &[]),
    ("nezha-ycsb", &["nezha-api"]),
    ("nezha-ycsb-etcd", &["nezha-api", "nezha-ycsb"]),
    ("nezha-etcd-snapshot", &["nezha-api"]),
    ("nezha-backup", &["nezha-api", "nezha-vlog"]),
    (
        "kvctl",
        &[
            "nezha-api",
            "nezha-backup",
            "nezha-etcd-snapshot",
            "nezha-manual",
            "nezha-ycsb",
        ],
    ),
    ("nezha-manual", &[]),
    (
        "nezha-baselines",
        &["nezha", "nezha-store", "nezha-gc", "nezha-vlog"],
    ),
    ("nezha-micro", &["nezha-store", "nezha-vlog", "nezha-api"]),
    ("nezha-checker", &[]),
    ("nezha-jepsen", &["nezha-api", "nezha-checker", "nezha-transport"]),
    (
        "nezha-sim",
        &[
            "nezha",
            "nezha-store",
            "nezha-vlog",
            "nezha-api",
            "nezha-jepsen",
            "nezha-checker",
        ],
    ),
    ("nezha-architecture", &[]),
    (
        "nezha-fuzz",
        &["nezha-etcd-snapshot", "nezha-gc", "nezha-vlog", "nezha-api"],
    ),
];

/// Dependencies that are allowed only as development dependencies.
const ALLOWED_DEV_DEPENDENCIES: &[(&str, &str)] = &[
    ("nezha", "nezha-jepsen"),
    ("kvctl", "nezha-jepsen"),
    ("nezha-baselines", "nezha-jepsen"),
];

/// Crates that a workspace crate must not depend on, directly or indirectly.
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("nezha-vlog", STORAGE_CORE),
    ("nezha-gc", STORAGE_CORE),
    ("nezha-store", &["openraft"]),
    ("nezha-api", &["openraft", "rocksdb", "librocksdb-sys"]),
    (
        "nezha-transport",
        &["openraft", "rocksdb", "librocksdb-sys", "tonic"],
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
        let dev = dev.filter(|to| !ALLOWED_DEV_DEPENDENCIES.contains(&(member.as_str(), to.as_str())));
        for to in links.chain(dev) {
            if graph.members.contains(to) && to != member && !allowed.contains(&to.as_str()) {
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

/// A crate without one would be optimised in tests, and have no debug assertions and so no planted bugs.
#[test]
fn every_crate_has_a_row_in_the_test_profile() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml");
    let text = std::fs::read_to_string(path).expect("the manifest of the workspace exists");
    let manifest: toml::Table = toml::from_str(&text).expect("it parses");
    let rows = &manifest["profile"]["test"]["package"];
    for member in Graph::of(&metadata()).members {
        let assertions = rows.get(&member).and_then(|row| row.get("debug-assertions"));
        assert_eq!(
            assertions,
            Some(&toml::Value::Boolean(true)),
            "{member} in {path}"
        );
    }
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
