//! Goal: load writes the rows that scan prints, and reports correct lines and counts if it ends early.
//! Method: the real binary against a real kvd, and against a fake for unknown outcomes.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

use nezha_api::errors;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::auth::{enable, run_as, with_users};
use crate::support::{Fake, Kvd, Output, Server, command};

pub fn row(key: &str, value: &str) -> String {
    json!({ "key": key, "value": value }).to_string()
}

fn file(lines: impl IntoIterator<Item = String>) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file()
        .write_all(Vec::from_iter(lines).join("\n").as_bytes())
        .unwrap();
    file
}

pub fn load(server: &impl Server, lines: impl IntoIterator<Item = String>) -> Output {
    server.run(&["load", file(lines).path().to_str().unwrap(), "-w", "json"])
}

fn count_keys(server: &Kvd) -> usize {
    server.run(&["scan", "--keys-only"]).text().lines().count()
}

#[track_caller]
fn reports(stderr: &str, cause: &str, written: usize, unknown: usize, line: usize) {
    let counts = format!("(rows written: {written}, skipped: 0, outcome unknown: {unknown})");
    assert!(stderr.ends_with(&format!("--from-line {line}\n")), "{stderr}");
    assert!(stderr.contains(cause) && stderr.contains(&counts), "{stderr}");
    assert!(!stderr.contains("nothing was changed"), "{stderr}");
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(120));
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
#[ignore = "slow"]
fn a_scan_in_each_encoding_is_loaded() {
    let server = Kvd::start();
    for (key, value) in [("00ff", &b"\xff\0"[..]), ("5c0a22", b"\0\n\\"), ("c3a9", b"")] {
        server
            .run_with_input(&["--encoding", "hex", "put", key, "-"], value)
            .is(0, "OK\n");
    }
    let before = server.run(&["scan"]);
    for encoding in ["auto", "utf8", "hex", "base64", "escape"] {
        let dump = server.run(&["scan", "-w", "jsonl", "--encoding", encoding]);
        server.run(&["del", "--all"]).prints("3\n");
        server
            .run_with_input(&["load", "-"], &dump.stdout)
            .is(0, "written: 3 (12B), skipped: 0\n");
        server.run(&["scan"]).is(0, before.text());
    }
    let large = "v".repeat(5 << 20);
    assert_eq!(
        load(&server, [row("a", ""), row("b", &large), row("c", "")]).json()["written"],
        3
    );
    assert!(server.run(&["get", "b"]).text() == large);
}

#[test]
fn the_last_row_of_a_key_wins() {
    let server = Kvd::start_with("--max-txn-ops 50");
    let rows = (0..10_000).map(|line| (format!("{}", line * line % 1009), line.to_string()));
    let output = load(&server, rows.clone().map(|(key, value)| row(&key, &value)));
    assert_eq!(output.json()["written"], 10_000);
    let model = BTreeMap::from_iter(rows);
    let expected = String::from_iter(model.iter().map(|(key, value)| format!("{key}\t{value}\n")));
    server.run(&["scan"]).is(0, &expected);
}

