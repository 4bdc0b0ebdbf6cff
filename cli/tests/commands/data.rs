//! Goal: put, get, del and scan have the documented output and exit codes.
//! Method: the real binary against a real kvd.

use nezha_jepsen::cluster::programs::program;

use crate::load::{load, row};
use crate::support::{Kvd, Server, command};
use crate::undo::undo_commands;

#[test]
fn put_get_del() {
    let server = Kvd::start();
    server.run(&["put", "greeting", "hello"]).is(0, "OK\n");
    server.run(&["get", "greeting"]).is(0, "hello");
    server
        .run(&["get", "greeting", "--with-key"])
        .is(0, "greeting\nhello");
    server.run(&["del", "greeting"]).prints("1\n");
    server.run(&["del", "greeting"]).is(0, "0\n");
    let missing = server.run(&["get", "greeting"]);
    missing.is(1, "");
    assert_eq!(missing.stderr, "key not found\n");
    server.run(&["get", "greeting", "--allow-missing"]).is(0, "");
}

#[test]
fn values_are_unchanged() {
    let server = Kvd::start();
    let directory = tempfile::tempdir().unwrap();
    let bytes: Vec<u8> = (0..=255).cycle().take(5 << 20).collect();
    let source = directory.path().join("in");
    std::fs::write(&source, &bytes).unwrap();
    server
        .run(&["put", "file", "--file", source.to_str().unwrap()])
        .is(0, "OK\n");
    server
        .run_with_input(&["put", "stdin", "-"], &bytes)
        .is(0, "OK\n");
    assert!(server.run(&["get", "file"]).stdout == bytes);
    let target = directory.path().join("out");
    server
        .run(&["get", "stdin", "-o", target.to_str().unwrap()])
        .is(0, "");
    assert!(std::fs::read(&target).unwrap() == bytes);
    assert_eq!(
        std::fs::read_dir(directory.path()).unwrap().count(),
        2,
        "the temporary file must be deleted"
    );
    server.run_with_input(&["put", "empty", "-"], b"").is(0, "OK\n");
    server.run(&["get", "empty"]).is(0, "");
}

/// Regression: the link was replaced, and its target kept the old content.
#[test]
fn the_output_file_may_be_a_link_or_a_pipe() {
    let server = Kvd::start();
    server.insert(&[("key", "new")]);
    let directory = tempfile::tempdir().unwrap();
    let [file, to_file, to_pipe] = ["file", "to-file", "to-pipe"].map(|name| directory.path().join(name));
    std::fs::write(&file, "old").unwrap();
    for (link, target, stdout) in [
        (to_file, &*file, ""),
        (to_pipe, "/proc/self/fd/1".as_ref(), "new"),
    ] {
        std::os::unix::fs::symlink(target, &link).unwrap();
        server
            .run(&["get", "key", "-o", link.to_str().unwrap()])
            .is(0, stdout);
        assert!(link.is_symlink());
    }
    assert_eq!(std::fs::read_to_string(file).unwrap(), "new");
}

#[test]
fn values_that_look_like_options_or_files() {
    let server = Kvd::start();
    server.run(&["put", "--", "-k", "-v"]).is(0, "OK\n");
    server.run(&["get", "--", "-k"]).is(0, "-v");
    server.run(&["put", "k", "--literal", "@home"]).is(0, "OK\n");
    server.run(&["get", "k"]).is(0, "@home");
    for text in ["@Cargo.toml", "--file=Cargo.toml"] {
        let refused = server.run(&["put", "k", text]);
        assert!(refused.is(2, "").stderr.contains("--file FILE"), "{refused:?}");
        server.run(&["get", "k"]).is(0, "@home");
    }
    assert!(
        server
            .run(&["put", "k"])
            .is(2, "")
            .stderr
            .contains("missing VALUE")
    );
    let missing = server.run(&["put", "k", "--file", "/no/such/file"]);
    missing.is(2, "");
    assert!(missing.stderr.contains("/no/such/file"), "{missing:?}");
}

