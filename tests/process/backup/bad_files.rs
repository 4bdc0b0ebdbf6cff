//! Goal: each reader of a backup refuses a truncated, changed, foreign or missing file, and names it.
//! Method: changes one file in a copy of the golden files.

use std::fs;

use nezha_jepsen::cluster::programs::planted_kvd;
use nezha_jepsen::cluster::{Cluster, block_on};
use rand::RngExt;

use super::golden::{assert_round, copy_golden, revision_after};
use super::{DATA_REFUSED, Target, VERIFY_FAILED};
use crate::harness::random;

fn refusals(target: &Target) -> [String; 3] {
    [
        target.run("verify", VERIFY_FAILED),
        target.check(DATA_REFUSED),
        target.refused_restore(&[], DATA_REFUSED),
    ]
}

#[test]
#[ignore = "slow"]
fn a_bad_file_is_refused_with_its_name_and_offset() {
    let mut rng = random::rng(random::seed("a_bad_file_is_refused", 1), 0);
    let cluster = Cluster::serving(1);
    let target = copy_golden(&cluster);
    let other = Target::new(&cluster, "other");
    other.run("save", 0);
    for kind in ["snapshot", "log"] {
        let file = target.files(kind).pop().unwrap();
        let intact = fs::read(&file).unwrap();
        // The offset is that of a frame, and the second half follows the header frame.
        let at = rng.random_range(intact.len() / 2..intact.len());
        let mut changed = intact.clone();
        changed[at] ^= 1 << rng.random_range(0..8);
        for (content, offsets, reason) in [
            (intact[..at].to_vec(), 13..=at, "truncated"),
            (changed, 13..=at, "checksum mismatch"),
            (fs::read(&other.location).unwrap(), 0..=12, "foreign file"),
            (b"the file of another program".to_vec(), 0..=0, "not a backup"),
        ] {
            fs::write(&file, content).unwrap();
            let named = format!("corrupt backup file {} at offset ", file.display());
            for output in refusals(&target) {
                let (offset, rest) = output
                    .split_once(&named)
                    .expect(&output)
                    .1
                    .split_once(": ")
                    .unwrap();
                assert!(
                    offsets.contains(&offset.parse().unwrap()) && rest.starts_with(reason),
                    "{output}"
                );
            }
        }
        fs::write(&file, intact).unwrap();
    }
}

/// Returns a backup without its last log file but one, and the name of the file before that.
fn with_missing_file(scratch: &Cluster) -> (Target, String) {
    let target = copy_golden(scratch);
    let [.., before, missing, _] = &target.files("log")[..] else {
        panic!("too few log files")
    };
    fs::remove_file(missing).unwrap();
    (target, before.display().to_string())
}

/// Returns whether the kvctl with planted bugs lists a missing file.
pub fn lists_missing_file(env: Vec<(String, String)>) -> bool {
    let scratch = Cluster::new(1);
    let (mut target, _) = with_missing_file(&scratch);
    target.kvctl[0] = planted_kvd().with_file_name("kvctl").display().to_string();
    target.env = env;
    target.run("list", 0).contains("missing files")
}

#[test]
fn a_missing_file_is_reported_and_earlier_revisions_stay_restorable() {
    let scratch = Cluster::new(1);
    let (target, before) = with_missing_file(&scratch);
    assert_eq!(target.states(), ["restorable", "missing files"]);
    for output in refusals(&target) {
        assert!(
            output.contains(&format!("backup files are missing after {before}")),
            "{output}"
        );
    }
    let option = |round| format!("--restore-revision={}", revision_after(round));
    target.refused_restore(&[&option(3)], DATA_REFUSED);
    block_on(async { assert_round(&target.restore(1, &[&option(2)]).await.nodes[0], 0, 2).await });
}

#[test]
fn errors_name_the_other_format_and_the_mistake_with_s3() {
    let cluster = Cluster::serving(1);
    let mut target = Target::new(&cluster, "backup.nzb");
    let node = &cluster.nodes[0];
    target.run("save", 0);
    let (_, _, error) = node.kvctl(&["import", "--file", &target.location]);
    assert!(
        error.contains("--restore-from") && !error.contains("corrupt"),
        "{error}"
    );

    target.location = "s3://bucket/path".into();
    let variables = [
        ("ENDPOINT", "http://127.0.0.1:1"),
        ("ACCESS_KEY_ID", "a"),
        ("SECRET_ACCESS_KEY", "a"),
    ];
    target.env = variables
        .map(|(name, value)| (format!("AWS_{name}"), value.into()))
        .into();
    assert!(target.run("list", super::USAGE).contains("AWS_ALLOW_HTTP"));
}
