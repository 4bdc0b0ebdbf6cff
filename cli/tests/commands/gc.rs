//! Goal: `kvctl gc` has the documented output and exit codes, and --wait waits until gc has completed.
//! Method: the real binary against fake servers with a sequence of gc statuses.

use std::time::{Duration, Instant};

use nezha_api::v1::{GcDebt, GcJob, GcLevel, GcPin, GcSpace, GcStatusResponse, HistoryStatus};
use tonic::Status;

use crate::support::{Fake, Output, Server, closed_endpoint, command};

const HEADER: &str = "NODE GC DATA LIVE HISTORY GARBAGE PINNED INDEX";

/// Status after some gc jobs, without a running one.
fn idle() -> GcStatusResponse {
    GcStatusResponse {
        automatic: true,
        levels: vec![
            GcLevel {
                level: 0,
                files: 3,
                bytes: 384 << 20,
                live_bytes: 84 << 20,
                garbage_bytes: 300 << 20,
                history_bytes: 0,
            },
            GcLevel {
                level: 1,
                ..GcLevel::default()
            },
        ],
        file_bytes: 400 << 20,
        live_bytes: 160 << 20,
        active_bytes: Some(16 << 20),
        jobs_finished: 7,
        bytes_copied: 3 << 30,
        files_deleted: 21,
        ..GcStatusResponse::default()
    }
}

/// Status with a running job after a request.
fn busy(copied_bytes: u64) -> GcStatusResponse {
    GcStatusResponse {
        requested: true,
        job: Some(GcJob {
            reason: "garbage".into(),
            inputs: 3,
            output_level: 1,
            input_bytes: 96 << 20,
            read_bytes: 48 << 20,
            copy_bytes: 84 << 20,
            copied_bytes,
            elapsed_ms: 3000,
            bytes_per_second: 8 << 20,
        }),
        ..idle()
    }
}

fn play(node: &Fake, script: impl IntoIterator<Item = GcStatusResponse>) {
    node.state.lock().gc = script.into_iter().collect();
}

fn requests(node: &Fake) -> Vec<String> {
    node.calls(&["GcRun", "GcPause", "GcResume"])
}

fn kvctl_at(endpoints: &[&str], args: &[&str]) -> Output {
    endpoints.join(",").run(args)
}

#[test]
fn status_of_each_node() {
    let nodes = Fake::cluster(2);
    play(&nodes[0], [idle()]);
    let second = GcStatusResponse {
        paused: true,
        last_error: "values/9 is corrupt at offset 4096".into(),
        space: Some(GcSpace {
            state: "delayed".into(),
            limit_bytes: 400 << 20,
            pinned_garbage_bytes: 20 << 20,
            disk_free_bytes: 10 << 20,
            disk_reserve_bytes: 512 << 20,
            disk_low: true,
            writes_delayed: 1,
            writes_rejected: 3,
        }),
        debt: Some(GcDebt {
            l0_bytes: 300 << 20,
            l0_bytes_max: 0,
            overlap: 2,
            overlap_max: 8,
            unpaid_bytes: 512 << 20,
            credit_bytes: 12 << 20,
            garbage_percent: 63,
        }),
        ..busy(21 << 20)
    };
    play(&nodes[1], [second]);
    let (one, two) = (&nodes[0].endpoint, &nodes[1].endpoint);
    let status = kvctl_at(&[one, two], &["gc", "status", "--details"]);
    assert_eq!(status.code, Some(0), "{status:?}");
    assert_eq!(status.stderr, "");
    let expected = [
        "Gc needs attention: n2 rejects writes because its disk is almost full (1 of 4 problems).",
        "- n2 rejects writes because its disk is almost full: 10MiB free, 512MiB reserved; add space, or \
         delete keys",
        "- n2 is near its space limit, where a leader delays writes: if this lasts, write less, or raise \
         --space-amplification-max",
        "- n2 reports a failed gc job: values/9 is corrupt at offset 4096",
        "- n2 has paused gc: use `kvctl gc resume`",
        HEADER,
        "n1 idle 400MiB 160MiB 0B 300MiB - 0B",
        "n2 paused 400MiB 160MiB 0B 300MiB - 0B",
        "n2: garbage job, 3 files into level 1: 21MiB of 84MiB copied, 25%, 7MiB/s",
        "NODE LEVEL FILES BYTES LIVE HISTORY GARBAGE",
        "n1 active - 16MiB - - -",
        "n1 0 3 384MiB 84MiB 0B 300MiB",
        "n1 1 0 0B 0B 0B 0B",
        "n2 active - 16MiB - - -",
        "n2 0 3 384MiB 84MiB 0B 300MiB",
        "n2 1 0 0B 0B 0B 0B",
        "n1: space amplification 2.50 (400MiB for 160MiB live)",
        "n1: 7 jobs finished, 3GiB copied, 21 files deleted",
        "n2: space amplification 2.50 (400MiB for 160MiB live)",
        "n2: space delayed, limit 400MiB, 20MiB of garbage pinned, 1 write delayed, 3 rejected",
        "n2: collects files that are 63% garbage",
        "n2: 300MiB of log is due for sorting; scans have earned 12MiB towards another 512MiB",
        "n2: scans have paid for merging 2 files with the same keys; a merge needs more than 8",
        "n2: 7 jobs finished, 3GiB copied, 21 files deleted",
    ];
    assert_eq!(status.words(), expected);
    // Only the configured endpoints are shown.
    let healthy = ["Gc is healthy on each given endpoint: n1.", HEADER, expected[6]];
    assert_eq!(nodes[0].run(&["gc", "status"]).words(), healthy);
}