#[test]
fn conditions() {
    let server = Kvd::start();
    server.run(&["put", "k", "1", "--if-absent"]).is(0, "OK\n");
    let lost = server.run(&["put", "k", "2", "--if-absent"]);
    lost.is(1, "");
    assert_eq!(lost.stderr, "condition not met: the key exists, at revision 2\n");
    server.run(&["put", "k", "2", "--if-revision", "2"]).is(0, "OK\n");
    let lost = server.run(&["put", "k", "3", "--if-revision", "2"]);
    lost.is(1, "");
    assert_eq!(
        lost.stderr,
        "condition not met: the key is at revision 3, not 2\n"
    );
    let lost = server.run(&["del", "k", "--if-revision", "9"]);
    lost.is(1, "0\n");
    assert_eq!(
        lost.stderr,
        "condition not met: the key is at revision 3, not 9\n"
    );
    let lost = server.run(&["del", "absent", "--if-revision", "9"]);
    assert_eq!(lost.stderr, "condition not met: the key does not exist\n");
    server
        .run(&["put", "k", "v", "--if-absent", "--if-revision", "1"])
        .is(2, "");
    server.run(&["put", "k", "v", "--if-revision", "0"]).is(2, "");
}

#[test]
fn json_of_single_keys() {
    let server = Kvd::start();
    let header = server.header(true, 2);
    let put = format!("{{\"succeeded\":true,\"mod_revision\":2,{header}}}\n");
    server.run(&["-w", "jsonl", "put", "k", "v"]).is(0, &put);
    let get = format!(
        "{{\"found\":true,\"key\":\"k\",\"key_encoding\":\"utf8\",\"value\":\"v\",\
         \"value_encoding\":\"utf8\",\"create_revision\":2,\"mod_revision\":2,\"version\":1,{header}}}\n"
    );
    server.run(&["get", "k", "-w", "jsonl"]).is(0, &get);
    let missing = format!("{{\"found\":false,\"key\":\"x\",\"key_encoding\":\"utf8\",{header}}}\n");
    server.run(&["get", "x", "-w", "jsonl"]).is(1, &missing);
    let pretty = server.run(&["get", "k", "-w", "json"]);
    assert_eq!(pretty.json()["value"], "v");
    assert_eq!(pretty.text().lines().count(), 15);
}

const ROWS: [(&str, &str); 5] = [
    ("a/1", "one"),
    ("a/2", "two\tlines\n"),
    ("b/1", "three"),
    ("b/2", "four"),
    ("c", "five"),
];

#[test]
fn scan_ranges() {
    let server = Kvd::start();
    server.insert(&ROWS);
    server.run(&["scan"]).is(
        0,
        "a/1\tone\na/2\ttwo\\tlines\\n\nb/1\tthree\nb/2\tfour\nc\tfive\n",
    );
    server
        .run(&["scan", "a/"])
        .is(0, "a/1\tone\na/2\ttwo\\tlines\\n\n");
    server
        .run(&["scan", "--keys-only"])
        .is(0, "a/1\na/2\nb/1\nb/2\nc\n");
    server
        .run(&["scan", "--keys-only", "--from", "a/2", "--to", "b/2"])
        .is(0, "a/2\nb/1\n");
    server
        .run(&["scan", "--keys-only", "--reverse"])
        .is(0, "c\nb/2\nb/1\na/2\na/1\n");
    server.run(&["scan", "nothing"]).is(0, "");
    server
        .run(&["scan", "--consistency", "stale", "c"])
        .is(0, "c\tfive\n");
}

/// The options after "more:" continue exactly after the last row, in both directions.
#[test]
fn scan_limits() {
    let server = Kvd::start();
    server.insert(&ROWS);
    let first = server.run(&["scan", "--keys-only", "--limit", "2"]);
    assert_eq!(first.text(), "a/1\na/2\n");
    assert_eq!(first.stderr, "more: --after 'a/2'\n");
    server
        .run(&["scan", "--keys-only", "--after", "a/2"])
        .is(0, "b/1\nb/2\nc\n");
    let reverse = server.run(&["scan", "--keys-only", "--limit", "2", "--reverse"]);
    assert_eq!(reverse.text(), "c\nb/2\n");
    assert_eq!(reverse.stderr, "more: --after 'b/2'\n");
    server
        .run(&["scan", "--keys-only", "--reverse", "--after", "b/2"])
        .is(0, "b/1\na/2\na/1\n");
    server
        .run(&["scan", "--keys-only", "--limit", "5"])
        .is(0, "a/1\na/2\nb/1\nb/2\nc\n");
}

