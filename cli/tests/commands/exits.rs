//! Goal: exit codes, settings and help are as documented.
//! Method: the real binary against a real kvd, and against fake servers that return errors.

use std::io::{BufRead, BufReader, Read};
use std::time::{Duration, Instant};

use nezha_api::errors;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Fake, Kvd, Server, closed_endpoint, command, kvctl};

#[test]
#[ignore = "slow"]
fn exit_codes_of_errors() {
    let server = Fake::one();
    Kvd::start().run(&["put", "", "v"]).is(4, "");
    // The last two are retried until the timeout.
    let cases = [
        (
            errors::value_too_large(20, 16),
            "10s",
            4,
            "value too large: 20 bytes, limit 16 bytes",
        ),
        (
            errors::outcome_unknown("n1", "leadership was lost"),
            "10s",
            5,
            "outcome unknown",
        ),
        (
            errors::no_space("n1", 1, 2, "free space"),
            "10s",
            7,
            "n1: disk almost full",
        ),
        (
            errors::data_corrupt("n1", "vlog/7", 4096, "CRC differs"),
            "10s",
            8,
            "vlog/7 is corrupt at offset 4096",
        ),
        (errors::not_leader("n1", 3, None), "2s", 3, "no leader"),
        (errors::stopping("n1"), "2s", 3, "is shutting down"),
    ];
    for (status, timeout, code, text) in cases {
        server.fail_with(status.into());
        let output = server.run(&["--timeout", timeout, "put", "k", "v"]);
        output.is(code, "");
        assert!(output.stderr.contains(text), "{output:?}");
        assert!(
            output.stderr.contains(&server.endpoint),
            "the error must contain the endpoint: {output:?}"
        );
    }
}

/// Regression: a large file was refused with a limit of 64 MiB, and then its 20 MiB pieces with another one.
#[test]
fn an_oversized_value_is_refused_with_the_limit_of_the_cluster() {
    let server = Kvd::start_with("--value-bytes-max=1MiB");
    for (bytes, limit) in [
        ((1 << 20) + 1, "1048576"),
        (5 << 20, "1048576"),
        ((64 << 20) + 1, "limit 1MiB"),
    ] {
        let output = server.run_with_input(&["put", "k", "-"], &vec![0; bytes]);
        let stderr = &output.is(4, "").stderr;
        assert!(
            stderr.contains(limit) && stderr.contains("kvctl file upload"),
            "{stderr}"
        );
    }
}

#[test]
fn timeouts() {
    let server = Fake::one();
    server.state.lock().hang = true;
    let write = server.run(&["--timeout", "2s", "put", "k", "v"]);
    write.is(5, "");
    assert!(write.stderr.contains("outcome unknown"), "{write:?}");
    let read = server.run(&["--timeout", "2s", "get", "k"]);
    read.is(5, "");
    assert!(read.stderr.contains("no response"), "{read:?}");
}

/// Runs kvctl with `--timeout 2s`, and pauses it from the return of `wait_for_request` until well after the
/// timeout. Returns its exit code and its stderr.
fn run_paused(endpoint: &str, args: &[&str], wait_for_request: impl Fn(&mut dyn BufRead)) -> (i32, String) {
    let args = [&["--endpoints", endpoint, "--timeout", "2s"], args].concat();
    let mut child = command(&args, &[]).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    wait_for_request(&mut stderr);
    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::STOP).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    assert!(
        child.try_wait().unwrap().is_none(),
        "kvctl exited before its pause"
    );
    kill_process(pid, Signal::CONT).unwrap();
    let text = std::io::read_to_string(stderr).unwrap();
    (child.wait().unwrap().code().unwrap(), text)
}

/// Regression: after a pause, kvctl exited with 5 and said that the request might still take effect.
#[test]
fn a_pause_beyond_the_timeout_does_not_hide_that_no_member_was_reachable() {
    let (code, stderr) = run_paused(&closed_endpoint(), &["put", "k", "v"], |stderr| {
        let line = stderr.lines().next().unwrap().unwrap();
        assert!(line.starts_with("cannot connect to any endpoint"), "{line}");
    });
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("nothing was changed"), "{stderr}");
}