/// Regression: the output of a job was shown as the active segment, and the history as live values.
#[test]
fn the_output_of_a_job_and_the_history_are_shown_separately() {
    let node = Fake::one();
    let status = GcStatusResponse {
        active_bytes: Some(1 << 20),
        history: Some(HistoryStatus {
            value_bytes: 150 << 20,
            ..HistoryStatus::default()
        }),
        ..busy(1)
    };
    play(&node, [status]);
    let lines = node.run(&["gc", "status", "--details"]).words();
    for line in [
        "n1 running 400MiB 10MiB 150MiB 300MiB - 0B",
        "n1: space amplification 2.50 (400MiB for 10MiB live and 150MiB of history)",
        "n1 active - 1MiB - - -",
        "n1 1 incoming - 15MiB - - -",
    ] {
        assert!(lines.iter().any(|found| found == line), "{line}: {lines:?}");
    }
}

#[test]
fn pinned_files() {
    let node = Fake::one();
    let pin = |number: u64| GcPin {
        file: format!("{number}.log"),
        bytes: number << 20,
        reason: if number == 1 { "read" } else { "log" }.into(),
    };
    let pins = |count| GcStatusResponse {
        pins: (1..=count).map(pin).collect(),
        ..idle()
    };
    play(&node, [pins(10)]);
    let ten = node.run(&["gc", "status", "--details"]).words();
    assert!(ten[2].contains("55MiB (log, read)"), "{ten:?}");
    assert_eq!(ten[9], "NODE PINNED FILE BYTES REASON");
    assert_eq!(ten[10], "n1 1.log 1MiB read");
    assert_eq!(ten[19], "n1 10.log 10MiB log");
    assert_eq!(ten.len(), 20);
    play(&node, [pins(12)]);
    let twelve = node.run(&["gc", "status", "--details"]).words();
    assert_eq!(twelve[19], "n1 10.log 10MiB log");
    assert_eq!(twelve[20], "n1 and 2 more 23MiB -");
    assert_eq!(twelve.len(), 21);
    let json = node.run(&["gc", "status", "-w", "json"]).json();
    assert_eq!(json[0]["pins"].as_array().unwrap().len(), 12);
}

#[test]
fn an_unreachable_node_is_not_called_healthy() {
    let node = Fake::one();
    play(&node, [idle()]);
    let closed = closed_endpoint();
    let endpoints = [closed.as_str(), &node.endpoint];
    let status = kvctl_at(&endpoints, &["gc", "status"]);
    assert_eq!(status.code, Some(3), "{status:?}");
    let words = status.words();
    let verdict = format!("The health of gc is unknown: {closed} did not report its state.");
    assert_eq!(words[0], verdict);
    assert!(words[1].contains("refused"), "{words:?}");
    assert!(words[3].starts_with("n1 idle "), "{words:?}");
    let status = kvctl_at(&endpoints, &["gc", "status", "-w", "json"]);
    assert_eq!(status.code, Some(3), "{status:?}");
    let json = status.json();
    assert!(json[0]["error"].as_str().unwrap().contains("refused"), "{json}");
    assert_eq!(json[0].as_object().unwrap().len(), 2, "{json}");
    assert_eq!(json[1]["error"], serde_json::Value::Null);
}

