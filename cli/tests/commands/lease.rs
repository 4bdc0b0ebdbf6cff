//! Goal: leases have the documented output and exit codes.
//! Method: the real binary against a real kvd.

use std::io::{BufRead, BufReader};

use serde_json::json;

use crate::support::{Kvd, Server, command};

/// Grants a lease, and returns its id.
fn grant(server: &Kvd, ttl: &str) -> String {
    let output = server.run(&["lease", "grant", ttl]);
    let id = output.text().trim_end();
    assert!(
        id.len() == 16 && u64::from_str_radix(id, 16).is_ok(),
        "{output:?}"
    );
    output.is(0, &format!("{id}\n"));
    id.to_owned()
}

#[test]
fn leases_delete_their_keys() {
    let server = Kvd::start();
    let id = &*grant(&server, "1m");
    server.run(&["put", "k", "v", "--lease", id]).is(0, "OK\n");
    assert_eq!(server.run(&["get", "k", "-w", "json"]).json()["lease"], id);
    server.run(&["lease", "list"]).is(0, &format!("{id}\n"));
    let remaining = server.run(&["lease", "time-to-live", id, "--keys"]);
    let seconds: u64 = remaining.text().split(' ').next().unwrap().parse().unwrap();
    remaining.is(0, &format!("{seconds} s of 60 s remain\nk\n"));
    server
        .run(&["lease", "keep-alive", id, "--once"])
        .is(0, &format!("lease {id} is renewed for 60 s\n"));
    server
        .run(&["lease", "revoke", id])
        .is(0, &format!("lease {id} is revoked\n"));
    server.run(&["get", "k"]).is(1, "");
    server.run(&["lease", "list"]).is(0, "");
}

#[test]
fn json_of_leases() {
    let server = Kvd::start();
    let run = |args: &[&str]| server.run(&[&["-w", "jsonl"], args].concat());
    let granted = run(&["lease", "grant", "60"]).json();
    let id = granted["id"].as_str().unwrap();
    assert_eq!(granted, json!({ "id": id, "ttl": 60 }));
    assert_eq!(run(&["put", "k", "v", "--lease", id]).json()["lease"], id);
    assert_eq!(run(&["lease", "list"]).json(), json!({ "id": id }));
    let remaining = run(&["lease", "time-to-live", id, "--keys"]).json();
    let ttl = remaining["ttl"].as_u64().unwrap();
    let keys = json!([{ "key": "k", "key_encoding": "utf8" }]);
    assert_eq!(
        remaining,
        json!({ "id": id, "ttl": ttl, "granted_ttl": 60, "keys": keys })
    );
    assert_eq!(run(&["lease", "revoke", id]).json(), json!({ "id": id }));
}

#[test]
fn absent_leases() {
    let server = Kvd::start();
    for args in [
        &["put", "k", "v", "--lease", "7"][..],
        &["lease", "revoke", "7"],
        &["lease", "time-to-live", "7"],
        &["lease", "keep-alive", "7"],
    ] {
        let output = server.run(args);
        output.is(4, "");
        assert!(output.stderr.contains("not found"), "{output:?}");
    }
    server.run(&["lease", "revoke", "nothing"]).is(2, "");
    server.run(&["lease", "grant", "0"]).is(2, "");
}

#[test]
#[ignore = "slow"]
fn a_keep_alive_renews_until_the_lease_ends() {
    let server = Kvd::start();
    let id = &*grant(&server, "9");
    let args = ["--endpoints", &server.endpoint, "lease", "keep-alive", id];
    let mut child = command(&args, &[]).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    for _ in 0..2 {
        let line = lines.next().unwrap().unwrap();
        assert_eq!(line, format!("lease {id} is renewed for 9 s"));
    }
    server.run(&["lease", "revoke", id]);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(4));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("not found"), "{stderr}");
}

#[test]
fn ttl_of_a_key() {
    let server = Kvd::start();
    server.run(&["set", "k", "v"]).is(0, "OK\n");
    server.run(&["ttl", "k"]).is(0, "the key does not expire\n");
    server.run(&["put", "k", "v", "--lease", &grant(&server, "1h")]);
    server.run(&["ttl", "k", "--set", "1h"]).is(4, "");
    assert!(
        server
            .run(&["ttl", "k"])
            .text()
            .ends_with(" s of 3600 s remain\n")
    );
    let json = server.run(&["ttl", "k", "-w", "json"]).json();
    assert!((1..=3600).contains(&json["ttl"].as_i64().unwrap()), "{json}");
    server.run(&["delete", "k"]).prints("1\n");
    server.run(&["ttl", "k"]).is(1, "");
}
