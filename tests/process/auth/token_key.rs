//! Goal: no backup has the key that signs tokens, and a new key ends all earlier tokens.
//! Method: searches the members' logs for keys, and the decompressed backup for these keys.

use nezha_backup::{Catalog, Item, Target};
use nezha_jepsen::cluster::{Cluster, Node};

use super::scenario;
use super::session::{INVALID_TOKEN, NO_USER, OK, Session};
use crate::integrity::corruption::active_log;

/// Returns the 32 bytes after each start of a field that has such a length.
fn keys(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes
        .windows(34)
        .filter_map(|window| window.strip_prefix(b"\x0a\x20"))
}

fn kvctl(node: &Node, args: &[&str]) {
    let (code, _, error) = node.kvctl(args);
    assert_eq!(code, 0, "{error}");
}

#[test]
#[ignore = "slow"]
fn a_backup_has_no_key_and_a_new_key_ends_all_tokens() {
    scenario(Cluster::new(3).steady(), async |cluster, root, alice| {
        let leader = cluster.leader().await;
        let node = &cluster.nodes[leader];
        let file = cluster.root().join("backup.nzb");
        kvctl(node, &["backup", "save", file.to_str().unwrap()]);
        let target = Target::new(file.to_str().unwrap()).unwrap();
        let mut items = target.read(Catalog::read(&target).await.unwrap().files().to_vec());
        let mut backup = Vec::new();
        while let Some(Ok(Item::Data { data, .. })) = items.recv().await {
            backup.extend(data);
        }
        let log = std::fs::read(active_log(&node.dir)).unwrap();
        assert!(keys(&log).count() > 0 && backup.windows(5).any(|name| name == b"alice"));
        assert!(keys(&log).all(|key| keys(&backup).all(|copy| copy != key)));

        let removed = &cluster.nodes[(leader + 1) % 3].name;
        let mut alice = alice;
        for command in [&["auth", "rotate-key"][..], &["member", "remove", removed]] {
            alice.check_get("a/key", OK).await;
            kvctl(node, command);
            alice.check_get("a/key", INVALID_TOKEN).await;
            alice = Session::anonymous(node).login("alice").await;
        }
        root.check_get("a/key", OK).await;
    });
}

#[test]
fn an_option_opens_only_the_status_and_the_list_of_members() {
    let cluster = Cluster::new(1)
        .plaintext()
        .with_options(&["--allow-anonymous-status"]);
    scenario(cluster, async |cluster, _, _| {
        let anonymous = Session::anonymous(&cluster.nodes[0]);
        anonymous.ok("Maintenance/Status", "{}").await;
        anonymous.ok("Cluster/MemberList", "{}").await;
        anonymous.check("Maintenance/Alarm", "{}", NO_USER).await;
        anonymous.check_get("a/key", NO_USER).await;
    });
}

/// Regression: a login failed as if its password was wrong.
#[test]
#[ignore = "slow"]
fn a_login_succeeds_while_the_key_changes() {
    scenario(Cluster::new(1), async |cluster, root, _| {
        root.ok("Auth/UserAdd", super::session::hashed_user("slow", 10))
            .await;
        let anonymous = Session::anonymous(&cluster.nodes[0]);
        let rotations = async {
            loop {
                root.ok("AuthService/RotateKey", "{}").await;
            }
        };
        tokio::select! {
            _ = anonymous.token_of("slow") => {}
            () = rotations => {}
        }
    });
}