#[test]
fn a_pause_beyond_the_timeout_does_not_hide_that_a_member_hangs() {
    let server = Fake::one();
    server.state.lock().hang = true;
    let (code, stderr) = run_paused(&server.endpoint, &["health"], |_| {
        let begun = Instant::now();
        while server.calls(&["Get"]).is_empty() {
            assert!(begun.elapsed() < Duration::from_secs(30), "no request arrived");
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    assert_eq!(code, 6, "{stderr}");
}

/// Runs kvctl with `--timeout 5s`, without an end of its stdin and without a reader of its stdout. Its
/// error must contain `text`.
fn run_blocked(server: &Kvd, args: &[&str], text: &str) {
    let args = [&["--endpoints", &server.endpoint, "--timeout", "5s"], args].concat();
    let mut child = command(&args, &[]).spawn().unwrap();
    let start = Instant::now();
    let _stdin = child.stdin.take();
    let _stdout = child.stdout.take();
    let mut stderr = String::new();
    child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(5), "{args:?}: {stderr}");
    assert!(start.elapsed() < Duration::from_secs(10), "{args:?}");
    assert!(stderr.contains("timed out after 5s: "), "{args:?}: {stderr}");
    assert!(stderr.contains(text), "{args:?}: {stderr}");
}

/// Regression: some commands waited for ever, although `--timeout` was set.
#[test]
#[ignore = "slow"]
fn a_timeout_ends_commands_that_wait_without_a_limit() {
    let server = Kvd::start();
    let large = "v".repeat(200_000);
    server.insert(&[("a", &large), ("b", &large), ("c", "v")]);
    let lease = server.run(&["lease", "grant", "60"]);
    let lease = lease.text().trim_end();
    let renewal_ends = format!("lease {lease} is no longer renewed, and ends 60 s after");
    let add = [
        "member",
        "add",
        "n2",
        "--peer-addr",
        "a:1",
        "--client-addr",
        "a:2",
    ];
    let cases = [
        (&add[..], "n2 is added with id 2, but has not caught up; start it"),
        (
            &["put", "k", "-"],
            "the value was not read to its end, and nothing was written",
        ),
        (
            &["txn"],
            "the transaction was not read to its end, and did not run",
        ),
        (&["lease", "keep-alive", lease], &renewal_ends),
        (&["get", "a"], "the output is incomplete"),
        (&["scan"], "the output is incomplete"),
    ];
    std::thread::scope(|scope| {
        for (args, text) in cases {
            let server = &server;
            scope.spawn(move || run_blocked(server, args, text));
        }
    });
}

#[test]
fn refused_connections_are_listed_for_each_endpoint() {
    let closed = [closed_endpoint(), closed_endpoint()];
    let output = closed.join(",").run(&["--timeout", "2s", "get", "k"]);
    output.is(3, "");
    for endpoint in closed {
        assert!(output.stderr.contains(&format!("{endpoint}: ")), "{output:?}");
    }
    assert!(output.stderr.contains("refused"), "{output:?}");
}

#[test]
fn flags_override_the_environment() {
    let server = Kvd::start();
    server.insert(&[("k", "v")]);
    let closed = closed_endpoint();
    kvctl(&["get", "k"], &[("KVCTL_ENDPOINTS", &server.endpoint)], b"").is(0, "v");
    let env = [("KVCTL_ENDPOINTS", closed.as_str())];
    kvctl(&["--endpoints", &server.endpoint, "get", "k"], &env, b"").is(0, "v");
    kvctl(&["get", "k", "--endpoints", &server.endpoint], &env, b"").is(0, "v");
}

#[test]
fn debug_prints_the_settings() {
    let server = Kvd::start();
    server.insert(&[("k", "v")]);
    let output = server.run(&["--debug", "--timeout", "20s", "get", "k"]);
    assert_eq!(output.text(), "v");
    let expected = format!("debug: endpoints {} (from --endpoints)", server.endpoint);
    assert!(output.stderr.contains(&expected), "{output:?}");
    assert!(output.stderr.contains("debug: timeout 20s"), "{output:?}");
}

#[test]
fn invalid_usage() {
    for args in [
        &["put", "k"][..],
        &["put", "k", "-h"],
        &["frobnicate"],
        &["lock", "name"],
        &["watch", "k", "--from-revision", "0"],
        &["--timeout", "5", "get", "k"],
        &["--endpoints", "nowhere", "get", "k"],
        &["-w", "xml", "get", "k"],
        &[],
    ] {
        let output = kvctl(args, &[], b"");
        output.is(2, "");
        assert!(!output.stderr.is_empty());
    }
}

#[test]
#[ignore = "slow"]
fn benchmark_errors() {
    let closed = closed_endpoint();
    let bench = |args: &[&str]| kvctl(&[&["--endpoints", &closed, "bench"], args].concat(), &[], b"");
    bench(&["ycsb", "--op-timeout", "0"]).is(2, "");
    bench(&["ycsb", "--load"]).is(2, "");
    bench(&["disk", "--dir", "/dev/null/d"]).is(2, "");
    let refused = bench(&["ycsb", "--load", "-p", "recordcount=1"]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.stderr.contains("not connected"), "{refused:?}");
}

/// Checks the help of a command and of its subcommands. Returns their number.
fn check_help(path: &[&str]) -> usize {
    let output = kvctl(&[path, &["--help"]].concat(), &[], b"");
    let text = output.text();
    assert!(
        output.code == Some(0) && text.contains("--endpoints"),
        "{output:?}"
    );
    // Regression: clap wrapped the long lines of a paragraph again, which left their last words alone.
    for lines in Vec::from_iter(text.lines()).windows(3) {
        let is_prose = lines
            .iter()
            .all(|line| line.starts_with(|first: char| first != ' '));
        let is_open = |line: &str| !line.ends_with(['.', ':']);
        let is_ragged = is_open(lines[1]) && lines[1].len() < 40 && is_open(lines[0]);
        assert!(!(is_prose && is_ragged), "{path:?}: {lines:#?}");
    }
    let is_list = |block: &&str| {
        let heading = block.lines().next().unwrap_or_default();
        heading == "Commands:" || path.is_empty() && heading.ends_with(':') && !block.contains("  -")
    };
    let blocks = text
        .split("\n\n")
        .take_while(|block| !block.starts_with("Exit codes"));
    let rows = blocks.filter(is_list).flat_map(|block| block.lines().skip(1));
    let names = rows.filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    let count: usize = names
        .filter(|name| !name.is_empty())
        .map(|name| check_help(&[path, &[name]].concat()))
        .sum();
    assert!(count > 0 || text.contains("Example"), "{path:?}: {text}");
    count + 1
}

#[test]
#[ignore = "slow"]
fn the_help_groups_the_commands_and_each_has_examples() {
    let help = kvctl(&["--help"], &[], b"");
    for group in [
        "\n\nRead and write keys:\n  put ",
        "\n\nUndo mistakes:\n  history ",
    ] {
        assert!(help.text().contains(group), "{}", help.text());
    }
    assert!(check_help(&[]) > 60);
}

#[test]
fn completion_and_version_need_no_login() {
    let run = |args: &[&str]| kvctl(args, &[("KVCTL_USER", "alice")], b"");
    run(&["version"]).is(0, run(&["--version"]).text());
    let share = tempfile::tempdir().unwrap();
    run(&["--write-manual", share.path().to_str().unwrap()]).is(0, "");
    let packaged = share.path().join("bash-completion/completions/kvctl.bash");
    let packaged = std::fs::read_to_string(packaged).unwrap();
    assert!(packaged.contains("--keys-only"));
    run(&["completion", "bash"]).is(0, &packaged);
}

#[test]
fn a_command_of_another_program_names_its_replacement() {
    for (line, advice) in [
        ("get user/ --prefix", "`kvctl scan PREFIX`"),
        ("get --limit=5 user/", "`kvctl scan PREFIX --limit N`"),
        ("-w table endpoint status --cluster", "`kvctl status`"),
        ("endpoint health", "`kvctl health`"),
        ("snapshot save file", "`kvctl backup save FILE`"),
        ("check perf", "`kvctl bench`"),
        ("put snapshot value --unknown", "unexpected argument '--unknown'"),
        ("put k", "`kvctl put KEY -` reads stdin"),
        ("get k -o json", "`-w json`"),
        ("status -o json", "`-w json`"),
        ("statsu", "'status'"),
    ] {
        let output = kvctl(&Vec::from_iter(line.split(' ')), &[], b"");
        assert!(output.is(2, "").stderr.contains(advice), "{output:?}");
    }
}

#[test]
fn a_command_reports_at_once_that_it_waits_for_a_connection() {
    let server = Kvd::stopped();
    let args = [
        "--endpoints",
        &server.endpoint,
        "--timeout",
        "60s",
        "put",
        "k",
        "v",
    ];
    let mut child = command(&args, &[]).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    let expected = format!("cannot connect to any endpoint, retrying: {}: ", server.endpoint);
    assert!(line.starts_with(&expected), "{line}");
    let _server = server.spawn("");
    assert_eq!(child.wait_with_output().unwrap().stdout, b"OK\n");
    assert!(lines.next().is_none());
}

#[test]
fn commands_with_their_own_clients_also_report_that_they_wait() {
    let server = Kvd::stopped();
    let folder = tempfile::tempdir().unwrap();
    let save = ["backup", "save", folder.path().to_str().unwrap()];
    for args in [&save[..], &["bench", "ycsb", "--load", "--workload", "a"]] {
        let line = [&["--endpoints", &server.endpoint], args].concat();
        let mut child = command(&line, &[]).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let is_reported = lines.any(|line| line.unwrap().starts_with("cannot connect to any endpoint"));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_reported, "{args:?}");
    }
}

#[test]
fn an_interrupt_exits_with_130() {
    let server = Fake::one();
    server.state.lock().hang = true;
    let mut child = command(
        &["--endpoints", &server.endpoint, "--debug", "put", "k", "v"],
        &[],
    )
    .spawn()
    .unwrap();
    let mut stderr = child.stderr.take().unwrap();
    // The signal handler is set before the first output.
    let mut first = [0; 6];
    stderr.read_exact(&mut first).unwrap();
    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    let mut rest = String::new();
    stderr.read_to_string(&mut rest).unwrap();
    assert!(
        rest.contains("interrupted; the request may still take effect"),
        "{rest}"
    );
}
