//! Goal: the audit log names the user of each administrative call, login and refusal. No file has a password
//! or a token.
//! Method: the test makes each kind of call, stops the members, and reads their files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use http_body_util::BodyExt;
use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, eventually};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::scenario;
use super::session::{DENIED, INVALID_TOKEN, LOGIN_FAILED, NO_USER, OK, PASSWORD, Session, encode};

fn audit_file(node: &Node) -> PathBuf {
    node.log.with_extension("audit")
}

pub(super) fn audited(mut cluster: Cluster) -> Cluster {
    for node in &mut cluster.nodes {
        let option = format!("--audit-log={}", audit_file(node).display());
        node.extra.push(option);
    }
    cluster
}

/// Returns the lines that have all `fields`.
pub(super) fn lines_with(node: &Node, fields: &Value) -> Vec<Value> {
    let text = fs::read_to_string(audit_file(node)).unwrap();
    let lines = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect(line));
    let fields = fields.as_object().unwrap();
    lines
        .filter(|line| fields.iter().all(|(name, value)| line[name] == *value))
        .collect()
}

/// Returns the names of the files at or below `path` that contain `text`, also in Base64 or as numbers.
fn files_with(path: &Path, text: &str) -> String {
    let numbers = format!("{:?}", text.as_bytes());
    let patterns = format!("{text}\n{}\n{}", encode(text), numbers.trim_matches(['[', ']']));
    let args = ["-rlFe", patterns.as_str(), path.to_str().unwrap()];
    let (code, files, error) = run(Path::new("grep"), &args, SERVING_PATIENCE);
    assert!(matches!(code, 0 | 1), "{error}");
    files
}

#[test]
#[ignore = "slow"]
fn the_called_member_records_users_and_keys_but_no_values() {
    let cluster = audited(Cluster::new(2).steady()).with_options(&["--audit-writes"]);
    scenario(cluster, async |cluster, root, alice| {
        cluster.wait_caught_up().await;
        let leader = cluster.leader().await;
        let follower = &cluster.nodes[1 - leader];
        let (anonymous, alice) = (
            Session::anonymous(follower),
            alice.at(follower).login("alice").await,
        );
        anonymous
            .check("Auth/Authenticate", json!({"name": "mallory"}), LOGIN_FAILED)
            .await;
        anonymous.check_get("a/key", NO_USER).await;
        root.at(follower)
            .ok("Auth/RoleAdd", json!({"name": "auditors"}))
            .await;
        alice.put("a/key", 0).await;
        alice.check_get("a/key", OK).await;
        alice
            .check(
                "kv/put",
                json!({"key": "<b/key>", "value": "<secret-value>"}),
                DENIED,
            )
            .await;
        alice
            .check("KvService/Scan", json!({"prefix": "<b/>"}), DENIED)
            .await;
        cluster.stop_all();

        let follower = &cluster.nodes[1 - leader];
        let leader = &cluster.nodes[leader];
        let key = |access: &str, key: &str| json!([{"access": access, "key": key}]);
        let prefix = json!([{"access": "read", "key": "b/", "range_end": "b0"}]);
        let (put, range) = ("/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range");
        for (user, method, result, keys) in [
            ("alice", "/etcdserverpb.Auth/Authenticate", "OK", json!([])),
            (
                "mallory",
                "/etcdserverpb.Auth/Authenticate",
                "LOGIN_FAILED",
                json!([]),
            ),
            ("", range, "USER_REQUIRED", key("read", "a/key")),
            ("root", "/etcdserverpb.Auth/RoleAdd", "OK", json!([])),
            ("alice", put, "OK", key("write", "a/key")),
            ("alice", put, "PERMISSION_DENIED", key("write", "b/key")),
            ("alice", "/nezha.v1.KvService/Scan", "PERMISSION_DENIED", prefix),
        ] {
            let fields = json!({"user": user, "method": method, "result": result, "keys": keys});
            let Some(line) = lines_with(follower, &fields).pop() else {
                panic!("no line has {fields}: {:#?}", lines_with(follower, &json!({})));
            };
            humantime::parse_rfc3339(line["time"].as_str().unwrap()).unwrap();
            assert!(line["address"].as_str().unwrap().starts_with("127."), "{line}");
        }
        assert!(lines_with(follower, &json!({"method": range, "result": "OK"})).is_empty());
        assert!(lines_with(leader, &json!({"method": put})).is_empty());
        let file = audit_file(follower);
        assert_ne!(files_with(&file, "auditors"), "");
        assert_eq!(files_with(&file, "secret-value"), "");
        assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    });
}