#[test]
fn odd_keys_print_differently_and_their_hints_can_be_pasted() {
    let server = Kvd::start();
    let keys = ["-\\n", "-\\n\0", "-\\n ", "-\\n'", "-\\n\\x00"];
    for key in keys {
        load(&server, [row(key, "v")]);
    }
    let mut options = "--keys-only --limit 1 --from=- --revision 6".to_owned();
    for expected in [r"-\\n", r"-\\n\x00", r"-\\n\x20", r"-\\n'", r"-\\n\\x00"] {
        let line = format!(r#""$0" --endpoints {} scan {options} -- '-\n'"#, server.endpoint);
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-c", &line]).arg(program("kvctl")).output().unwrap();
        assert_eq!(output.stdout, format!("{expected}\n").as_bytes(), "{output:?}");
        options += str::from_utf8(&output.stderr)
            .unwrap()
            .trim_start_matches("more:")
            .trim_end();
    }
}

#[test]
fn scripts_from_windows_are_decoded_and_values_are_not() {
    let server = Kvd::start();
    let utf8 = |text: &str| format!("\u{feff}{text}").into_bytes();
    let utf16 = |text: &str| {
        format!("\u{feff}{text}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect()
    };
    for encode in [utf8 as fn(&str) -> Vec<u8>, utf16] {
        let rows = encode(&format!("{}\r\n", row("a", "é")));
        assert_eq!(server.run_with_input(&["load", "-"], &rows).code, Some(0));
        let script = encode("value('a') = é\r\n\r\nput b 山\r\ndel a\r\n");
        server
            .run_with_input(&["txn"], &script)
            .is(0, "SUCCESS\n\nOK\n\n1\n");
        server.run(&["scan"]).is(0, "b\t山\n");
        server.run_with_input(&["put", "b", "-"], &script).is(0, "OK\n");
        assert_eq!(server.run(&["get", "b"]).stdout, script);
    }
    let latin1 = server.run_with_input(&["load", "-"], b"{\"key\":\"a\",\"value\":\"\xe9\"}\n");
    assert!(latin1.is(2, "").stderr.contains("save it as UTF-8"), "{latin1:?}");
}

#[test]
fn full_stdout_fails_a_read_and_keeps_the_exit_code_of_a_write() {
    let server = Kvd::start();
    for (args, input, code) in [
        ("put a 1", "", 0),
        ("put a 2 --if-absent -w json", "", 1),
        ("txn", "\nput b 2\nget a", 0),
        ("lease grant 60", "", 0),
        ("del a", "", 0),
        ("txn", "\nget b", 2),
        ("scan", "", 2),
        ("member list", "", 2),
    ] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut command = command(&["--endpoints", &server.endpoint], &[]);
        let mut child = command.args(args.split(' ')).stdout(full).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{args}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("cannot write to stdout"));
    }
    server.run(&["scan"]).is(0, "b\t2\n");
}

