//! Goal: diff lists exactly the changes, and revert and undelete undo them without overwriting a later write.
//! Method: the real binary against a real kvd. `script` of util-linux provides the terminal for the question.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Command;

use nezha_client::{Client, ClientOptions};
use nezha_jepsen::random;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::auth::{enable, password, run_as, with_users};
use crate::support::{Kvd, Output, Server, command, on_terminal};

/// Runs a command line that must end with `code`.
#[track_caller]
fn run(server: &Kvd, code: i32, line: &str) -> Output {
    let output = run_as(server, "", line);
    assert_eq!(output.code, Some(code), "{output:?}");
    output
}

#[track_caller]
fn contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

/// Runs kvctl on a terminal, and calls `answer` when it asks. Returns all its output.
#[track_caller]
fn ask(server: &Kvd, code: i32, args: &str, answer: impl FnOnce() -> &'static str) -> String {
    let mut child = on_terminal(server, 80, args);
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let mut text = String::new();
    while !text.contains("[y/N]") {
        assert_ne!(output.read_line(&mut text).unwrap(), 0, "{text}");
    }
    child
        .stdin
        .as_mut()
        .unwrap()
        .write_all(answer().as_bytes())
        .unwrap();
    output.read_to_string(&mut text).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(code), "{text}");
    text
}

fn client(server: &Kvd) -> Client {
    Client::connect([&server.endpoint], ClientOptions::default()).unwrap()
}

#[test]
fn formats_and_confirmation() {
    let server = Kvd::start();
    server.insert(&[("a/1", "x"), ("a/2", "x"), ("a/3", "x")]);
    server.insert(&[("a/1", "y"), ("a/3", "x"), ("a/4", "y"), ("b", "y")]);
    run(&server, 0, "del a/2");
    for line in [
        "diff a/",
        "revert a/ --yes",
        "revert a/ --rev 0 --yes",
        "revert --rev 4 --yes",
    ] {
        run(&server, 2, line);
    }
    run(&server, 4, "revert a/ --rev 99 --yes");
    run(&server, 4, "revert a/ --at 2000-01-01T00:00:00Z --yes");
    let refused = run(&server, 2, "revert a/ --rev 4").stderr;
    contains(
        &refused,
        &[
            "restore a/1\nrestore a/2\ndelete  a/4\n",
            "is atomic",
            "add --yes",
        ],
    );
    for (code, answer) in [(1, "\n"), (130, "\x03")] {
        contains(
            &ask(&server, code, "revert a/ --rev 4", || answer),
            &["nothing was changed"],
        );
    }
    run(&server, 0, "diff a/ --rev 4").is(0, "modified\ta/1\ndeleted\ta/2\nadded\ta/4\n");
    let table = run(&server, 0, "diff a/ --rev 4 -w table").words();
    assert_eq!(
        table[..2],
        ["CHANGE OLD REVISION REVISION KEY", "modified 2 5 a/1"]
    );
    let deleted = json!({
        "change": "deleted", "key": "a/2", "key_encoding": "utf8", "old_mod_revision": 3, "mod_revision": null
    });
    assert_eq!(run(&server, 0, "diff a/ --rev 4 -w json").json()[1], deleted);
    assert_eq!(run(&server, 0, "diff a/2 --rev 4 -w jsonl").json(), deleted);
    assert_eq!(
        run(&server, 0, "revert a/ --rev 4 --yes -w json").json(),
        json!({ "reverted": 3, "skipped": 0, "conflicts": 0, "transactions": 1, "old_revision": 4 })
    );
    run(&server, 0, "diff a/ --rev 4 -w json").is(0, "[]\n");
    server.run(&["diff", "", "--rev", "4"]).is(0, "added\tb\n");
}

