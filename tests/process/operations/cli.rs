//! Goal: kvctl and kvd end without a panic if they cannot write their output, and a load survives a failover.
//! Method: /dev/full as stdout or stderr, and kill -9. `cli/tests/commands/` tests the output itself.

use std::io::Write;
use std::process::Stdio;

use nezha_jepsen::cluster::programs::{command, program};
use nezha_jepsen::cluster::{Cluster, block_on};

/// Regression test: `kvctl ... | head` caused a panic. A full disk is harder to handle, because writes fail
/// but the output stays open.
#[test]
#[ignore = "slow"]
fn output_that_cannot_be_written_is_no_panic() {
    let mut cluster = Cluster::serving(1);
    let client = cluster.nodes[0].client.clone();
    let dir = cluster.nodes[0].dir.display().to_string();
    let probe_dir = format!("{dir}-probe");
    let endpoint = ["--endpoints", &client];
    let commands = [
        ("kvctl", [&endpoint[..], &["put", "a", "1"]].concat()),
        ("kvctl", [&endpoint[..], &["get", "a"]].concat()),
        ("kvctl", [&endpoint[..], &["get", "absent"]].concat()),
        ("kvctl", [&endpoint[..], &["scan", ""]].concat()),
        ("kvctl", [&endpoint[..], &["status"]].concat()),
        (
            "kvctl",
            [
                &endpoint[..],
                &["bench", "disk", "--dir", &probe_dir, "--seconds", "0.1"],
            ]
            .concat(),
        ),
        ("kvctl", vec!["--endpoints", "127.0.0.1:1", "get", "a"]),
        ("kvd", vec!["check", &dir]),
        ("kvd", vec!["dump", &dir]),
        ("kvd", vec!["--name", "n1"]),
    ];
    for stopped in [false, true] {
        for (name, args) in &commands {
            for full in ["stdout", "stderr"] {
                let device = || std::fs::File::options().write(true).open("/dev/full").unwrap();
                let mut command = command(&program(name));
                // Without a member, kvctl repeats its call until the timeout.
                if *name == "kvctl" && (stopped || args.contains(&"127.0.0.1:1")) {
                    command.arg("--timeout=200ms");
                }
                command.args(args).stdout(Stdio::null()).stderr(Stdio::piped());
                match full {
                    "stdout" => command.stdout(device()),
                    _ => command.stderr(device()),
                };
                let output = command.output().unwrap();
                let said = String::from_utf8_lossy(&output.stderr);
                assert!(!said.contains("panicked"), "{name} {args:?}: {said}");
                // A panic exits with code 101. A process that a signal ended has no exit code.
                let code = output.status.code();
                assert!(
                    code.is_some_and(|code| code < 101),
                    "{name} {args:?}, {full}: {code:?}"
                );
            }
        }
        if !stopped {
            cluster.stop_all();
        }
    }
}

/// kvctl has only the address of the leader. The pipe keeps it busy until the kill.
#[test]
#[ignore = "slow"]
fn a_load_continues_after_a_kill_of_the_leader() {
    const KEYS: usize = 5000;
    let mut cluster = Cluster::serving(3);
    let leader = block_on(cluster.leader());
    let mut load = command(&program("kvctl"));
    load.args([
        "--endpoints",
        &cluster.nodes[leader].client,
        "--timeout=5m",
        "load",
        "-",
    ]);
    let mut load = load.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    for round in 1..=5 {
        let rows = (0..KEYS).map(|key| format!("{{\"key\":\"k/{key}\",\"value\":\"{round}\"}}\n"));
        let stdin = load.stdin.as_mut().unwrap();
        stdin.write_all(String::from_iter(rows).as_bytes()).unwrap();
    }
    cluster.nodes[leader].kill();
    writeln!(load.stdin.take().unwrap(), r#"{{"key":"k/last","value":"5"}}"#).unwrap();
    let output = load.wait_with_output().unwrap();
    assert!(output.stdout.starts_with(b"written: 25001 "), "{output:?}");
    let (_, rows, errors) = cluster.nodes[(leader + 1) % 3].kvctl(&["--timeout=1m", "scan", "k/"]);
    assert_eq!(rows.matches("\t5\n").count(), KEYS + 1, "{errors}");
}