#[test]
fn scan_formats() {
    let server = Kvd::start();
    server.insert(&ROWS[..1]);
    server.run_with_input(&["--encoding", "hex", "put", "ff", "-"], b"\x00\xfe");
    let first = concat!(
        r#"{"key":"a/1","key_encoding":"utf8","value":"one","value_encoding":"utf8","#,
        r#""create_revision":2,"mod_revision":2,"version":1}"#
    );
    let second = concat!(
        r#"{"key":"/w==","key_encoding":"base64","value":"AP4=","value_encoding":"base64","#,
        r#""create_revision":3,"mod_revision":3,"version":1}"#
    );
    server
        .run(&["scan", "-w", "jsonl"])
        .is(0, &format!("{first}\n{second}\n"));
    server
        .run(&["scan", "-w", "json"])
        .is(0, &format!("[\n{first},\n{second}\n]\n"));
    server.run(&["scan", "-w", "json", "nothing"]).is(0, "[]\n");
    let keys = concat!(
        r#"{"key":"a/1","key_encoding":"utf8","value_bytes":3,"#,
        r#""create_revision":2,"mod_revision":2,"version":1}"#
    );
    server
        .run(&["scan", "-w", "jsonl", "--keys-only", "a"])
        .is(0, &format!("{keys}\n"));
    let table = "\
KEY                                  REVISION  VERSION      SIZE  VALUE
a/1                                         2        1        3B  one
";
    server.run(&["scan", "-w", "table", "a"]).is(0, table);
    let sizes = table.replace("  VALUE", "").replace("  one", "");
    server
        .run(&["scan", "-w", "table", "--keys-only", "a"])
        .is(0, &sizes);
}

#[test]
fn binary_keys() {
    let server = Kvd::start();
    server
        .run(&["--encoding", "hex", "put", "00ff", "v"])
        .is(0, "OK\n");
    server
        .run(&["--encoding", "escape", "get", "\\x00\\xff"])
        .is(0, "v");
    server.run(&["get", "--encoding", "base64", "AP8="]).is(0, "v");
    for (encoding, text) in [
        ("auto", "\\x00\\xff"),
        ("hex", "00ff"),
        ("base64", "AP8="),
        ("escape", "\\x00\\xff"),
    ] {
        server
            .run(&["scan", "--keys-only", "--encoding", encoding])
            .is(0, &format!("{text}\n"));
    }
    let wrong = server.run(&["--encoding", "hex", "get", "xyz"]);
    wrong.is(2, "");
    assert!(wrong.stderr.contains("not valid hex"), "{wrong:?}");
}

#[test]
fn closed_stdout_is_not_an_error() {
    let server = Kvd::start();
    server.insert(&[("a", &"v".repeat(2 << 20))]);
    let mut child = command(&["--endpoints", &server.endpoint, "scan"], &[])
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!(
        (output.status.code(), output.stderr.as_slice()),
        (Some(0), b"".as_slice())
    );
}

/// Regression test: a closed stdout changed the exit code of each failure to 0.
#[test]
fn closed_stdout_keeps_the_exit_code_and_ends_a_watch() {
    let server = Kvd::start();
    server.insert(&[("a", "v")]);
    let failing_txn = "value(\"a\") = \"other\"\n\nget a\n\nget a\n";
    for (args, input, code) in [
        (&["-w", "json", "get", "missing"][..], "", 1),
        (&["-w", "json", "put", "a", "w", "--if-absent"], "", 1),
        (&["txn"], failing_txn, 1),
        (&["watch", "a", "--from-revision", "2"], "", 0),
    ] {
        let mut command = command(&[&["--endpoints", &server.endpoint], args].concat(), &[]);
        let mut child = command.stdout(std::io::pipe().unwrap().1).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
    }
}

#[test]
#[ignore = "slow"]
fn del_splits_a_range_above_the_limit() {
    let server = Kvd::start();
    // The longest keys exceed the limit of 128 MiB with the fewest rows.
    let padding = "x".repeat(8185);
    let rows = (0..16_385).map(|n| row(&format!("a/{n:05}{padding}"), ""));
    load(&server, rows);
    server.insert(&[("a0", "kept")]);
    let output = server.run(&["del", "--prefix", "a/", "--timeout", "120s"]);
    output.prints("16385\n");
    assert!(
        output.stderr.contains("not atomic\ndeleted 10000 keys so far"),
        "{}",
        output.stderr
    );
    let revision = server.run(&["del", "absent", "-w", "json"]).json()["revision"].take();
    let revisions = format!("--revisions {},{revision} ", revision.as_u64().unwrap() - 1);
    assert!(undo_commands(&output)[0].contains(&revisions), "{output:?}");
    server.run(&["del", "--all", "--timeout", "120s"]).prints("1\n");
}
