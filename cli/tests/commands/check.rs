//! Goal: `kvctl check replicas` reports replicas as equal only if they have the same hash at one log index,
//! finds the first key that differs, and has the documented exit codes. Method: the real binary against fake
//! members with equal, different, changing, corrupt and missing data.

use nezha_api::errors;

use crate::support::{Fake, Server, closed_endpoint};

const HEADER: &str = "NODE ENDPOINT APPLIED KEYS BYTES HASH RESULT ERROR";

/// Members with the same 40 keys.
fn equal_members(count: u64) -> Vec<Fake> {
    let nodes = Fake::cluster(count);
    for node in &nodes {
        node.state.lock().rows = (0..40).map(|n| (format!("key/{n:02}"), "value")).collect();
    }
    nodes
}

/// Changes the value of a key, but not its length.
fn corrupt(node: &Fake, key: &str) {
    node.state.lock().rows.insert(key.into(), "eulav").unwrap();
}

fn remove(node: &Fake, key: &str) {
    node.state.lock().rows.remove(key).unwrap();
}

/// The result of each row.
fn results(words: &[String]) -> Vec<&str> {
    let rows = words.iter().filter(|line| line.starts_with('n'));
    rows.map(|line| line.split(' ').nth(6).unwrap()).collect()
}

#[test]
fn equal_replicas() {
    let nodes = equal_members(3);
    let output = nodes[1].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let words = output.words();
    assert_eq!(
        words[0],
        "All 3 replicas have the same keys and values at log index 100: 40 keys, 440B."
    );
    assert_eq!(words[1], HEADER);
    assert_eq!(results(&words), ["equal"; 3]);
    let first = format!("n1 {} 100 40 440B ", nodes[0].endpoint);
    assert!(words[2].starts_with(&first), "{words:?}");
    let json = nodes[0]
        .run(&["check", "replicas", "--prefix", "key/1", "-w", "json"])
        .json();
    assert_eq!(json["result"], "equal");
    assert_eq!(json["first_difference"], serde_json::Value::Null);
    assert_eq!(json["replicas"][2]["keys"], 10);
    assert_eq!(json["replicas"][2]["id"], 3);
    let lines = nodes[0].run(&["check", "replicas", "-w", "jsonl"]);
    assert_eq!(lines.text().lines().count(), 3, "{lines:?}");
}

#[test]
#[ignore = "slow"]
fn the_first_key_that_differs_is_named() {
    for key in ["key/00", "key/07", "key/20", "key/39"] {
        let nodes = equal_members(3);
        remove(&nodes[2], key);
        let output = nodes[0].run(&["check", "replicas"]);
        assert_eq!(output.code, Some(9), "{output:?}");
        let words = output.words();
        assert_eq!(
            words[0],
            "The replicas are inconsistent: keys and values of n3 differ from the majority. Replace n3: \
             see docs/operating/recovery.md."
        );
        assert_eq!(results(&words), ["majority", "majority", "differs"]);
        let last = format!("First key that differs: {key} (present on n1, n2, missing on n3)");
        assert_eq!(words.last(), Some(&last));
    }
    // Two differences: the first one is found. Two members: no majority.
    let nodes = equal_members(2);
    corrupt(&nodes[0], "key/31");
    corrupt(&nodes[1], "key/12");
    let output = nodes[0].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(9), "{output:?}");
    let words = output.words();
    assert_eq!(
        words[0],
        "The replicas are inconsistent: their keys and values differ, and no majority shows which are \
         correct. Keep all data directories."
    );
    assert_eq!(results(&words), ["differs", "differs"]);
    assert_eq!(
        words.last().unwrap(),
        "First key that differs: key/12 (different revisions or values)"
    );
    let json = nodes[0].run(&["check", "replicas", "-w", "json"]).json();
    assert_eq!(json["result"], "inconsistent");
    assert_eq!(json["first_difference"]["key"], "key/12");
    assert_eq!(
        json["first_difference"]["present_on"],
        serde_json::json!(["n1", "n2"])
    );
    // The keys are equal, and so is another range.
    let keys = nodes[0].run(&["check", "replicas", "--keys-only"]);
    assert_eq!(keys.code, Some(0), "{keys:?}");
    let outside = nodes[0].run(&["check", "replicas", "--prefix", "key/0"]);
    assert_eq!(outside.code, Some(0), "{outside:?}");
}

