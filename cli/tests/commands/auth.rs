//! Goal: users, roles and --user have the documented output and exit codes, and no password is printed.
//! Method: the real binary against a real kvd.

use serde_json::json;

use crate::support::{Kvd, Output, Server, kvctl};

/// Returns the password of a user in these tests.
pub fn password(user: &str) -> String {
    format!("secret of {user}")
}

/// Runs a command line as `user`; without a user if it is empty.
pub fn run_as(server: &Kvd, user: &str, line: &str) -> Output {
    let password = password(user);
    let env = [
        ("KVCTL_ENDPOINTS", server.endpoint()),
        ("KVCTL_USER", user),
        ("KVCTL_PASSWORD", password.as_str()),
    ];
    kvctl(&Vec::from_iter(line.split(' ')), &env, b"")
}

/// Starts a node with the users root and alice, who has one prefix. Authentication is off.
pub fn with_users(options: &str) -> Kvd {
    let server = Kvd::start_with(options);
    let run = |line: &str| run_as(&server, "", line);
    run("role add app").is(0, "role app is added\n");
    run("role grant-permission app readwrite app/ --prefix").is(0, "role app has the permission\n");
    for (user, role) in [("root", "root"), ("alice", "app")] {
        let added = server.run_with_input(&["user", "add", user, "--role", role], password(user).as_bytes());
        added.is(0, &format!("user {user} is added\n"));
    }
    server
}

pub fn enable(server: &Kvd) {
    run_as(server, "root", "auth enable").is(0, "authentication is on\n");
}

#[test]
#[ignore = "slow"]
fn users_and_roles() {
    let server = with_users("");
    let root = |line: &str| run_as(&server, "root", line);
    assert!(root("auth can alice read k").stderr.contains("is off"));
    enable(&server);
    assert_eq!(root("auth status -w json").json(), json!({ "enabled": true }));
    root("user add bob --no-password").is(0, "user bob is added\n");
    root("user add bob --no-password").is(4, "");
    root("user list").is(0, "alice\nbob\nroot\n");
    root("user grant-role bob app").is(0, "user bob has the role app\n");
    assert_eq!(root("user get bob -w json").json(), json!([{ "role": "app" }]));
    for keys in ["b", "c e", "x --from-key"] {
        root(&format!("role grant-permission app read {keys}")).is(0, "role app has the permission\n");
    }
    assert_eq!(
        root("role get app").words().join("; "),
        "ACCESS KEYS; readwrite prefix app/; read key b; read range [c, e); read from x"
    );
    assert_eq!(root("role get app -w json").json()[0]["range_end"], "app0");
    root("auth can bob read d").is(0, "role app allows bob to read d\n");
    root("auth can bob write d").is(1, "no role allows bob to write d\n");
    root("role revoke-permission app c e").is(0, "role app no longer has the permission\n");
    root("auth can bob read d").is(1, "no role allows bob to read d\n");
    root("user revoke-role bob app").is(0, "user bob no longer has the role app\n");
    root("user delete bob").is(0, "user bob is deleted\n");
    root("role list").is(0, "app\n");
    root("role delete app").is(0, "role app is deleted\n");
    root("user get alice").is(0, "");
    root("auth disable").is(0, "authentication is off\n");
}

#[test]
#[ignore = "slow"]
fn commands_run_as_the_user() {
    let server = with_users("");
    let source = with_users("");
    enable(&server);
    source.insert(&[("k", "v")]);
    let import = format!("import --source {}", source.endpoint);
    // The source would accept the credentials of the target.
    enable(&source);
    assert!(
        run_as(&server, "root", &import)
            .stderr
            .contains("user name is empty")
    );
    run_as(&source, "root", "auth disable").is(0, "authentication is off\n");
    // An import does not merge users.
    for line in ["user delete root", "user delete alice", "role delete app"] {
        assert_eq!(run_as(&source, "", line).code, Some(0), "{line}");
    }
    for (user, line, code) in [
        ("root", import.as_str(), 0),
        ("root", "check replicas", 0),
        ("root", "clients", 0),
        ("root", "gc status", 0),
        ("root", "bench ycsb --load -p recordcount=10", 0),
        ("alice", "put app/k v", 0),
        ("alice", "scan app/", 0),
        ("alice", "status", 0),
        ("alice", "health --cluster", 0),
        ("alice", "lock app/lock -- printenv KVCTL_USER", 0),
        ("alice", "lock app/lock -- printenv KVCTL_PASSWORD", 1),
        ("alice", "put k v", 14),
        ("alice", "bench ycsb all", 14),
        ("alice", "watch k", 14),
        ("alice", "check replicas", 14),
        ("alice", "user list", 14),
        ("", "health", 0),
        ("", "auth status", 0),
        ("", "get k", 14),
        ("", "status", 14),
        ("stranger", "health", 14),
        ("stranger", "status", 14),
    ] {
        let output = run_as(&server, user, line);
        assert_eq!(output.code, Some(code), "{user}: {line}: {output:?}");
        assert!(code != 14 || output.stdout.is_empty(), "{line}: {output:?}");
    }
}

#[test]
#[ignore = "slow"]
fn all_ycsb_workloads_need_only_one_prefix() {
    let server = with_users("");
    server.insert(&[("app/k", "v")]);
    enable(&server);
    let line = "bench ycsb all --table app/ -threads 4 -p recordcount=20 -p operationcount=20 -w json";
    let output = run_as(&server, "alice", line);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.json()["phases"][6]["ops"], 20);
    let amplification = output.json()["write_amplification"].as_f64();
    assert!(amplification.is_some_and(|ratio| ratio >= 1.0), "{output:?}");
    run_as(&server, "alice", "scan app/ --keys-only").prints("app/k\n");
}

#[test]
#[ignore = "slow"]
fn passwords_come_from_files_and_are_never_printed() {
    let server = with_users("");
    enable(&server);
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display();
    let passwd = format!("user passwd alice --new-password-file {path}");
    assert!(
        run_as(&server, "root", &passwd)
            .is(2, "")
            .stderr
            .contains("empty")
    );
    std::fs::write(&file, "short\n").unwrap();
    assert!(run_as(&server, "root", &passwd).stderr.contains("8 bytes"));
    run_as(&server, "alice", "put app/k v").is(14, "");
    run_as(&server, "alice", &format!("put app/k v --password-file {path}")).is(0, "OK\n");
    for (user, line, code) in [
        ("", "--user root:secret get k", 2),
        ("root", "user add bob:secret", 2),
        ("root:secret", "--help", 0),
        ("root", "--debug get app/k", 0),
    ] {
        let output = run_as(&server, user, line);
        assert_eq!(output.code, Some(code), "{line}: {output:?}");
        assert!(!output.text().contains("secret") && !output.stderr.contains("secret"));
    }
}
