//! Goal: only a current password, token or certificate gives an identity.
//! Method: clients forge headers and tokens, guess passwords, and keep tokens while their users change.

use std::time::{Duration, Instant};

use futures::future::join_all;
use nezha_jepsen::cluster::Cluster;
use serde_json::json;
use tonic::Code;

use super::scenario;
use super::session::{
    DENIED, INVALID_TOKEN, LOGIN_FAILED, NO_USER, OK, PASSWORD, Session, hashed_user, verdict,
};
use crate::harness::membership::wait_logged;

const FAILURE_DELAY: Duration = Duration::from_millis(500);

/// Mistake 7: the gateway acted under the name in the certificate of the server (CVE-2018-16886).
#[test]
#[ignore = "slow"]
fn mistake_07_the_identity_comes_from_the_connection_of_the_client() {
    scenario(Cluster::new(2).steady(), async |cluster, root, _| {
        // The name of a member gives no rights on the client port.
        Session::with_certificate(&cluster.nodes[0], "n2")
            .check_get("a/key", NO_USER)
            .await;
        for node in &cluster.nodes {
            root.add_user(&node.name).await;
            root.ok("Auth/UserGrantRole", json!({"user": node.name, "role": "root"}))
                .await;
        }
        cluster.wait_caught_up().await;
        for node in &cluster.nodes {
            for (session, own, other) in [
                (Session::anonymous(node), NO_USER, NO_USER),
                (Session::with_certificate(node, "alice"), OK, DENIED),
                // A token takes precedence over the certificate.
                (root.at(node).login("alice").await, OK, DENIED),
                (root.at(node).with_token("forged"), INVALID_TOKEN, INVALID_TOKEN),
            ] {
                let forger = session
                    .with_header("nezha-user", "1 0")
                    .with_header("nezha-client", "1 127.0.0.1:1")
                    .with_header("grpc-metadata-nezha-user", "1 0")
                    .with_header("grpc-metadata-nezha-client", "1 127.0.0.1:1");
                for method in ["KV/Put", "KV/Range", "kv/put", "kv/range"] {
                    for caller in [&session, &forger] {
                        caller.check(method, json!({"key": "<a/key>"}), own).await;
                        caller.check(method, json!({"key": "<b/key>"}), other).await;
                    }
                }
            }
        }
    });
}

/// Mistake 10: a password may change while it is being checked (etcd issue 7508).
#[test]
#[ignore = "slow"]
fn mistake_10_a_login_during_a_password_change_gives_no_valid_token() {
    scenario(Cluster::new(1), async |_, root, alice| {
        root.ok("Auth/UserChangePassword", hashed_user("alice", 12)).await;
        let change = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            // With a hash, the change does not wait for the thread that runs the login.
            let hash = bcrypt::hash("another password", 4).unwrap();
            let request = json!({"name": "alice", "hashedPassword": format!("<{hash}>")});
            root.ok("Auth/UserChangePassword", request).await
        };
        let (login, _) = tokio::join!(alice.authenticate("alice", PASSWORD), change);
        if let Ok(login) = login {
            alice
                .with_token(login["token"].as_str().unwrap())
                .check_get("a/key", INVALID_TOKEN)
                .await;
        }
        let old = json!({"name": "alice", "password": PASSWORD});
        alice.check("Auth/Authenticate", old, LOGIN_FAILED).await;
    });
}

/// Mistake 11: each change of a user invalidated all JWTs, and a restart lost all simple tokens.
#[test]
#[ignore = "slow"]
fn mistake_11_a_token_ends_only_with_its_password_or_user() {
    let foreign = scenario(Cluster::new(1), async |_, root, _| root.token_of("alice").await);
    scenario(Cluster::new(1), async |cluster, root, alice| {
        alice.with_token(&foreign).check_get("a/key", INVALID_TOKEN).await;
        root.add_user("bob").await;
        root.ok("Auth/UserChangePassword", hashed_user("bob", 4)).await;
        root.add_role("alice", "second").await;
        root.grant("second", "READ", "b/key", "").await;
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_serving().await;
        let root = root.at(&cluster.nodes[0]);
        let alice = alice.at(&cluster.nodes[0]);
        alice.check_get("b/key", OK).await;
        for changes in [
            vec![("Auth/UserChangePassword", hashed_user("alice", 4))],
            vec![("Auth/AuthDisable", json!({})), ("Auth/AuthEnable", json!({}))],
            vec![
                ("Auth/UserDelete", json!({"name": "alice"})),
                ("Auth/UserAdd", hashed_user("alice", 4)),
            ],
        ] {
            let alice = alice.login("alice").await;
            alice.check_get("a/key", OK).await;
            for (method, request) in changes {
                root.ok(method, request).await;
            }
            alice.check_get("a/key", INVALID_TOKEN).await;
        }
        // The new user does not inherit the roles of the deleted one.
        alice.login("alice").await.check_get("a/key", DENIED).await;
    });
}