#[test]
fn keys_that_change_before_the_answer_are_not_overwritten() {
    let server = Kvd::start();
    server.insert(&[("k1", "old"), ("k2", "old"), ("k3", "old"), ("k4", "old")]);
    run(&server, 0, "del --prefix k");
    server.insert(&[("k2", "bad"), ("k5", "bad")]);
    let text = ask(&server, 13, "revert k --rev 5 -w jsonl", || {
        server.insert(&[("k2", "new"), ("k3", "new"), ("k5", "new"), ("k6", "new")]);
        "y\n"
    });
    contains(
        &text,
        &["conflict k2", "conflict k3", "conflict k5", r#""transactions":1"#],
    );
    run(&server, 0, "scan").is(0, "k1\told\nk2\tnew\nk3\tnew\nk4\told\nk5\tnew\nk6\tnew\n");
}

#[tokio::test]
async fn keys_are_restored_only_with_their_leases() {
    let server = Kvd::start();
    let client = client(&server);
    for id in 1..=3 {
        client.lease_grant(3600, id).await.unwrap();
        run(&server, 0, &format!("put k{id} v --lease {id}"));
    }
    run(&server, 0, "del --prefix k");
    run(&server, 0, "lease revoke 1");
    let text = ask(&server, 13, "revert k --rev 4", || {
        run(&server, 0, "lease revoke 2");
        "yes\n"
    });
    contains(&text, &["skip    k1", "conflict k2: its old lease"]);
    assert_eq!(
        run(&server, 0, "scan -w jsonl").json()["lease"],
        "0000000000000003"
    );
}

#[tokio::test]
async fn another_lease_is_a_change() {
    let server = Kvd::start();
    for id in 1..=2 {
        client(&server).lease_grant(3600, id).await.unwrap();
    }
    // The old and the new lease of each key. Lease 2 ends.
    let leases = [[0, 1], [1, 0], [1, 1], [0, 2], [2, 0]];
    for turn in 0..2 {
        for (key, ids) in leases.iter().enumerate() {
            run(&server, 0, &format!("put k{key} v --lease {}", ids[turn]));
        }
    }
    run(&server, 0, "lease revoke 2");
    run(&server, 0, "diff k --rev 6").is(0, "modified\tk0\nmodified\tk1\ndeleted\tk3\nmodified\tk4\n");
    let reverted = run(&server, 0, "revert k --rev 6 --yes");
    reverted.prints("reverted: 4, skipped: 0, conflicts: 0\n");
    contains(&reverted.stderr, &["delete  k4: its old lease has ended"]);
    run(&server, 13, "revert k --rev 6 --yes").is(13, "reverted: 0, skipped: 1, conflicts: 0\n");
    run(&server, 0, "lease revoke 1");
    run(&server, 0, "scan --keys-only").is(0, "k0\nk3\n");
}

#[test]
fn a_revert_survives_the_compaction_that_it_causes() {
    let server = Kvd::start_with("--history-bytes-max=1MiB --max-txn-ops=1");
    for value in [b"old".to_vec(), random::bytes(1, 3 << 20)] {
        for key in ["k1", "k2", "k3"] {
            server.run_with_input(&["put", key, "-"], &value).is(0, "OK\n");
        }
    }
    run(&server, 0, "revert k --rev 4 --yes");
    run(&server, 0, "scan").is(0, "k1\told\nk2\told\nk3\told\n");
    let again = run(&server, 4, "revert k --rev 4 --yes");
    contains(&again.stderr, &["revision too old", "nothing was changed"]);
}

#[test]
#[ignore = "slow"]
fn a_user_with_one_prefix_finishes_a_failed_revert() {
    let server = with_users("--max-txn-ops=1");
    server.insert(&[("app/1", "v"), ("app/2", "v")]);
    run(&server, 0, "role grant-permission app read app/ --prefix");
    run(&server, 0, "role grant-permission app readwrite app/1");
    enable(&server);
    let revert = || run_as(&server, "alice", "revert app/ --rev 1 --yes");
    contains(
        &revert().is(14, "").stderr,
        &["1 keys are written, and 0 more", "--revision 1"],
    );
    run_as(
        &server,
        "root",
        "role grant-permission app readwrite app/ --prefix",
    );
    assert_eq!(revert().text(), "reverted: 1, skipped: 0, conflicts: 0\n");
    run_as(&server, "alice", "diff app/ --rev 1").is(0, "");
}

/// The values of sparse changes come from batch gets, and those of dense ones with the next page.
#[test]
#[ignore = "slow"]
fn dense_and_sparse_changes_are_found_and_reverted_across_pages() {
    const KEYS: usize = 32_000;
    let server = Kvd::start();
    let key = |number| format!("k{number:05}");
    let load = |rows: Vec<(usize, String)>| {
        let lines = rows
            .iter()
            .map(|(number, value)| format!("{}\n", json!({"key": key(*number), "value": value})));
        let loaded = server.run_with_input(&["load", "-"], String::from_iter(lines).as_bytes());
        assert_eq!(loaded.code, Some(0), "{loaded:?}");
    };
    load(Vec::from_iter(
        (0..KEYS).map(|number| (number, format!("old{number}"))),
    ));
    let before = run(&server, 0, "scan").text().to_owned();
    let revision = run(&server, 0, "put mark x -w json").json()["mod_revision"].clone();
    let written = Vec::from_iter((0..KEYS).filter(|number| *number < 12_000 || number % 100 == 0));
    // The same value again, another one of the same size, and a longer one.
    let value = |number: usize| format!("{}{number}", ["old", "new", "longer"][number % 3]);
    load(Vec::from_iter(
        written.iter().map(|number| (*number, value(*number))),
    ));
    run(&server, 0, "del mark");
    let changed = written.iter().filter(|number| *number % 3 != 0);
    let diff = String::from_iter(changed.map(|number| format!("modified\t{}\n", key(*number))));
    assert!(run(&server, 0, &format!("diff k --rev {revision}")).text() == diff);
    run(&server, 0, &format!("revert k --rev {revision} --yes"));
    assert!(run(&server, 0, "scan").text() == before);
}

#[tokio::test]
#[ignore = "slow"]
async fn random_reverts_equal_a_model() {
    let seed = nezha_seeds::seed(1);
    println!("NEZHA_SEED={seed}");
    let mut state = seed;
    let mut below = |end: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % end
    };
    let server = Kvd::start_with("--max-txn-ops=5");
    let client = client(&server);
    let mut model = BTreeMap::new();
    let mut states = Vec::new();
    for _ in 0..10 {
        for _ in 0..20 {
            let key = format!("{}{}", ["a", "k", "k", "k", "l"][below(5)], below(15));
            let header = if let Some(&value) = ["", "x", "y"].get(below(4)) {
                model.insert(key.clone(), value);
                client.put(key, value).await.unwrap().header
            } else {
                model.remove(&key);
                client.delete(key).await.unwrap().header
            };
            states.push((header.revision, model.clone()));
        }
        let (revision, old) = &states[below(states.len())];
        let keys = old.keys().chain(model.keys()).filter(|key| key.starts_with('k'));
        let mut diff = Vec::new();
        for key in BTreeSet::from_iter(keys.cloned()) {
            let kind = match old.get(&key).map(|&old| (old, model.insert(key.clone(), old))) {
                Some((old, Some(new))) => (old != new).then_some("modified"),
                Some((_, None)) => Some("deleted"),
                None => model.remove(&key).map(|_| "added"),
            };
            diff.extend(kind.map(|kind| format!("{kind}\t{key}\n")));
        }
        run(&server, 0, &format!("diff k --rev {revision}")).is(0, &diff.concat());
        let reverted = run(&server, 0, &format!("revert k --rev {revision} --yes -w json"));
        assert_eq!(reverted.stderr.contains("not atomic"), diff.len() > 5);
        assert_eq!(reverted.json()["transactions"].as_u64() > Some(1), diff.len() > 5);
        let rows = model.iter().map(|(key, value)| format!("{key}\t{value}\n"));
        run(&server, 0, "scan").is(0, &String::from_iter(rows));
        run(&server, 0, &format!("diff k --rev {revision}")).is(0, "");
    }
}

