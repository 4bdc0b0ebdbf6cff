//! Goal: the output of kvctl matches the README byte for byte, and its exit codes match the documentation.
//! Method: the test runs the real binary against a real cluster, and compares stdout, stderr and exit code.

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use crate::harness::cluster::Cluster;
use crate::harness::process::{command, program, run};
use crate::harness::random::value_of;

struct Ctl {
    endpoints: String,
}

impl Ctl {
    fn of(cluster: &Cluster) -> Ctl {
        let endpoints: Vec<&str> = cluster.nodes.iter().map(|n| n.client.as_str()).collect();
        Ctl {
            endpoints: endpoints.join(","),
        }
    }

    fn call(&self, args: &[&str]) -> (i32, String, String) {
        let args: Vec<&str> = ["--endpoints", &self.endpoints]
            .into_iter()
            .chain(args.iter().copied())
            .collect();
        run(&program("kvctl"), &args, Duration::from_secs(60))
    }

    /// Runs a command with `input` on stdin. Returns the exit code and the bytes of stdout.
    fn pipe(&self, args: &[&str], input: &[u8]) -> (i32, Vec<u8>) {
        let mut child = command(&program("kvctl"))
            .env("KVCTL_ENDPOINTS", &self.endpoints)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let input = input.to_vec();
        let writer = std::thread::spawn(move || stdin.write_all(&input));
        let output = child.wait_with_output().unwrap();
        let _ = writer.join().unwrap();
        (output.status.code().unwrap_or(-1), output.stdout)
    }
}

#[test]
fn commands_of_the_readme() {
    let mut cluster = Cluster::serving(3);
    let ctl = Ctl::of(&cluster);
    let said = |args: &[&str]| {
        let (code, out, err) = ctl.call(args);
        assert_eq!(code, 0, "kvctl {args:?}: {out}{err}");
        out
    };
    assert_eq!(said(&["put", "greeting", "hello, world"]), "OK\n");
    assert_eq!(
        said(&["get", "greeting"]),
        "hello, world",
        "stdout must contain only the value"
    );
    let (code, out, err) = ctl.call(&["get", "absent"]);
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.contains("not found"), "{err}");

    // kvctl does not change the bytes of a value, neither on input nor on output.
    let value = value_of(13, b"binary", 3 << 20);
    assert_eq!(ctl.pipe(&["put", "binary", "-"], &value).0, 0);
    let (code, out) = ctl.pipe(&["get", "binary"], b"");
    assert!(code == 0 && out == value);
    let file = cluster.root().join("value");
    std::fs::write(&file, &value).unwrap();
    said(&["put", "from-file", &format!("@{}", file.display())]);
    assert!(ctl.pipe(&["get", "from-file"], b"").1 == value);

    for n in 0..5 {
        said(&["put", &format!("list/{n}"), &format!("value {n}")]);
    }
    let listed = said(&["scan", "list/", "--keys-only"]);
    assert_eq!(
        listed.lines().collect::<Vec<_>>(),
        ["list/0", "list/1", "list/2", "list/3", "list/4"]
    );
    let listed = said(&["scan", "list/", "--keys-only", "--reverse", "--limit", "2"]);
    assert_eq!(listed.lines().take(2).collect::<Vec<_>>(), ["list/4", "list/3"]);
    assert_eq!(said(&["del", "greeting"]).trim(), "1");
    assert_eq!(ctl.call(&["get", "greeting"]).0, 1);

    let (code, _, err) = ctl.call(&["put", "", "x"]);
    assert_eq!(code, 4, "the server must reject the empty key: {err}");
    assert_eq!(ctl.call(&["put"]).0, 2, "usage");

    let table = said(&["status"]);
    for node in &cluster.nodes {
        assert!(
            table.contains(&node.name) && table.contains(&node.client),
            "{table}"
        );
    }
    let lines = said(&["status", "-w", "jsonl"]);
    let nodes = lines
        .lines()
        .filter(|l| serde_json::from_str::<serde_json::Value>(l).is_ok())
        .count();
    assert!(nodes >= 3, "{lines}");
    let members = said(&["member", "list"]);
    assert!(
        ["n1", "n2", "n3"].iter().all(|n| members.contains(n)),
        "{members}"
    );

    // An unreachable node stays in the table, and the command still shows the others.
    cluster.nodes[2].kill();
    let (_, table, err) = ctl.call(&["status"]);
    assert!(table.contains(&cluster.nodes[2].client), "{table}{err}");
    assert_eq!(said(&["get", "list/0"]), "value 0");
    cluster.kill_all();
    assert_eq!(
        ctl.call(&["--timeout", "2s", "get", "list/0"]).0,
        3,
        "no node is reachable"
    );
}

/// Regression test: `kvctl ... | head` caused a panic. A full disk is harder to handle, because writes fail but the
/// output stays open.
#[test]
fn output_that_cannot_be_written_is_no_panic() {
    let mut cluster = Cluster::serving(1);
    let ctl = Ctl::of(&cluster);
    let dir = cluster.nodes[0].dir.display().to_string();
    let probe_dir = format!("{dir}-probe");
    let endpoint = ["--endpoints", &ctl.endpoints];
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
