//! Goal: a backup has keys with their revisions, the history, leases and users, and backups of earlier
//! versions stay restorable.
//! Method: four rounds of known writes. The snapshot has the first round, and log files have the others.
//! `tests/process/backup/testdata/` has such a backup in format version 1. Never change its files.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nezha_jepsen::cluster::command::run;
use nezha_jepsen::cluster::{Cluster, Node, block_on};
use serde_json::{Value, json};

use super::{Target, USAGE, paths_below, terminate, wait_until};
use crate::auth::scenario;
use crate::auth::session::{DENIED, INVALID_TOKEN, NO_USER, OK, PASSWORD, Session, encode, number};

const GOLDEN: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/process/backup/testdata/v1"
);
pub(super) const ROUNDS: u64 = 4;
/// The history of the golden files is older than the default retention.
const KEEP_HISTORY: [&str; 2] = ["--restore-keep-revision", "--auto-compaction-retention=0"];

/// Copies the golden files into the directory of `cluster`.
pub(super) fn copy_golden(cluster: &Cluster) -> Target {
    let target = Target::new(cluster, "golden");
    run("cp", &["-rT", GOLDEN, &target.location]).unwrap();
    target
}

/// Returns the revision after a round, which counts from 1.
pub(super) fn revision_after(round: u64) -> u64 {
    1 + 3 * round
}

/// Returns a value that is too long for the index.
fn large_value(round: u64) -> String {
    encode(&round.to_string().repeat(3000))
}

async fn write_round(root: &Session, round: u64) {
    let user = format!("user{round}");
    root.add_user(&user).await;
    root.grant(&user, "READ", "counter", "").await;
    root.grant_lease(round).await;
    root.put("counter", 0).await;
    root.put(&format!("leased/{round}"), round).await;
    let put = json!({"request_put": {"key": format!("<large/{round}>"), "value": large_value(round)}});
    let delete = json!({"request_delete_range": {"key": format!("<large/{}>", round - 1)}});
    root.ok("KV/Txn", json!({"success": [put, delete]})).await;
}

/// Asserts that a read at `revision` returns the keys after `round`.
pub(super) async fn assert_round(node: &Node, revision: u64, round: u64) {
    let last = revision_after(round);
    let small = encode("secret-value");
    let mut expected = vec![
        json!([encode("counter"), small, [2, last - 2, round, 0]]),
        json!([
            encode(&format!("large/{round}")),
            large_value(round),
            [last, last, 1, 0]
        ]),
    ];
    for lease in 1..=round {
        let written = revision_after(lease) - 1;
        expected.push(json!([
            encode(&format!("leased/{lease}")),
            small,
            [written, written, 1, lease]
        ]));
    }
    let range = json!({"key": "<a>", "range_end": "<z>", "revision": revision});
    let response = Session::with_certificate(node, "root")
        .ok("KV/Range", range)
        .await;
    let row = |kv: &Value| {
        let numbers = ["create_revision", "mod_revision", "version", "lease"].map(|name| number(&kv[name]));
        json!([kv["key"], kv["value"], numbers])
    };
    let found = response["kvs"].as_array().into_iter().flatten().map(row);
    assert_eq!(
        Vec::from_iter(found),
        expected,
        "{} at revision {revision}",
        node.name
    );
}

/// Asserts the history, the users and the leases of all rounds. Authentication must be enabled.
async fn assert_everything(node: &Node) {
    assert_round(node, 0, ROUNDS).await;
    let root = Session::with_certificate(node, "root");
    Session::anonymous(node).check_get("counter", NO_USER).await;
    for round in 1..=ROUNDS {
        assert_round(node, revision_after(round), round).await;
        let user = Session::anonymous(node).login(&format!("user{round}")).await;
        user.check_get("counter", OK).await;
        user.check_get("large/1", DENIED).await;
        let lease = root.ok("Lease/LeaseTimeToLive", json!({"ID": round})).await;
        assert_eq!(number(&lease["grantedTTL"]), 3600);
        root.ok("Lease/LeaseRevoke", json!({"ID": round})).await;
        root.wait_exists(&format!("leased/{round}"), false).await;
    }
}

/// Writes and backs up all rounds. Each start of `run` writes a log file immediately.
async fn write_chain(root: &Session, target: &Target) {
    for round in 1..=ROUNDS {
        write_round(root, round).await;
        let backup = target.start("run");
        target.wait_revision(&backup, revision_after(round));
        wait_until(&backup, || !target.files("log").is_empty());
        terminate(backup);
    }
}

#[test]
#[ignore = "slow"]
fn the_golden_files_restore_their_known_content() {
    let scratch = Cluster::new(1);
    let target = copy_golden(&scratch);
    assert!(target.run("verify", 0).contains("are intact"));
    assert!(
        target
            .check(0)
            .contains("at revision 13: only the number and the size")
    );
    let [row] = &target.list()[..] else {
        panic!("expected one row")
    };
    assert_eq!(row["from_revision"], revision_after(1));
    assert_eq!(row["to_revision"], revision_after(ROUNDS));
    block_on(async {
        let restored = target.restore(1, &KEEP_HISTORY).await;
        let root = Session::with_certificate(&restored.nodes[0], "root");
        root.ok("Auth/AuthEnable", "{}").await;
        assert_everything(&restored.nodes[0]).await;
    });
}

#[test]
#[ignore = "writes the golden files of a new format version"]
fn write_golden_files() {
    assert!(!Path::new(GOLDEN).exists(), "a new version needs a new folder");
    scenario(Cluster::new(1), async |cluster, root, _| {
        root.ok("Auth/AuthDisable", "{}").await;
        write_chain(&root, &Target::new(cluster, GOLDEN)).await;
    });
    std::fs::remove_file(Path::new(GOLDEN).join("LOCK")).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_backup_needs_root_is_private_and_has_the_whole_state() {
    scenario(Cluster::new(1), async |cluster, root, alice| {
        let as_user = |path, user: &str| {
            let mut target = Target::new(cluster, path);
            let login = [("KVCTL_USER", user), ("KVCTL_PASSWORD", PASSWORD)];
            target
                .env
                .extend(login.map(|(name, value)| (name.to_owned(), value.to_owned())));
            target
        };
        let denied = as_user("denied/", "alice");
        for command in ["save", "run"] {
            assert!(denied.run(command, 14).contains(DENIED));
        }
        assert!(denied.files("").is_empty());
        denied.run("list", USAGE);

        let [chain, file, folder] =
            ["all/chain", "all/file", "all/folder/"].map(|path| as_user(path, "root"));
        write_chain(&root, &chain).await;
        let saved = file.run("save", 0);
        assert!(
            saved.contains(&format!("saved revision 13 to {}", file.location)),
            "{saved}"
        );
        let content = std::fs::read(&file.location).unwrap();
        for command in ["save", "run"] {
            file.run(command, USAGE);
        }
        assert!(std::fs::read(&file.location).unwrap() == content);
        folder.run("save", 0);
        assert_eq!(folder.files("").len(), 1);
        for path in paths_below(&cluster.root().join("all")) {
            assert_eq!(
                path.metadata().unwrap().permissions().mode() & 0o077,
                0,
                "{path:?}"
            );
        }
        for target in [chain, file, folder] {
            target.run("verify", 0);
            target.check(0);
            let mut restored = target.cluster(1, &KEEP_HISTORY);
            restored.start_all();
            assert_everything(&restored.nodes[0]).await;
            alice
                .at(&restored.nodes[0])
                .check_get("a/key", INVALID_TOKEN)
                .await;
        }
    });
}
