//! Goal: tables fit a terminal, and long values do not flood it.
//! Method: the real binary on a terminal, against a real kvd.

use std::io::{BufRead, BufReader, Write};

use crate::support::{Kvd, Server, on_terminal};

/// Returns all output of a command on a terminal, without colours.
fn show(server: &Kvd, columns: usize, args: &str) -> String {
    let mut child = on_terminal(server, columns, args);
    let _open_stdin = child.stdin.take();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{args}: {text}");
    console::strip_ansi_codes(&text).into_owned()
}

#[test]
fn tables_fit() {
    let server = Kvd::start();
    server.insert(&[("k", &"value ".repeat(30)), (&"long".repeat(30), "v")]);
    for args in [
        "status",
        "member list",
        "clients",
        "check replicas",
        "gc status --details",
        "du",
        "history k",
        "diff '' --rev 1",
        "get k -w table",
        "scan -w table",
    ] {
        for columns in [40, 80] {
            let text = show(&server, columns, args);
            // A progress bar ends with a carriage return.
            let fits = text
                .split(['\r', '\n'])
                .all(|line| line.chars().count() <= columns);
            assert!(fits, "{args} on {columns} columns:\n{text}");
        }
    }
}

#[test]
fn only_a_pipe_receives_a_whole_binary_value() {
    let server = Kvd::start();
    let value = "\0\x1b".repeat(16 << 10);
    let page = "a line\n".repeat(1000);
    server.insert(&[("k", &value), ("k", &value), ("page", &page)]);
    let is_short = |text: &str| text.contains("32KiB") && text.len() < 2000;
    for format in ["simple", "table", "jsonl"] {
        for args in [
            "get k",
            "scan k",
            "txn <<END\n\nput k --ignore-value --prev-kv\nEND",
        ] {
            let text = show(&server, 200, &format!("-w {format} {args}"));
            assert!(is_short(&text), "{args}: {text}");
        }
        let mut watch = on_terminal(&server, 200, &format!("-w {format} watch k --rev 3 --prev-value"));
        let mut lines = BufReader::new(watch.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        let change = lines.find(|line| line.contains("put")).unwrap();
        watch.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
        lines.for_each(drop);
        watch.wait().unwrap();
        assert!(is_short(&change), "{change}");
    }
    assert_eq!(show(&server, 80, "get page").matches("a line\r\n").count(), 1000);
    server.run(&["get", "k"]).is(0, &value);
    assert_eq!(server.run(&["get", "k", "-w", "json"]).json()["value"], value);
}

#[test]
fn no_output_has_control_characters() {
    let server = Kvd::start();
    let odd = "a\x1b[31m\u{9b}b";
    server.insert(&[(odd, odd)]);
    for format in ["simple", "table", "json", "jsonl"] {
        for args in [
            &["scan"][..],
            &["scan", "--encoding", "utf8"],
            &["ls"],
            &["diff", "a", "--revision", "1"],
            &["role", "add", &format!("{odd}{format}")],
            &["member", "remove", odd],
            &["get", "key", "[31m\u{9b}"],
        ] {
            let output = server.run(&[args, &["-w", format]].concat());
            let text = output.text().to_owned() + &output.stderr;
            assert!(
                text.contains("[31m") && !text.contains(['\x1b', '\u{9b}']),
                "{output:?}"
            );
        }
    }
    assert_eq!(server.run(&["scan", "-w", "json"]).json()[0]["value"], odd);
}
