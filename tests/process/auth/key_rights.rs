//! Goal: transactions, watches and leases give no access to the keys of other users.
//! Method: `alice` sends the requests that have passed the checks of etcd.

use nezha_jepsen::cluster::Cluster;
use serde_json::json;

use super::scenario;
use super::session::{DENIED, NO_USER, OK, Session, encode, hashed_user, number};

/// Mistake 1: nested transactions were not checked (CVE-2026-33343).
#[test]
fn mistake_01_both_branches_are_checked_at_every_depth() {
    scenario(Cluster::new(1), async |_, root, alice| {
        root.put("b/key", 0).await;
        let before = root.check_get("b/key", OK).await;
        for (key, expected) in [("<a/key>", OK), ("<b/key>", DENIED)] {
            for branch in ["success", "failure"] {
                for mut txn in [
                    json!({"compare": [{"key": key, "version": 1}]}),
                    json!({branch: [{"request_range": {"key": key, "count_only": true}}]}),
                    json!({branch: [{"request_put": {"key": key}}]}),
                    json!({branch: [{"request_delete_range": {"key": key}}]}),
                ] {
                    for _ in 0..4 {
                        alice.check("KV/Txn", &txn, expected).await;
                        txn = json!({branch: [{"request_txn": txn}]});
                    }
                }
            }
        }
        assert_eq!(root.check_get("b/key", OK).await["kvs"], before["kvs"]);
    });
}

/// Mistake 2: `prev_kv` and the lease of a put in a transaction were not checked (CVE-2026-44283).
#[test]
fn mistake_02_a_write_has_the_same_check_inside_a_transaction() {
    scenario(Cluster::new(1), async |_, root, alice| {
        root.grant("alice", "WRITE", "w", "").await;
        root.grant_lease(1).await;
        root.put("b/key", 1).await;
        let (put, delete) = (
            ("KV/Put", "request_put"),
            ("KV/DeleteRange", "request_delete_range"),
        );
        for ((method, operation), request, expected) in [
            (put, json!({"key": "<w>"}), OK),
            (put, json!({"key": "<w>", "prev_kv": true}), DENIED),
            (put, json!({"key": "<w>", "lease": 1}), DENIED),
            (delete, json!({"key": "<w>", "prev_kv": true}), DENIED),
            (delete, json!({"key": "<w>"}), OK),
        ] {
            alice.check(method, &request, expected).await;
            let txn = json!({"success": [{operation: request}]});
            alice.check("KV/Txn", &txn, expected).await;
            alice
                .check("KV/Txn", json!({"failure": [{"request_txn": txn}]}), expected)
                .await;
        }
    });
}

/// Mistake 4: a watch from a key on was checked as one key (GHSA-xg4h-6gfc-h4m8).
#[test]
fn mistake_04_an_open_watch_needs_all_its_keys() {
    scenario(Cluster::new(1), async |_, root, alice| {
        root.grant("alice", "READ", "\0", "").await;
        root.grant("alice", "READ", "z", "\0").await;
        let allowed = [("a/", ""), ("a/", "a0"), ("", ""), ("\0", ""), ("z", "\0")];
        let denied = [("a/", "\0"), ("a/", "a0\0"), ("", "\0"), ("\0", "\0"), ("", "a0")];
        for (ranges, expected) in [(allowed, OK), (denied, DENIED)] {
            for (key, end) in ranges {
                let create = json!({"create_request": {"key": encode(key), "range_end": encode(end)}});
                for method in ["Watch/Watch", "WatchService/Watch", "watch"] {
                    alice.check(method, &create, expected).await;
                }
            }
        }
    });
}

