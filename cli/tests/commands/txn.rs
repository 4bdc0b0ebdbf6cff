//! Goal: transactions and deletes of ranges have the documented output and exit codes.
//! Method: the real binary against a real kvd.

use std::io::{Read, Write};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Kvd, Server, command};
use crate::undo::{paste, undo_commands};

const RENAME: &str = "\
mod(\"user/1\") = \"2\"
version(\"user/2\") = \"0\"

put user/2 \"Ada Lovelace\"
del user/1
get --prefix user/

get --prefix user/
";

#[test]
fn text_transactions() {
    let server = Kvd::start();
    server.insert(&[("user/1", "Ada")]);
    server
        .run_with_input(&["txn"], RENAME.as_bytes())
        .is(0, "SUCCESS\n\nOK\n\n1\n\nuser/2\tAda Lovelace\n");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rename.txn");
    std::fs::write(&file, RENAME).unwrap();
    let second = server.run(&["txn", "--file", file.to_str().unwrap()]);
    second.is(1, "FAILURE\n\nuser/2\tAda Lovelace\n");
    assert_eq!(second.stderr, "condition not met: a comparison is false\n");
}

#[test]
fn a_transaction_prints_the_undo_of_each_deleted_prefix() {
    let server = Kvd::start();
    server.insert(&[("a/1", "1"), ("b/1", "2"), ("c", "3"), ("d", "4")]);
    let input = "version('c') = 0\n\n\ndel --prefix a/\ndel --prefix absent/\ndel c\ndel --prefix b/";
    for (input, ranges) in [(input, 2), ("\ndel --all", 1)] {
        let output = server.run_with_input(&["txn"], input.as_bytes());
        assert_eq!(undo_commands(&output).len(), ranges, "{output:?}");
        for line in undo_commands(&output) {
            let restored = paste(line);
            assert_eq!(restored.code, Some(0), "{restored:?}");
        }
        server.run(&["scan"]).is(0, "a/1\t1\nb/1\t2\nd\t4\n");
    }
}

#[test]
fn an_interrupt_during_the_output_reports_that_the_transaction_has_run() {
    let server = Kvd::start();
    // The output does not fit into the pipe.
    let input = format!("\nput k {}\nget k", "v".repeat(2 << 20));
    let args = ["--endpoints", &server.endpoint, "txn"];
    let mut child = command(&args, &[]).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let mut stdout = child.stdout.take().unwrap();
    stdout.read_exact(&mut [0]).unwrap();
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let stderr = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    assert_eq!(stderr, "\ninterrupted; the transaction has run\n");
}

#[test]
fn json_of_transactions() {
    let server = Kvd::start();
    let input = "create('k') = 0\n\nput --base64 aw== AP8=\nget k\ndel absent";
    let args = ["txn", "-w", "jsonl"];
    let header = server.header(false, 2);
    let row = concat!(
        r#"{"key":"k","key_encoding":"utf8","value":"AP8=","value_encoding":"base64","#,
        r#""create_revision":2,"mod_revision":2,"version":1}"#
    );
    let succeeded = format!(
        "{{\"succeeded\":true,\"responses\":[{{\"request\":\"put\"}},\
         {{\"request\":\"get\",\"rows\":[{row}]}},{{\"request\":\"del\",\"deleted\":0}}],{header}}}\n"
    );
    server.run_with_input(&args, input.as_bytes()).is(0, &succeeded);
    let failed = format!("{{\"succeeded\":false,\"responses\":[],{header}}}\n");
    server.run_with_input(&args, input.as_bytes()).is(1, &failed);
}

#[test]
fn an_interactive_transaction_runs_after_its_third_list() {
    let server = Kvd::start();
    server.insert(&[("a", "1"), ("b", "2"), ("c", "3")]);
    let mut child = command(&["--endpoints", &server.endpoint, "txn", "-i"], &[])
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin
        .write_all(b"\nget a c --count-only\nput a 4 --prev-kv --lease=0\n\n\n")
        .unwrap();
    assert_eq!(
        child.wait_with_output().unwrap().stdout,
        b"SUCCESS\n\n2\n\nOK\na\t1\n"
    );
}

#[test]
fn invalid_transactions_are_not_sent() {
    let server = Kvd::start();
    let text = server.run_with_input(&["txn"], b"\nput a v\nput k\n");
    text.is(2, "");
    assert_eq!(text.stderr, "stdin: line 3, column 6: expected a value\n");
    server.run(&["txn", "--file", "/no/such/file"]).is(2, "");
    server.run(&["scan"]).is(0, "");
}

#[test]
fn a_wide_space_belongs_to_its_key() {
    let server = Kvd::start();
    server.insert(&[("a\u{a0}z", "1"), ("a\u{3000}z", "2"), ("b", "3")]);
    let input = "\ndel a\u{a0}z\ndel a\u{3000}z\n";
    server
        .run_with_input(&["txn"], input.as_bytes())
        .is(0, "SUCCESS\n\n1\n\n1\n");
    server.run(&["scan"]).is(0, "b\t3\n");
}

#[test]
fn a_stray_blank_line_is_no_success() {
    let server = Kvd::start();
    for input in ["\nput a 1\n\nput b 2\n", "version('a') = 0\n\n\nput a 1\n"] {
        let output = server.run_with_input(&["txn"], input.as_bytes());
        assert!(output.is(2, "").stderr.contains("blank line"), "{output:?}");
    }
    server.run(&["scan"]).is(0, "");
}

#[test]
fn range_deletes() {
    let server = Kvd::start();
    let rows = [
        ("a", "1"),
        ("b", "2"),
        ("b/1", "3"),
        ("b/2", "4"),
        ("c", "5"),
        ("d", "6"),
    ];
    server.insert(&rows);
    server.run(&["del", "--prefix", "b/"]).prints("2\n");
    server.run(&["del", "--prefix", "b/"]).is(0, "0\n");
    server.run(&["del", "a", "--range", "c"]).prints("2\n");
    let header = server.header(false, 10);
    let json = format!("{{\"succeeded\":true,\"deleted\":2,{header}}}\n");
    server
        .run(&["del", "c", "--range", "", "--all", "-w", "jsonl"])
        .prints(&json);
    server.run(&["del", "a", "--prefix", "--range", "b"]).is(2, "");
    server
        .run(&["del", "a", "--prefix", "--if-revision", "1"])
        .is(2, "");
}