#[test]
#[ignore = "slow"]
fn only_a_majority_marks_and_only_a_whole_comparison_clears() {
    let nodes = equal_members(3);
    let check = |options: &[&str], code, marked: [bool; 3]| {
        let output = nodes[1].run(&[&["check", "replicas"], options].concat());
        assert_eq!(output.code, Some(code), "{output:?}");
        assert_eq!(
            Vec::from_iter(nodes.iter().map(|node| node.state.lock().is_marked)),
            marked
        );
        output.stderr
    };
    corrupt(&nodes[0], "key/31");
    corrupt(&nodes[1], "key/12");
    check(&[], 9, [false; 3]);

    nodes[0].state.lock().refuses_marks = true;
    assert!(check(&["--prefix", "key/3"], 9, [false; 3]).contains("Stop n1"));
    nodes[0].state.lock().refuses_marks = false;
    assert!(check(&["--prefix", "key/3"], 9, [true, false, false]).contains("n1 is marked"));
    check(&["--keys-only"], 0, [true, false, false]);
    check(&["--prefix", "key/0"], 0, [true, false, false]);

    for node in &nodes {
        corrupt(node, "key/31");
        corrupt(node, "key/12");
    }
    nodes[0].state.lock().refuses_marks = true;
    check(&[], 4, [true, false, false]);
    nodes[0].state.lock().refuses_marks = false;
    check(&[], 0, [false; 3]);

    // Two marked members do not clear each other against the third.
    for node in &nodes[..2] {
        node.state.lock().is_marked = true;
        corrupt(node, "key/00");
    }
    check(&[], 9, [true; 3]);
}

#[test]
fn members_are_compared_at_a_future_index_during_writes() {
    let nodes = equal_members(3);
    for (node, ahead) in nodes.iter().zip([500, 1000, 0]) {
        let mut state = node.state.lock();
        state.pace = 100;
        state.status.applied_index += ahead;
    }
    let output = nodes[0].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let asked = nodes[0].state.lock().hashes.clone();
    assert!(*asked.last().unwrap() > 1100, "ahead of all members: {asked:?}");
    for node in &nodes {
        assert_eq!(node.state.lock().hashes, asked, "the same index for all");
    }
}

#[test]
fn unavailable_hashes_are_inconclusive() {
    // One member has always applied more than the requested index.
    let nodes = equal_members(3);
    let gone = errors::invalid_state("n2", "is past it", None);
    nodes[1].fail_with(gone.into());
    let output = nodes[0].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(10), "{output:?}");
    assert_eq!(results(&output.words()), ["equal", "unavailable", "equal"]);
    assert!(output.text().contains("is past it"), "{output:?}");
    let attempts = || nodes[1].calls(&["Hash"]).len();
    let asked = attempts();
    assert!(asked > 1, "only {asked} attempts");

    // Corruption is not retried.
    let corruption = errors::data_corrupt("n2", "log/7", 4096, "CRC differs");
    nodes[1].fail_with(corruption.into());
    let output = nodes[0].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(8), "{output:?}");
    assert_eq!(results(&output.words()), ["equal", "corrupt", "equal"]);
    assert!(
        output.text().contains("log/7 is corrupt at offset 4096"),
        "{output:?}"
    );
    assert_eq!(attempts(), asked + 1);
    // An inconsistency between the other members has priority.
    corrupt(&nodes[2], "key/33");
    let output = nodes[0].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(9), "{output:?}");
    assert!(
        output.text().contains("First key that differs: key/33"),
        "{output:?}"
    );
}

#[test]
fn unreachable_member_stays_in_the_table() {
    let mut nodes = equal_members(3);
    drop(nodes.remove(2));
    let output = nodes[0].run(&["check", "replicas"]);
    assert_eq!(output.code, Some(10), "{output:?}");
    let words = output.words();
    assert_eq!(results(&words), ["equal", "equal", "unavailable"]);
    assert!(
        words[0].contains("no hash from n3. Equal: n1, n2 (keys and values at"),
        "{words:?}"
    );
    closed_endpoint().run(&["check", "replicas"]).is(3, "");
}

#[test]
#[ignore = "slow"]
fn many_keys_are_compared_in_parts() {
    let mut nodes = Fake::cluster(3);
    for node in &nodes {
        node.state.lock().rows = (0..100_004).map(|n| (format!("{n:06}"), "value")).collect();
    }
    let check = |node: &Fake| node.run(&["check", "replicas"]);
    let output = check(&nodes[0]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(output.text().contains("up to 100: 100004 keys"), "{output:?}");
    assert_eq!(nodes[0].calls(&["Hash"]).len(), 2);

    // Each part has a majority, but the whole data has none.
    remove(&nodes[1], "000007");
    corrupt(&nodes[2], "100000");
    assert_eq!(results(&check(&nodes[0]).words()), ["differs"; 3]);

    // The other members continue without one that has failed.
    drop(nodes.remove(1));
    let output = check(&nodes[0]);
    assert_eq!(results(&output.words()), ["differs", "unavailable", "differs"]);
    assert!(
        output.text().contains("First key that differs: 100000"),
        "{output:?}"
    );
}