#[test]
fn status_as_json() {
    let node = Fake::one();
    let pin = GcPin {
        file: "7.log".into(),
        bytes: 4096,
        reason: "log".into(),
    };
    let state = GcStatusResponse {
        pins: vec![pin],
        space: Some(GcSpace {
            state: "normal".into(),
            limit_bytes: 1 << 30,
            ..GcSpace::default()
        }),
        debt: Some(GcDebt::default()),
        ..busy(1 << 20)
    };
    play(&node, [state]);
    let expected = serde_json::json!({
        "endpoint": node.endpoint,
        "error": null,
        "name": "n1",
        "automatic": true,
        "paused": false,
        "requested": true,
        "levels": [
            { "level": 0, "files": 3, "bytes": 384 << 20, "live_bytes": 84 << 20,
              "garbage_bytes": 300 << 20, "history_bytes": 0 },
            { "level": 1, "files": 0, "bytes": 0, "live_bytes": 0, "garbage_bytes": 0, "history_bytes": 0 },
        ],
        "file_bytes": 400 << 20,
        "live_bytes": 160 << 20,
        "index_bytes": 0,
        "active_bytes": 16 << 20,
        "space_amplification": 2.5,
        "job": {
            "reason": "garbage", "inputs": 3, "output_level": 1, "copy_bytes": 84 << 20,
            "copied_bytes": 1 << 20, "input_bytes": 96 << 20, "read_bytes": 48 << 20,
            "elapsed_ms": 3000, "bytes_per_second": 8 << 20,
        },
        "pins": [{ "file": "7.log", "bytes": 4096, "reason": "log" }],
        "jobs_finished": 7,
        "bytes_copied": 3_u64 << 30,
        "files_deleted": 21,
        "last_error": "",
        "run_error": "",
        "space": {
            "state": "normal", "limit_bytes": 1 << 30, "pinned_garbage_bytes": 0, "disk_free_bytes": 0,
            "disk_reserve_bytes": 0, "disk_low": false, "writes_delayed": 0, "writes_rejected": 0,
        },
        "debt": {
            "l0_bytes": 0, "l0_bytes_max": 0, "overlap": 0, "overlap_max": 0, "unpaid_bytes": 0,
            "credit_bytes": 0, "garbage_percent": 0,
        },
        "history": null,
        "cluster_id": "0000000000000abc",
        "node_id": 1,
        "leader_id": 1,
        "term": 3,
        "revision": 0,
    });
    let status = node.run(&["gc", "status", "-w", "json"]);
    assert_eq!(status.code, Some(0), "{status:?}");
    assert_eq!(status.json(), serde_json::json!([expected]));
    let line = node.run(&["gc", "status", "-w", "jsonl"]);
    assert_eq!(line.text().lines().count(), 1);
    assert_eq!(line.json(), expected);
    play(&node, [GcStatusResponse::default()]);
    let empty = node.run(&["gc", "status", "-w", "jsonl"]).json();
    assert_eq!(empty["job"], serde_json::Value::Null);
    assert_eq!(empty["space_amplification"], serde_json::Value::Null);
}

#[test]
fn table_output() {
    let node = Fake::one();
    play(&node, [idle()]);
    let table = node.run(&["gc", "status", "-w", "table"]);
    assert!(table.text().contains(".\n┌"), "{table:?}");
    let table = node.run(&["gc", "run", "-w", "table"]);
    assert!(table.text().contains("requested"), "{table:?}");
    let table = node.run(&["gc", "pause", "-w", "table"]);
    assert!(table.text().contains("paused"), "{table:?}");
}

#[test]
fn older_server() {
    let node = Fake::one();
    node.fail_with(Status::unimplemented(""));
    let text = "unknown method: this is a peer port (use the address of --listen-client), or kvd is older \
                than kvctl";
    let expected = format!(
        "{}: {text}\nnothing was changed; `kvctl status` shows the version of each member\n",
        node.endpoint
    );
    for command in [&["run"][..], &["run", "--wait"], &["pause"], &["resume"]] {
        let output = node.run(&[&["gc"], command].concat());
        output.is(4, "");
        assert_eq!(output.stderr, expected);
    }
    let status = node.run(&["gc", "status"]);
    assert_eq!(status.code, Some(4), "{status:?}");
    assert!(status.words()[1].ends_with(text), "{status:?}");
    let json = node.run(&["gc", "pause", "-w", "jsonl"]);
    assert_eq!(json.code, Some(4), "{json:?}");
    let expected = serde_json::json!({ "endpoint": node.endpoint, "paused": null, "error": text });
    assert_eq!(json.json(), expected);
}

