//! Goal: kvctl shows and changes deadlines, and its copies and undos keep them.
//! Method: the real binary against a real kvd.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::load::load;
use crate::support::{Kvd, Server};

fn ttl(server: &Kvd, key: &str) -> Value {
    server.run(&["ttl", key, "-w", "json"]).json()
}

fn assert_seconds_left(server: &Kvd, key: &str, seconds: u64) {
    let ttl = ttl(server, key);
    assert!(
        (seconds - 60..=seconds).contains(&ttl["ttl"].as_u64().unwrap()),
        "{key}: {ttl}"
    );
}

#[test]
fn a_ttl_is_set_kept_changed_and_removed() {
    let server = Kvd::start();
    server.run(&["put", "a/1", "v", "--ttl", "1h"]).is(0, "OK\n");
    server.run(&["lease", "list"]).is(0, "");
    let deadline = ttl(&server, "a/1")["deadline"].take();
    server.run(&["put", "a/1", "w", "--keep-ttl"]).is(0, "OK\n");
    let text = format!(" s remain, until {}\n", deadline.as_str().unwrap());
    assert!(server.run(&["ttl", "a/1"]).text().ends_with(&text));

    server.run(&["put", "a/2", "v"]);
    server
        .run(&["ttl", "a/", "--prefix", "--set", "2h"])
        .is(0, "changed: 2\n");
    assert_seconds_left(&server, "a/2", 7200);
    server.run(&["ttl", "a/1", "--remove"]).is(0, "changed: 1\n");
    server.run(&["ttl", "a/1"]).is(0, "the key does not expire\n");
    server.run(&["ttl", "absent", "--remove"]).is(1, "");
    server.run(&["ttl", "", "--prefix", "--set", "1s"]).is(2, "");
    server.run(&["ttl", "a/", "--prefix"]).is(2, "");
}

#[test]
fn a_load_keeps_deadlines_and_counts_those_that_have_passed() {
    let server = Kvd::start();
    server.run(&["put", "copied", "v", "--ttl", "1h"]);
    let copied = server.run(&["scan", "-w", "jsonl"]).json();
    server.run(&["del", "copied"]);
    let rows = [
        copied.clone(),
        json!({ "key": "seconds", "value": "", "ttl": 600 }),
        json!({ "key": "text", "value": "", "ttl": "20m" }),
        json!({ "key": "permanent", "value": "", "ttl": null }),
        json!({ "key": "passed", "value": "", "deadline": "2020-01-01T00:00:00Z" }),
    ];
    let lines = rows.map(|row| row.to_string());
    let output = load(&server, lines.clone());
    let counts = output.json();
    assert_eq!(
        (output.code, &counts["written"], &counts["expired"]),
        (Some(0), &json!(4), &json!(1))
    );
    assert_seconds_left(&server, "seconds", 600);
    assert_seconds_left(&server, "text", 1200);
    server.run(&["get", "passed"]).is(1, "");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, lines.join("\n")).unwrap();
    let again = server.run(&["load", file.path().to_str().unwrap(), "--ttl", "5m", "-w", "json"]);
    assert_eq!(again.json()["written"], 5);
    assert_seconds_left(&server, "passed", 300);
    assert_eq!(ttl(&server, "copied")["deadline"], copied["deadline"]);
    assert_eq!(ttl(&server, "permanent")["ttl"], Value::Null);
}

#[test]
fn a_revert_restores_deadlines_and_expired_keys_only_with_a_new_ttl() {
    let server = Kvd::start();
    server.run(&["put", "k/long", "v", "--ttl", "1h"]);
    let deadline = ttl(&server, "k/long")["deadline"].take();
    let written = server.run(&["put", "k/short", "v", "--ttl", "1s", "-w", "json"]);
    let revision = written.json()["revision"].to_string();
    // The same value, but now for ever.
    server.run(&["put", "k/long", "v"]);
    let started = Instant::now();
    while server.run(&["get", "k/short"]).code == Some(0) {
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "the key has not expired"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    let revert = ["revert", "k/", "--revision", &revision, "--yes"];
    server
        .run(&revert)
        .is(13, "reverted: 1, skipped: 1, conflicts: 0\n");
    assert_eq!(ttl(&server, "k/long")["deadline"], deadline);
    let with_ttl = server.run(&[&revert[..], &["--ttl", "10m"]].concat());
    with_ttl.prints("reverted: 1, skipped: 0, conflicts: 0\n");
    assert_seconds_left(&server, "k/short", 600);
}