#[test]
fn an_invalid_line_ends_the_load() {
    let server = Kvd::start();
    for (line, cause) in [
        (r#"{"key":"k","#, "EOF while parsing a value at column 11"),
        (r#"{"key":"k","version":1}"#, "the row has no value"),
        (r#"{"key":"k","value_bytes":1}"#, "the row has no value"),
        (
            r#"{"key":"k","value":"","expires":60}"#,
            "unknown field `expires`",
        ),
        (r#"{"key":"k","value":"","ttl":0}"#, "invalid ttl"),
        (r#"{"key":"k","value":"","ttl":true}"#, "invalid ttl"),
        (
            r#"{"key":"k","value":"","deadline":"tomorrow"}"#,
            "invalid deadline",
        ),
        (
            r#"{"key":"k","value":"","ttl":60,"lease":"7"}"#,
            "the row has more than one of",
        ),
        (
            r#"{"key":"k","value":"","deadline":1899999999}"#,
            "invalid deadline",
        ),
        (r#"{"key":"","value":""}"#, "the key is empty"),
        (
            r#"{"key":"k","value":"z","value_encoding":"hex"}"#,
            "the value is not valid hex",
        ),
        (
            r#"{"key":"k","value":"","key_encoding":"x"}"#,
            "unknown variant `x`",
        ),
        (r#"{"key":"k","value":"","lease":"x"}"#, "invalid lease"),
    ] {
        let output = load(
            &server,
            [row("a", ""), "\r".into(), row("b", ""), line.into(), row("c", "")],
        );
        reports(&output.is(2, "").stderr, &format!("line 4: {cause}"), 2, 0, 4);
        server.run(&["del", "--all"]).prints("2\n");
    }
    let input = format!("ignored\n{}\ninvalid", row("a", ""));
    let continued = server.run_with_input(&["load", "-", "--from-line", "2"], input.as_bytes());
    reports(&continued.is(2, "").stderr, "line 3: ", 1, 0, 3);
    let too_short = server.run_with_input(&["load", "-", "--from-line", "5"], input.as_bytes());
    assert!(too_short.is(2, "").stderr.contains("ends before --from-line 5"));
}

#[test]
#[ignore = "slow"]
fn a_refused_row_is_named() {
    let server = with_users("");
    let rows = |bad: &str| {
        let mut rows = Vec::from_iter((1..1000).map(|line| row(&format!("app/{line:03}"), "")));
        rows[299] = row(bad, "");
        rows
    };
    let output = load(&server, rows(&"k".repeat(9000)));
    reports(
        &output.is(4, "").stderr,
        "line 300: ",
        count_keys(&server),
        0,
        300,
    );
    assert_eq!(server.run(&["scan", "--to", "app/300"]).words().len(), 299);
    enable(&server);
    let input = file(rows("other"));
    let output = run_as(&server, "alice", &format!("load {}", input.path().display()));
    assert!(output.is(14, "").stderr.starts_with("line 300: "), "{output:?}");
}

#[test]
fn rows_keep_their_leases_or_are_skipped() {
    let server = Kvd::start();
    let put = |key| {
        let lease = server.run(&["lease", "grant", "1h"]).text().trim().to_owned();
        server
            .run(&["put", key, "v", "--lease", &lease, "-w", "json"])
            .json()["lease"]
            .take()
    };
    let kept = put("kept");
    let ended = put("ended");
    let dump = server.run(&["scan", "-w", "jsonl"]);
    server.run(&["lease", "revoke", ended.as_str().unwrap()]);
    server.run(&["del", "--all"]).prints("1\n");
    let output = load(&server, [dump.text().to_owned()]);
    assert_eq!(
        output.json(),
        json!({ "written": 1, "bytes": 5, "skipped": 1, "expired": 0 })
    );
    assert!(output.stderr.starts_with("skipped 1 "), "{output:?}");
    assert_eq!(output.code, Some(4));
    assert_eq!(server.run(&["scan", "-w", "jsonl"]).json()["lease"], kept);
}

#[test]
fn a_lease_that_ends_during_the_load_is_not_tried_for_each_row() {
    let server = Kvd::start();
    let lease = server.run(&["lease", "grant", "1h"]).text().trim().to_owned();
    let leased = |key: u32| {
        format!(
            "{}\n",
            json!({ "key": key.to_string(), "value": "", "lease": lease })
        )
    };
    let mut child = command(&["--endpoints", &server.endpoint, "load", "-"], &[])
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(leased(0).as_bytes()).unwrap();
    wait_until(|| count_keys(&server) == 1);
    server.run(&["lease", "revoke", &lease]);
    write!(
        stdin,
        "{}{}",
        String::from_iter((1..=100).map(leased)),
        row("k", "")
    )
    .unwrap();
    drop(stdin);
    assert_eq!(
        child.wait_with_output().unwrap().stdout,
        b"written: 2 (2B), skipped: 100\n"
    );
    let status = server.run(&["status", "-w", "json"]).json();
    assert!(
        status["members"][0]["applied_index"].as_u64().unwrap() < 50,
        "{status}"
    );
}

#[test]
fn an_unknown_outcome_is_reported_and_not_repeated() {
    let server = Fake::one();
    server.fail_with(errors::outcome_unknown("n1", "the leader has changed").into());
    let output = load(&server, [row("k", "v")]);
    reports(&output.is(5, "").stderr, "the leader has changed", 0, 1, 1);
    assert_eq!(server.calls(&["BatchWrite"]).len(), 1);
}

#[test]
fn an_interrupt_reports_the_rows_in_flight() {
    interrupt_a_load(Signal::INT, 130);
    interrupt_a_load(Signal::TERM, 143);
}

fn interrupt_a_load(signal: Signal, code: i32) {
    let server = Kvd::start();
    let mut child = command(&["--endpoints", &server.endpoint, "load", "-"], &[])
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    for keys in 1..=3 {
        writeln!(stdin, "{}", row(&keys.to_string(), "")).unwrap();
        wait_until(|| count_keys(&server) == keys);
    }
    kill_process(Pid::from_child(&child), signal).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(code));
    // The response to the last row may not have arrived.
    let stderr = String::from_utf8(output.stderr).unwrap();
    let counts = [
        "written: 3, skipped: 0, outcome unknown: 0",
        "written: 2, skipped: 0, outcome unknown: 1",
    ];
    assert!(counts.iter().any(|text| stderr.contains(text)), "{stderr}");
}