#[test]
#[ignore = "slow"]
fn lines_that_cannot_be_written_are_counted() {
    scenario(audited(Cluster::new(1)), async |cluster, root, alice| {
        // A link to a directory replaces the file in one step, so that the member cannot create it again.
        let file = audit_file(&cluster.nodes[0]);
        let link = cluster.root().join("link");
        std::os::unix::fs::symlink(cluster.root(), &link).unwrap();
        fs::rename(&link, &file).unwrap();
        root.add_user("bob").await;
        let anonymous = Session::anonymous(&cluster.nodes[0]);
        let counted = || async {
            let body = anonymous.http(Request::get("/metrics"), Body::empty()).await;
            let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
            let count = text
                .lines()
                .find_map(|line| line.strip_prefix("nezha_audit_lines_dropped_total "));
            let count: u64 = count.expect("the metric must exist").parse().unwrap();
            (count >= 3).then_some(()).ok_or(format!("{count} lines"))
        };
        eventually("dropped lines", SERVING_PATIENCE, counted).await;
        // The member creates a new file, as after logrotate. By default, it does not record allowed writes.
        fs::remove_file(&file).unwrap();
        alice.put("a/allowed", 0).await;
        alice.check_get("b/refused", DENIED).await;
        cluster.stop_all();
        assert_ne!(files_with(&file, "b/refused"), "");
        assert_eq!(files_with(&file, "a/allowed"), "");
    });
}

/// Mistake 8: passwords were in the log on disk and in debug output (CVE-2021-28235), tokens in log lines.
#[test]
#[ignore = "slow"]
fn mistake_08_no_file_has_a_password_or_a_token() {
    let cluster = audited(Cluster::new(2).steady()).with_options(&["--audit-writes", "--log-level=trace"]);
    scenario(cluster, async |cluster, root, _| {
        cluster.wait_caught_up().await;
        let mut secrets = Vec::from([PASSWORD, "first-password", "wrong-password"].map(String::from));
        for node in &cluster.nodes {
            let root = root.at(node);
            let name = format!("user-of-{}", node.name);
            let with = |password: &str| json!({"name": name, "password": password});
            root.ok("Auth/UserAdd", with("first-password")).await;
            root.ok("auth/user/changepw", with(PASSWORD)).await;
            root.check("auth/authenticate", with("wrong-password"), LOGIN_FAILED)
                .await;
            let token = root.token_of(&name).await;
            root.with_header("token", &token)
                .ok("Lease/LeaseGrant", json!({"TTL": 3600}))
                .await;
            root.with_token(&token)
                .check("auth/user/add", with("wrong-password"), DENIED)
                .await;
            root.with_token(&format!("{token}x"))
                .check_get("a/key", INVALID_TOKEN)
                .await;
            secrets.push(token);
        }
        cluster.wait_caught_up().await;
        cluster.stop_all();
        for node in &cluster.nodes {
            let (code, dump, error) = run(&kvd(), &["dump", node.dir.to_str().unwrap()], SERVING_PATIENCE);
            assert_eq!(code, 0, "{error}");
            assert!(!dump.contains("$2b$"), "the dump has a password hash");
            fs::write(node.log.with_extension("dump"), dump).unwrap();
            assert_ne!(
                files_with(&node.dir, "user-of-n1"),
                "",
                "the search must find stored text"
            );
        }
        for secret in secrets {
            assert_eq!(files_with(cluster.root(), &secret), "", "{secret}");
        }
    });
}

#[test]
fn a_request_can_neither_hide_its_refused_key_nor_inflate_its_line() {
    let cluster = audited(Cluster::new(1)).with_options(&["--audit-writes"]);
    scenario(cluster, async |cluster, _, alice| {
        let mut compare = vec![json!({"key": "<a/key>"}); 10];
        compare.push(json!({"key": "<b/hidden>"}));
        alice.check("KV/Txn", json!({"compare": compare}), DENIED).await;
        alice.put(&"a/".repeat(4000), 0).await;
        cluster.stop_all();
        let text = fs::read_to_string(audit_file(&cluster.nodes[0])).unwrap();
        assert!(text.contains("b/hidden") && text.contains("a/a/"), "{text}");
        assert!(text.lines().all(|line| line.len() < 1000), "{text}");
    });
}

/// Regression: the line showed a failure, and only the first four reads.
#[test]
fn a_write_whose_response_fails_is_recorded_with_its_key() {
    let cluster = audited(Cluster::new(1)).with_options(&["--audit-writes"]);
    scenario(cluster, async |cluster, _, alice| {
        alice
            .ok(
                "KV/Put",
                json!({"key": "<a/large>", "value": "A".repeat(1 << 20)}),
            )
            .await;
        let mut success = vec![json!({"request_range": {"key": "<a/large>"}}); 127];
        success.push(json!({"request_put": {"key": "<a/written>"}}));
        alice
            .call("KV/Txn", json!({"success": success}))
            .await
            .unwrap_err();
        cluster.stop_all();
        let lines = lines_with(&cluster.nodes[0], &json!({"result": "OUTCOME_UNKNOWN"}));
        assert_eq!(lines[0]["keys"][0]["key"], "a/written");
    });
}