/// Mistake 14: logins used all CPU time (etcd issue 9615), and guesses had no limit (etcd issue 14444).
#[test]
#[ignore = "slow"]
fn mistake_14_failed_logins_are_slow_and_repeated_ones_are_cheap() {
    scenario(Cluster::new(1), async |cluster, root, alice| {
        let other = alice.at(&cluster.nodes[0]);
        // The guesses of one connection wait for each other, and so do those for one name.
        for guesses in [
            [(&alice, "root", "first"), (&alice, "absent", "first")],
            [(&alice, "alice", "first"), (&other, "alice", "second")],
        ] {
            let started = Instant::now();
            let replies = guesses.map(|(session, name, guess)| session.authenticate(name, guess));
            let replies = join_all(replies).await;
            assert!(replies.iter().all(Result::is_err), "{replies:?}");
            assert!(started.elapsed() >= 2 * FAILURE_DELAY, "{replies:?}");
        }
        root.ok("Auth/UserAdd", hashed_user("costly", 12)).await;
        let before = cluster.status(0).await.last_log_index;
        let mut times = Vec::new();
        for _ in 0..100 {
            let started = Instant::now();
            alice.login("costly").await;
            times.push(started.elapsed());
        }
        assert!(
            *times.iter().min().unwrap() < times[0] / 4,
            "no login was cached: {times:?}"
        );
        // Background tasks may append a few entries.
        assert!(cluster.status(0).await.last_log_index < before + 50);
    });
}

/// Regression: such logins filled the queues of their address, and correct ones failed with OVERLOADED.
#[test]
#[ignore = "slow"]
fn unknown_names_and_an_outdated_password_do_not_lock_out_their_address() {
    scenario(Cluster::new(1), async |cluster, root, _| {
        root.add_user("bob").await;
        let login = async |name: String, password| {
            let session = Session::anonymous(&cluster.nodes[0]);
            verdict(&session.authenticate(&name, password).await).to_owned()
        };
        let names = (0..150)
            .map(|n| format!("absent-{n}"))
            .chain(vec!["bob".to_owned(); 20]);
        let logins = names.map(|name| login(name, "outdated"));
        let mut verdicts = join_all(logins.chain([login("bob".to_owned(), PASSWORD)])).await;
        verdicts.dedup();
        assert_eq!(verdicts, [LOGIN_FAILED, OK]);
    });
}

/// Mistake 15: an incomplete token and a missing permission crashed the server (etcd issues 15676, 13086).
#[test]
#[ignore = "slow"]
fn mistake_15_malformed_tokens_and_changes_are_rejected() {
    scenario(Cluster::new(1), async |_, root, alice| {
        let token = alice.token_of("alice").await;
        let mut forged = vec![format!("{token}."), "1....".to_owned(), "1.9".repeat(500)];
        forged.push(format!("1.{0}.{0}.{0}.", u64::MAX));
        for i in 1..=token.len() {
            forged.push(token[..i].to_owned());
            forged.extend(["1", "2", "."].map(|text| format!("{}{text}{}", &token[..i - 1], &token[i..])));
        }
        for forged in forged.iter().filter(|forged| **forged != token) {
            alice.with_token(forged).check_get("a/key", INVALID_TOKEN).await;
        }
        let before = root.ok("Auth/AuthStatus", "{}").await;
        let grant = "Auth/RoleGrantPermission";
        for (method, request) in [
            (grant, json!({"name": "alice"})),
            (grant, json!({"name": "alice", "perm": {}})),
            (
                grant,
                json!({"name": "alice", "perm": {"key": "<b>", "range_end": "<b>"}}),
            ),
            (
                grant,
                json!({"name": "alice", "perm": {"key": "<b>", "range_end": "<a>"}}),
            ),
            (
                grant,
                json!({"name": "alice", "perm": {"key": "<b>", "permType": 7}}),
            ),
            ("Auth/RoleAdd", json!({})),
            ("Auth/UserAdd", hashed_user("", 4)),
            ("Auth/UserAdd", hashed_user(&"n".repeat(256), 4)),
            ("Auth/UserAdd", json!({"name": "new", "password": "p".repeat(73)})),
            (
                "Auth/UserAdd",
                json!({"name": "new", "hashedPassword": "<not a hash>"}),
            ),
            ("Auth/UserDelete", json!({"name": "root"})),
            ("Auth/RoleDelete", json!({"role": "root"})),
            ("Auth/UserRevokeRole", json!({"name": "root", "role": "root"})),
        ] {
            let code = root
                .decide(method, &request)
                .await
                .map_err(|status| status.code());
            assert_eq!(code, Err(Code::InvalidArgument), "{method} {request}");
        }
        assert_eq!(
            root.ok("Auth/AuthStatus", "{}").await["authRevision"],
            before["authRevision"]
        );
    });
}