/// Mistake 5: MemberList needed root, which broke `etcdctl --cluster` (etcd issue 21530).
#[test]
fn mistake_05_discovery_needs_any_user_and_maintenance_needs_root() {
    scenario(Cluster::new(1).plaintext(), async |cluster, root, alice| {
        root.ok("Auth/UserAdd", hashed_user("roleless", 4)).await;
        let anonymous = Session::anonymous(&cluster.nodes[0]);
        let roleless = anonymous.login("roleless").await;
        for method in [
            "Cluster/MemberList",
            "Maintenance/Status",
            "Maintenance/Alarm",
            "Lease/LeaseGrant",
        ] {
            roleless.ok(method, "{}").await;
            anonymous.check(method, "{}", NO_USER).await;
        }
        // A permission for all keys does not replace the role.
        root.grant("alice", "READWRITE", "\0", "\0").await;
        for method in [
            "KV/Compact",
            "Maintenance/HashKV",
            "Maintenance/Defragment",
            "Auth/AuthDisable",
        ] {
            alice.check(method, "{}", DENIED).await;
        }
    });
}

/// Mistake 6: TimeToLive showed the keys of other users (CVE-2023-32082), and a revoke deleted them.
#[test]
fn mistake_06_a_lease_needs_the_right_for_all_its_keys() {
    scenario(Cluster::new(1), async |_, root, alice| {
        for id in 1..=3 {
            root.grant_lease(id).await;
        }
        alice.grant_lease(4).await;
        root.put("a/shared", 1).await;
        root.put("b/key", 1).await;
        root.put("a/readable", 2).await;
        let list = alice.ok("Lease/LeaseLeases", "{}").await;
        let mut ids = Vec::from_iter(
            list["leases"]
                .as_array()
                .unwrap()
                .iter()
                .map(|lease| number(&lease["ID"])),
        );
        ids.sort_unstable();
        assert_eq!(ids, [2, 4]);
        assert!(alice.ok("Lease/LeaseTimeToLive", json!({"ID": 1})).await["keys"].is_null());
        let with_keys = json!({"ID": 1, "keys": true});
        alice.check("Lease/LeaseTimeToLive", &with_keys, DENIED).await;
        for (access, expected) in [("READ", DENIED), ("READWRITE", OK)] {
            root.grant("alice", access, "b/key", "").await;
            alice.ok("Lease/LeaseTimeToLive", &with_keys).await;
            alice
                .check("KV/Put", json!({"key": "<a/new>", "lease": 1}), expected)
                .await;
            alice
                .check("Lock/Lock", json!({"name": "<a/lock>", "lease": 1}), expected)
                .await;
            for method in [
                "Lease/LeaseKeepAlive",
                "LeaseService/KeepAlive",
                "Lease/LeaseRevoke",
            ] {
                alice.check(method, json!({"ID": 1}), expected).await;
            }
            assert_eq!(root.check_get("b/key", OK).await["kvs"].is_null(), expected == OK);
        }
    });
}

#[test]
fn a_user_cannot_take_the_empty_lease_of_another_one() {
    scenario(Cluster::new(1), async |cluster, root, alice| {
        root.add_user("bob").await;
        let bob = Session::anonymous(&cluster.nodes[0]).login("bob").await;
        for owner in [&bob, &root] {
            owner.grant_lease(1).await;
            alice
                .check("KV/Put", json!({"key": "<a/key>", "lease": 1}), DENIED)
                .await;
            alice.check("Lease/LeaseRevoke", json!({"ID": 1}), DENIED).await;
            owner.ok("Lease/LeaseRevoke", json!({"ID": 1})).await;
        }
        // A session survives the moment at which authentication is enabled.
        root.ok("Auth/AuthDisable", "{}").await;
        alice.with_token("none").grant_lease(1).await;
        root.ok("Auth/AuthEnable", "{}").await;
        alice.login("alice").await.put("a/key", 1).await;
    });
}

#[test]
fn the_last_writer_of_a_lease_is_checked_again_after_each_change() {
    scenario(Cluster::new(1), async |_, root, alice| {
        for id in [1, 2] {
            alice.grant_lease(id).await;
            alice.put(&format!("a/{id}"), id).await;
        }
        root.put("b/key", 1).await;
        alice.check("Lease/LeaseRevoke", json!({"ID": 1}), DENIED).await;
        root.grant("alice", "READ", "a/", "a0").await;
        alice.check("Lease/LeaseRevoke", json!({"ID": 2}), DENIED).await;
    });
}