#[test]
fn pause_and_resume_of_each_node() {
    let nodes = Fake::cluster(2);
    let (one, two) = (nodes[0].endpoint.as_str(), nodes[1].endpoint.as_str());
    let expected = format!("{one}: paused\n{two}: paused\n");
    kvctl_at(&[one, two], &["gc", "pause"]).is(0, &expected);
    let expected = format!("{one}: resumed\n{two}: resumed\n");
    kvctl_at(&[one, two], &["gc", "resume"]).is(0, &expected);
    assert_eq!(requests(&nodes[0]), ["GcPause", "GcResume"]);
    assert_eq!(requests(&nodes[1]), ["GcPause", "GcResume"]);
    let closed = closed_endpoint();
    let partly = kvctl_at(&[&closed, two], &["gc", "pause"]);
    assert_eq!(partly.code, Some(3), "{partly:?}");
    assert_eq!(partly.text(), format!("{two}: paused\n"));
    assert!(partly.stderr.contains(&format!("{closed}: ")), "{partly:?}");
    let json = kvctl_at(&[&closed, two], &["gc", "resume", "-w", "json"]);
    assert_eq!(json.code, Some(3), "{json:?}");
    let json = json.json();
    assert_eq!(json[0]["paused"], serde_json::Value::Null);
    assert!(json[0]["error"].as_str().unwrap().contains("refused"), "{json}");
    let expected = serde_json::json!({ "endpoint": two, "paused": false, "error": null });
    assert_eq!(json[1], expected);
}

#[test]
fn run_without_waiting() {
    let node = Fake::one();
    play(&node, [idle()]);
    node.run(&["gc", "run"])
        .is(0, &format!("{}: requested\n", node.endpoint));
    let paused = GcStatusResponse {
        paused: true,
        ..idle()
    };
    play(&node, [paused]);
    let expected = format!(
        "{}: requested; gc is paused until `kvctl gc resume`\n",
        node.endpoint
    );
    node.run(&["gc", "run"]).is(0, &expected);
    assert_eq!(requests(&node), ["GcRun", "GcRun"]);
    let json = node.run(&["gc", "run", "-w", "jsonl"]).json();
    let expected = serde_json::json!({ "endpoint": node.endpoint, "outcome": "requested", "error": null });
    assert_eq!(json, expected);
}

