//! Goal: kvd and kvctl receive a signal that arrives during the installation of its handler.
//! Method: strace delays the return of each `sigaction`. The test sends one signal as soon as the kernel
//! reports the handler.

use std::path::Path;

use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::programs::program;
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, STOP_PATIENCE};
use rustix::process::Signal;

const SLOW_SIGACTION: &str = "rt_sigaction:delay_exit=100000";

/// Starts `command`, sends `signal` during the installation of its handler, and returns the exit code.
fn exit_code_after_early_signal(dir: &Path, command: Vec<String>, signal: Signal) -> i32 {
    let mut line = Tracer::wrap(&dir.join("trace"), SLOW_SIGACTION, None).unwrap();
    line.extend(command);
    let mut process = Process::start(Path::new(&line[0]), &line[1..], &[], &dir.join("output")).unwrap();
    process.wait_for_handler(signal, STOP_PATIENCE).unwrap();
    process.signal(signal);
    process.exit_code(STOP_PATIENCE).unwrap()
}

#[test]
#[ignore = "needs root"]
fn kvd_stops_after_an_early_signal() {
    let cluster = Cluster::new(1);
    let command = cluster.nodes[0].command();
    assert_eq!(
        exit_code_after_early_signal(cluster.root(), command, Signal::TERM),
        0
    );
}

#[test]
#[ignore = "needs root"]
fn kvctl_stops_after_an_early_signal() {
    // The node is not started, so that each command waits for it.
    let cluster = Cluster::new(1);
    let kvctl = program("kvctl");
    let target = cluster.root().join("backup");
    let prefix = [kvctl.to_str().unwrap(), "--endpoints", &cluster.nodes[0].client];
    for (args, signal, expected) in [
        (&["get", "k", "--timeout=1h"][..], Signal::INT, 130),
        (&["lock", "k", "--timeout=1h", "--", "true"], Signal::TERM, 143),
        (&["backup", "run", target.to_str().unwrap()], Signal::TERM, 0),
    ] {
        let command = prefix.iter().chain(args).map(ToString::to_string).collect();
        let code = exit_code_after_early_signal(cluster.root(), command, signal);
        assert_eq!(code, expected, "{args:?}");
    }
}
