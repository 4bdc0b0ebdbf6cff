//! Goal: the directory of a run has all files that users and the page need. Method: the test checks a
//! recorded history with a stale read, and writes the results. `verdict.json` must equal the recorded one,
//! which the tests of the page use as input.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nezha_checker::{Options, history::jsonl};
use nezha_jepsen::report::{self, Failover, LogFile, Requirement, Run};
use serde_json::Value;

const SECOND: u64 = 1_000_000_000;

fn recorded(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("report/testdata")
        .join(name)
}

fn json(path: &Path) -> Value {
    let text = fs::read_to_string(path).expect("read the verdict");
    serde_json::from_str(&text).expect("a verdict in JSON")
}

#[test]
fn run_directory_has_verdict_history_and_logs() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let log = dir.path().join("member.txt");
    fs::write(&log, "a log").unwrap();
    let history = jsonl::read(&recorded("history.jsonl")).unwrap();
    let checked = nezha_checker::check(&history, &Options::default());
    let pair = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
    let requirement = |what: &str, happened| Requirement {
        what: what.into(),
        needed: 1,
        happened,
    };
    let run = Run {
        seed: u64::MAX,
        command: format!("nezha-jepsen run --seed {}", u64::MAX),
        version: "kvd 0.1.0".into(),
        started_unix_ms: 1_795_900_000_000,
        machine: pair("kernel", "Linux <6>"),
        options: pair("workload", "register"),
        members: ["n1", "n2", "n3"].map(str::to_owned).into(),
        history: &history,
        load_until: 9 * SECOND,
        report: &checked,
        requirements: vec![
            requirement("faults of kind kill", 1),
            requirement("faults of kind gc", 0),
        ],
        failovers: vec![Failover {
            fault: "kill".into(),
            member: "n1".into(),
            began: 2 * SECOND,
            first_write: Some(3 * SECOND),
        }],
        harness_failures: vec![],
        schedule: "kill at 2 s".into(),
        logs: vec![LogFile {
            name: "n1.log".into(),
            path: log,
        }],
    };
    let folder = dir.path().join("run");
    report::write(&folder, &run).unwrap();

    let verdict = json(&folder.join("verdict.json"));
    assert_eq!(
        verdict,
        json(&recorded("verdict.json")),
        "new verdict.json:\n{verdict:#}"
    );
    assert_eq!(jsonl::read(&folder.join("history.jsonl")).unwrap(), history);
    assert_eq!(fs::read_to_string(folder.join("logs/n1.log")).unwrap(), "a log");
    let schedule = fs::read_to_string(folder.join("schedule.txt")).unwrap();
    assert!(
        schedule.contains("2.000000 s for 2.500 s: kill n1: SIGKILL of the leader\n"),
        "{schedule}"
    );
}

#[test]
fn missing_page_is_reported_with_the_command_that_builds_it() {
    let error = format!("{:#}", report::make_page(Path::new("/nowhere")).unwrap_err());
    assert!(
        error.ends_with("deploy/setup/python.sh jepsen/report/faults.py /nowhere"),
        "{error}"
    );
    assert_eq!(error.lines().count(), 1, "{error}");
}

/// A closed pipe or a full disk must not cause a panic, whose exit code is 101.
#[test]
fn failed_output_does_not_panic() {
    let file = recorded("history.jsonl");
    let file = file.to_str().unwrap();
    let closed = || {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        Stdio::from(writer)
    };
    let full = || Stdio::from(fs::File::options().write(true).open("/dev/full").unwrap());
    for args in [
        &["check", file][..],
        &["list"],
        &["check", "/nowhere"],
        &["--help"],
    ] {
        for stdio in [closed, full] {
            let program = || Command::new(env!("CARGO_BIN_EXE_nezha-jepsen"));
            for command in [
                program().args(args).stdout(stdio()).stderr(Stdio::null()),
                program().args(args).stdout(Stdio::null()).stderr(stdio()),
            ] {
                let code = command.status().unwrap().code();
                assert!(code.is_some_and(|code| code < 101), "{args:?}: {code:?}");
            }
        }
    }
}