/// Returns the commands that undo the deletes of a run.
pub fn undo_commands(output: &Output) -> Vec<&str> {
    let lines = output.stderr.lines();
    Vec::from_iter(lines.filter_map(|line| line.strip_prefix("to undo this: ")))
}

/// Runs a printed command in a shell, which knows only the password of alice.
pub fn paste(line: &str) -> Output {
    let mut shell = Command::new("sh");
    shell.args(["-c", &line.replacen("kvctl", "\"$0\"", 1)]);
    shell.arg(command(&[], &[]).get_program());
    let output = shell.env("KVCTL_PASSWORD", password("alice")).output().unwrap();
    Output {
        code: output.status.code(),
        stdout: output.stdout,
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
#[ignore = "slow"]
fn a_delete_prints_a_command_that_undoes_it() {
    let server = Kvd::start();
    for key in ["612f31", "00", "0161", "2d78", "5c6e0a", "6974277320247a", "ff00"] {
        run(&server, 0, &format!("put {key} v --encoding hex"));
    }
    let rows = server.run(&["scan"]);
    for args in [
        &["a/1"][..],
        &["--", "-x"],
        &["\\n\n"],
        &["00", "--encoding", "hex"],
        &["--prefix", "a/"],
        &["--prefix", "it's $"],
        &["--prefix", "\u{1}"],
        &["--prefix", "--", "-"],
        &["--prefix", "/w==", "--encoding", "base64"],
        &["--all"],
        &["a/0", "--range", "a/2"],
        &["\\", "--range", "j\n"],
        &["+", "--range=-y"],
        &["a", "--range", "", "--all"],
        &["", "--range", "b", "--all"],
    ] {
        let deleted = server.run(&[&["del"], args].concat());
        let [line] = undo_commands(&deleted)[..] else {
            panic!("{deleted:?}")
        };
        let counts = format!("restored: {}, skipped: 0, conflicts: 0\n", deleted.text().trim());
        paste(&format!("{line} --yes")).prints(&counts);
        server.run(&["scan"]).is(0, rows.text());
    }
    run(&server, 0, "del --prefix absent/").is(0, "0\n");
}

#[test]
fn an_undelete_leaves_later_writes_alone() {
    let server = Kvd::start();
    server.insert(&["b1", "b2", "b3", "b4", "b5", "s"].map(|key| (key, "old")));
    run(&server, 0, "del b5");
    let deleted = run(&server, 0, "del a --range c");
    server.insert(&["b2", "b3", "b6", "s", "t"].map(|key| (key, "new")));
    run(&server, 0, "del b3");
    let line = undo_commands(&deleted)[0].strip_prefix("kvctl ").unwrap();
    let text = ask(&server, 13, line, || {
        server.insert(&[("b4", "new")]);
        run(&server, 0, "del b4");
        "y\n"
    });
    contains(&text, &["conflict b2", "conflict b3", "conflict b4"]);
    contains(&text, &["restored: 1, skipped: 0, conflicts: 3"]);
    run(&server, 0, "scan").is(0, "b1\told\nb2\tnew\nb6\tnew\ns\tnew\nt\tnew\n");
}

/// Regression: the printed command reported the keys of the last transaction as conflicts.
#[test]
#[ignore = "slow"]
fn an_interrupted_undelete_prints_the_command_for_the_remaining_keys() {
    let server = Kvd::start_with("--max-txn-ops=1");
    let row = |number| format!("{}\n", json!({ "key": format!("k{number:04}"), "value": "old" }));
    let rows = String::from_iter((0..500).map(row));
    assert_eq!(
        server.run_with_input(&["load", "-"], rows.as_bytes()).code,
        Some(0)
    );
    let before = run(&server, 0, "scan");
    let revision = run(&server, 0, "del --prefix k -w json").json()["revision"].to_string();
    let args = [
        "--endpoints",
        &server.endpoint,
        "undelete",
        "--prefix",
        "k",
        "--revisions",
        &revision,
    ];
    let mut child = command(&args, &[]).spawn().unwrap();
    while server.run(&["get", "k0000"]).code == Some(1) && child.try_wait().unwrap().is_none() {}
    // On a busy machine, the undelete may have finished already.
    if child.try_wait().unwrap().is_none() {
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    }
    let stderr = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    if let Some((_, line)) = stderr.split_once("to finish it, run ") {
        let finished = paste(line);
        assert_eq!(finished.code, Some(0), "{stderr}{finished:?}");
    }
    run(&server, 0, "scan").is(0, before.text());
}

#[test]
fn an_undelete_restores_each_part_as_it_was_when_it_was_deleted() {
    let server = Kvd::start_with("--max-txn-ops=2");
    server.insert(&["k1", "k2", "k5", "k6", "k7"].map(|key| (key, "old")));
    let delete = |part: &str| run(&server, 0, &format!("del {part} -w json")).json()["revision"].take();
    let first = delete("k --range k5");
    server.insert(&["k2", "k3", "k4", "k5", "k8"].map(|key| (key, "new")));
    let others = [delete("k2"), delete("k3"), delete("k6")];
    let second = delete("k5 --range l");
    for (code, revisions, cause) in [
        (1, "4".to_owned(), "has deleted none"),
        (1, format!("4,{first}"), "has deleted none"),
        (2, format!("{first},{}", others[0]), "not parts of one delete"),
        (4, "99".to_owned(), "the current one is"),
    ] {
        let refused = run(
            &server,
            code,
            &format!("undelete --prefix k --revisions {revisions}"),
        );
        contains(&refused.stderr, &[cause, "nothing was changed"]);
    }
    let line = format!("undelete --prefix k --revisions {first},{second} -w json");
    assert_eq!(
        run(&server, 13, &line).json(),
        json!({ "restored": 4, "skipped": 0, "conflicts": 1, "transactions": 2 })
    );
    run(&server, 0, "scan").is(0, "k1\told\nk4\tnew\nk5\tnew\nk7\told\nk8\tnew\n");
    let line = format!("undelete --prefix k --revisions {}", others[1]);
    run(&server, 0, &line).prints("restored: 1, skipped: 0, conflicts: 0\n");
    run(&server, 0, "get k3").is(0, "new");
}

#[tokio::test]
async fn an_undelete_fails_if_it_skips_a_key_whose_lease_has_ended() {
    let server = Kvd::start();
    for id in 1..=2 {
        client(&server).lease_grant(3600, id).await.unwrap();
        run(&server, 0, &format!("put k{id} v --lease {id}"));
    }
    let deleted = run(&server, 0, "del --prefix k");
    run(&server, 0, "lease revoke 1");
    paste(undo_commands(&deleted)[0]).is(13, "restored: 1, skipped: 1, conflicts: 0\n");
    let restored = run(&server, 0, "scan -w jsonl").json();
    assert_eq!(restored["lease"], "0000000000000002");
}

#[test]
#[ignore = "slow"]
fn a_user_with_one_range_undoes_a_delete_and_finishes_a_failed_undelete() {
    let server = with_users("--max-txn-ops=1");
    server.insert(&[("b", "1"), ("c", "2"), ("x", "3")]);
    run(&server, 0, "role grant-permission app readwrite x");
    run(&server, 0, "role grant-permission app readwrite b d");
    enable(&server);
    for line in ["del x", "del b --range d"] {
        let deleted = run_as(&server, "alice", line);
        let restored = paste(undo_commands(&deleted)[0]);
        assert_eq!(restored.code, Some(0), "{restored:?}");
    }
    let grant = |keys| run_as(&server, "root", &format!("role grant-permission app {keys}"));
    let deleted = run_as(&server, "alice", "del b --range d");
    grant("read b d");
    grant("readwrite b");
    let failed = paste(undo_commands(&deleted)[0]);
    contains(&failed.is(14, "").stderr, &["1 keys are written, and 0 more"]);
    grant("readwrite c");
    let rest = failed.stderr.split_once("to finish it, run ").unwrap().1;
    paste(rest).prints("restored: 1, skipped: 0, conflicts: 0\n");
    run_as(&server, "root", "scan").is(0, "b\t1\nc\t2\nx\t3\n");
}

#[test]
fn a_delete_that_the_history_cannot_hold_is_reported_as_final() {
    for options in ["--history=off", "--history-bytes-max=1MiB"] {
        let server = Kvd::start_with(options);
        let value = random::bytes(1, 2 << 20);
        for line in ["del --prefix a/", "del a/1"] {
            server.run_with_input(&["put", "a/1", "-"], &value).is(0, "OK\n");
            let deleted = run(&server, 0, line);
            contains(&deleted.prints("1\n").stderr, &["is final", "all other keys"]);
        }
    }
}

#[test]
fn all_keys_or_an_open_range_need_a_confirmation() {
    let server = Kvd::start();
    server.insert(&[("a", "1")]);
    for args in [
        &["del", "--prefix", ""][..],
        &["del", "00", "--range", "", "--encoding", "hex"],
        &["del", "a", "--range", ""],
        &["del", "61", "--range", "00", "--encoding", "hex"],
        &["del", "", "--range", "z"],
        &["revert", "", "--rev", "1", "--yes"],
        &["del", "a", "--all"],
        &["del", "a", "--prefix", "--all"],
    ] {
        contains(&server.run(args).is(2, "").stderr, &["--all"]);
    }
    ask(&server, 1, "del --prefix ''", || "\n");
    ask(&server, 1, "del a --range ''", || "\n");
    server.run(&["get", "a"]).is(0, "1");
    ask(&server, 0, "del --prefix ''", || "y\n");
    server.run(&["scan"]).is(0, "");
    server.run(&["del", "--prefix", "", "--all"]).is(0, "0\n");
}
