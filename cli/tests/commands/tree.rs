//! Goal: ls and du have the documented output, also across pages, and need the permission to read.
//! Method: the real binary against a real kvd.

use serde_json::json;

use crate::auth::{enable, run_as, with_users};
use crate::load::{load, row};
use crate::support::Kvd;

#[test]
fn one_level_with_its_sizes() {
    let server = Kvd::start();
    let run = |line: &str| run_as(&server, "", line);
    run("ls -w json").is(0, "[]\n");
    assert_eq!(run("du").words()[1..], ["0B 0.0% 0 (total)"]);
    let long = "v".repeat(985);
    server.insert(&[("a", "1"), ("a/b", "2"), ("a/c/d", "3"), ("b:c", &long)]);
    run("ls").is(0, "a\na/\nb:c\n");
    run("ls a/ --consistency stale").is(0, "a/b\na/c/\n");
    run("ls b -d :").is(0, "b:\n");
    run("ls 61 --encoding hex").is(0, "61\n612f\n");
    run("ls -d ::").is(2, "");
    let subtree = json!([{ "key": "a/c/", "key_encoding": "utf8", "is_prefix": true }]);
    assert_eq!(run("ls a/c -w json").json(), subtree);
    assert_eq!(
        run("du --limit 2").words()[1..].join("; "),
        "988B 98.8% 1 b:c; 10B 1.0% 2 a/; 2B 0.2% 1 (1 more); 1000B 100.0% 4 (total)"
    );
    let largest = json!([{ "key": "a/", "key_encoding": "utf8", "is_prefix": true, "keys": 2, "bytes": 10 }]);
    assert_eq!(
        run("du a --limit 1 -w json").json(),
        json!({ "keys": 3, "bytes": 12, "children": 2, "largest": largest })
    );
}

#[test]
#[ignore = "slow"]
fn the_longest_keys_fill_several_pages() {
    let server = Kvd::start();
    let keys = Vec::from_iter((0..600).map(|number| format!("{number:08192}")));
    assert_eq!(load(&server, keys.iter().map(|key| row(key, ""))).code, Some(0));
    assert!(run_as(&server, "", "ls").text().lines().eq(&keys));
    let usage = run_as(&server, "", "du --limit 0 -w json").json();
    assert_eq!(usage["bytes"], 600 * 8192);
    assert_eq!(usage["largest"].as_array().unwrap().len(), 600);
}

#[test]
#[ignore = "slow"]
fn the_user_must_have_the_whole_prefix() {
    let server = with_users("");
    server.insert(&[("app/k", "v"), ("apple", "v")]);
    enable(&server);
    run_as(&server, "alice", "ls app/").is(0, "app/k\n");
    for line in ["ls", "ls app", "du app"] {
        run_as(&server, "alice", line).is(14, "");
    }
}