/// Mistake 16: short passwords had no warning (CVE-2020-15115), and the gateway mishandled `no_password`.
#[test]
#[ignore = "slow"]
fn mistake_16_a_user_without_a_password_never_logs_in() {
    scenario(Cluster::new(1), async |cluster, root, alice| {
        let request = json!({"name": "robot", "password": PASSWORD, "options": {"no_password": true}});
        root.ok("auth/user/add", request).await;
        let changed = root
            .decide("Auth/UserChangePassword", hashed_user("robot", 4))
            .await;
        assert_eq!(verdict(&changed), "invalid auth management");
        for (method, password) in [("Auth/Authenticate", PASSWORD), ("auth/authenticate", "")] {
            alice
                .check(
                    method,
                    json!({"name": "robot", "password": password}),
                    LOGIN_FAILED,
                )
                .await;
        }
        Session::with_certificate(&cluster.nodes[0], "robot")
            .ok("Maintenance/Status", "{}")
            .await;
        root.ok("Auth/UserAdd", json!({"name": "careless", "password": "1234567"}))
            .await;
        wait_logged(&cluster.nodes[0], "short password").await;
    });
}

/// Regression: bcrypt gives both passwords the same hash.
#[test]
#[ignore = "slow"]
fn a_zero_byte_does_not_match_the_empty_password() {
    scenario(Cluster::new(1), async |_, root, alice| {
        root.ok("Auth/UserAdd", json!({"name": "locked"})).await;
        assert_eq!(verdict(&alice.authenticate("locked", "\0").await), LOGIN_FAILED);
    });
}

/// Regression test: the holder of an old token could make the member cut off the real user.
#[test]
#[ignore = "slow"]
fn an_invalid_token_does_not_count_for_its_user() {
    let cluster = Cluster::new(1).with_options(&["--client-memory-bytes=64MiB"]);
    scenario(cluster, async |cluster, root, old| {
        let node = &cluster.nodes[0];
        root.ok("Auth/UserChangePassword", hashed_user("alice", 4)).await;
        let alice = Session::anonymous(node).login("alice").await;
        let watch = json!({"create_request": {"key": "<a/key>"}});
        let mut watches = join_all((0..100).map(|_| alice.start("Watch/Watch", &watch))).await;
        // The member must end some of the connections that fill its memory.
        let attackers = Vec::from_iter((0..120).map(|_| old.at(node)));
        let streams = attackers
            .iter()
            .flat_map(|each| (0..30).map(|_| each.open("Watch/Watch", "{}")));
        let _streams =
            join_all(streams.map(|open| tokio::time::timeout(Duration::from_secs(10), open))).await;
        wait_logged(node, "client cut off").await;
        let watch = watches[0].as_mut().unwrap();
        watch.exchange(json!({"progress_request": {}})).await.unwrap();
    });
}

/// Regression test: only under the name `etcd` did kvd obey this option.
#[test]
fn without_client_cert_auth_a_certificate_identifies_no_user() {
    scenario(Cluster::new(1), async |cluster, _, _| {
        cluster.kill_all();
        cluster.nodes[0].extra.push("--client-cert-auth=false".into());
        cluster.start_all();
        let root = Session::with_certificate(&cluster.nodes[0], "root");
        root.check_get("a/key", NO_USER).await;
    });
}