#[test]
fn run_and_wait() {
    let node = Fake::one();
    let between = GcStatusResponse {
        requested: true,
        ..idle()
    };
    let mut second = busy(0);
    second.job.as_mut().unwrap().reason = "overlap".into();
    let after = GcStatusResponse {
        jobs_finished: 9,
        bytes_copied: (3 << 30) + (96 << 20),
        files_deleted: 24,
        ..idle()
    };
    let script = [idle(), busy(0), busy(40 << 20), between, second, after.clone()];
    play(&node, script.clone());
    let run = node.run(&["gc", "run", "--wait"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let expected = format!(
        "{}: completed: 2 jobs finished, 96MiB copied, 3 files deleted\n",
        node.endpoint
    );
    assert_eq!(run.text(), expected);
    // Without a terminal: one line per job.
    let expected = format!(
        "{0}: garbage job, 3 files into level 1\n{0}: overlap job, 3 files into level 1\n",
        node.endpoint
    );
    assert_eq!(run.stderr, expected);
    assert_eq!(requests(&node), ["GcRun"]);
    play(&node, script);
    let json = node.run(&["gc", "run", "--wait", "-w", "json"]).json();
    let expected = serde_json::json!([{
        "endpoint": node.endpoint, "outcome": "completed", "error": null, "jobs_finished": 2,
        "bytes_copied": 96 << 20, "files_deleted": 3, "pinned_bytes": 0,
    }]);
    assert_eq!(json, expected);
    // Nothing to do.
    play(&node, [idle()]);
    let expected = format!(
        "{}: completed: 0 jobs finished, 0B copied, 0 files deleted\n",
        node.endpoint
    );
    node.run(&["gc", "run", "--wait"]).is(0, &expected);
}

#[test]
fn run_with_a_failed_job() {
    let nodes = Fake::cluster(2);
    let (one, two) = (nodes[0].endpoint.as_str(), nodes[1].endpoint.as_str());
    let failed = GcStatusResponse {
        last_error: "7.log is corrupt at offset 4096".into(),
        ..idle()
    };
    let script = [idle(), busy(1), failed];
    play(&nodes[0], script.clone());
    play(&nodes[1], [idle()]);
    let run = kvctl_at(&[one, two], &["gc", "run", "--wait"]);
    assert_eq!(run.code, Some(6), "{run:?}");
    let expected = format!("{two}: completed: 0 jobs finished, 0B copied, 0 files deleted\n");
    assert_eq!(run.text(), expected);
    let expected =
        format!("{one}: garbage job, 3 files into level 1\n{one}: failed: 7.log is corrupt at offset 4096\n");
    assert_eq!(run.stderr, expected);
    play(&nodes[0], script);
    let run = kvctl_at(&[one, two], &["gc", "run", "--wait", "-w", "json"]);
    assert_eq!(run.code, Some(6), "{run:?}");
    assert_eq!(run.json()[0]["outcome"], "failed");
    assert_eq!(run.json()[0]["error"], "7.log is corrupt at offset 4096");
    assert_eq!(run.json()[1]["outcome"], "completed");
}

#[test]
fn a_run_that_leaves_work_undone_fails_and_says_how_far_it_got() {
    let node = Fake::one();
    let pinned = |reason: &str| GcStatusResponse {
        pins: vec![GcPin {
            file: "7.log".into(),
            bytes: 1 << 20,
            reason: reason.into(),
        }],
        jobs_finished: 9,
        ..idle()
    };
    let no_space = GcStatusResponse {
        run_error: "no space".into(),
        ..pinned("log")
    };
    for (end, cause) in [
        (no_space, "failed: no space"),
        (pinned("corruption"), "failed: 7.log is corrupt"),
    ] {
        play(&node, [idle(), end]);
        let run = node.run(&["gc", "run", "--wait"]);
        run.is(6, "");
        assert!(
            run.stderr.contains("so far 2 jobs finished") && run.stderr.contains(cause),
            "{run:?}"
        );
    }
    play(&node, [idle(), pinned("log")]);
    let run = node.run(&["gc", "run", "--wait"]);
    assert!(
        run.code == Some(0) && run.text().contains("1MiB still in use"),
        "{run:?}"
    );
}

#[test]
fn earlier_error_is_ignored() {
    let node = Fake::one();
    let failed = GcStatusResponse {
        last_error: "no space".into(),
        ..idle()
    };
    play(&node, [failed, busy(1), idle()]);
    let run = node.run(&["gc", "run", "--wait"]);
    assert_eq!(run.code, Some(0), "{run:?}");
}

#[test]
fn pause_ends_the_wait() {
    let node = Fake::one();
    let paused = GcStatusResponse {
        paused: true,
        requested: true,
        ..idle()
    };
    let stopping = GcStatusResponse {
        paused: true,
        ..busy(1)
    };
    play(&node, [idle(), stopping, paused]);
    let run = node.run(&["gc", "run", "--wait"]);
    run.is(1, "");
    let expected = format!(
        "{}: paused: gc continues after `kvctl gc resume`\n",
        node.endpoint
    );
    assert!(run.stderr.ends_with(&expected), "{run:?}");
}

#[test]
fn timeout_ends_the_wait() {
    let node = Fake::one();
    play(&node, [idle(), busy(1)]);
    let run = node.run(&["--timeout", "3s", "gc", "run", "--wait"]);
    run.is(5, "");
    assert!(
        run.stderr
            .ends_with("timed-out: gc continues, check `kvctl gc status`\n"),
        "{run:?}"
    );
}

#[test]
fn member_becomes_unreachable_during_the_wait() {
    let node = Fake::one();
    play(&node, [idle(), busy(1)]);
    let endpoint = node.endpoint.clone();
    let args = ["--endpoints", &endpoint, "--timeout", "5s", "gc", "run", "--wait"];
    let child = command(&args, &[]).spawn().unwrap();
    let begun = Instant::now();
    // The second status request shows that kvctl has received the response to GcRun.
    while node.calls(&["GcStatus"]).len() < 2 {
        assert!(begun.elapsed() < Duration::from_secs(30));
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(node);
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains(&format!("{endpoint}: ")), "{stderr}");
}

#[test]
fn member_restarts_during_the_wait() {
    let node = Fake::one();
    node.state.lock().status.uptime_ms = 0;
    play(&node, [idle(), busy(0), GcStatusResponse::default()]);
    let run = node.run(&["gc", "run", "--wait"]);
    run.is(6, "");
    assert!(run.stderr.contains("restarted: the member restarted"), "{run:?}");
}

#[test]
fn run_on_an_unreachable_member() {
    let closed = closed_endpoint();
    let run = kvctl_at(&[&closed], &["gc", "run", "--wait"]);
    run.is(3, "");
    assert!(run.stderr.contains("nothing was changed"), "{run:?}");
}
