//! Goal: a kill or a power cut at any step of a backup or a restore leaves no partial result, and the same
//! command then completes the work.
//! Method: a step is a system call that syncs, renames or deletes a file, or creates a folder. strace stops
//! the process after each step, and the test resumes or kills it. The test checks the files that the kill
//! leaves, and then a copy of the disk image without the page cache. It always crashes after the last step.
//! The seed chooses one other step, and `NEZHA_TEST_ALL` selects all.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::command::run;
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::process::{Process, log_of};
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, block_on, eventually};
use rand::RngExt;
use rustix::process::Signal;

use super::golden::{ROUNDS, assert_round, copy_golden, revision_after};
use super::{TIMEOUT, Target, USAGE, paths_below, put, put_blocks, serve, terminate, wait_until};
use crate::harness::random;

/// The option `when` of strace cannot select a step, because it counts each thread and call separately.
const STOP_AT_STEPS: &str = "/^(f(data)?sync|rename|(un)?link|mkdir|rmdir):signal=STOP";

/// One crash of a process that writes to `disk`.
struct Crash {
    step: usize,
    disk: LoopDisk,
    trace: PathBuf,
}

impl Crash {
    fn command_prefix(&self) -> Vec<String> {
        Tracer::wrap(&self.trace, STOP_AT_STEPS, None).unwrap()
    }

    fn steps_done(&self) -> usize {
        log_of(&self.trace).matches("--- SIGSTOP {").count()
    }

    /// Resumes `process` until it has reached the step, or has printed `end`.
    fn advance(&self, process: &Process, end: &str) {
        let started = Instant::now();
        let mut resumed = 0;
        while !process.log().contains(end) {
            let steps = self.steps_done();
            if steps >= self.step {
                return;
            }
            if steps > resumed {
                resumed = steps;
                process.signal(Signal::CONT);
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "timeout at step {steps}:\n{}",
                process.log()
            );
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Runs a command of `kvctl backup` up to the step, kills it, and returns its output.
    fn kill_kvctl(&self, target: &Target, command: &str, end: &str) -> String {
        let kvctl = [self.command_prefix(), target.kvctl.clone()].concat();
        let mut process = Target {
            kvctl,
            ..target.clone()
        }
        .start(command);
        self.advance(&process, end);
        process.kill().unwrap();
        process.log()
    }

    /// Runs `check` on the files after the kill, and on those after a power cut at the same time.
    async fn check_both(&mut self, mut check: impl AsyncFnMut()) {
        let image = self.disk.copy_image().unwrap();
        println!("kill after step {}", self.steps_done());
        check().await;
        self.disk.replace_by(&image).unwrap();
        println!("power cut");
        check().await;
    }
}

/// Runs `scenario` to its end to count the steps, and then once for each selected step.
fn crash_at_steps(test: &str, scenario: impl AsyncFn(&mut Crash)) {
    let mut rng = random::rng(random::seed(test, 1), 0);
    let crash_at = |step| {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let disk = LoopDisk::new(dir.path(), "disk", 192).unwrap();
        let mut crash = Crash {
            step,
            disk,
            trace: dir.path().join("trace"),
        };
        block_on(scenario(&mut crash));
        crash.steps_done()
    };
    let mut steps = 1..=crash_at(usize::MAX);
    assert!(
        *steps.end() >= 3,
        "a durable file needs two syncs and a rename: {steps:?}"
    );
    if !nezha_seeds::is_complete() {
        let step = rng.random_range(steps);
        steps = step..=step;
    }
    for step in steps {
        crash_at(step);
    }
}

#[test]
#[ignore = "needs root"]
fn a_crash_of_save_leaves_a_complete_backup_or_none() {
    let cluster = Cluster::serving(1);
    // More than one part of an upload.
    block_on(put_blocks(&cluster.nodes[0], 0..9));
    crash_at_steps("a_crash_of_save", async |crash| {
        let file = crash.disk.data().join("single.nzb");
        let target = Target::new(&cluster, file.to_str().unwrap());
        let output = crash.kill_kvctl(&target, "save", "saved revision");
        let check = async || {
            if !file.exists() {
                assert!(!output.contains("saved revision"), "the backup is lost");
                target.run("list", USAGE);
                target.run("save", 0);
            }
            target.check(0);
        };
        crash.check_both(check).await;
    });
}

/// Asserts that the files of a crashed `run` are intact, and that the next one completes them.
async fn assert_continues(target: &Target, cluster: &Cluster, had_snapshot: bool) {
    if had_snapshot || !target.files("snapshot").is_empty() {
        target.run("verify", 0);
    }
    let incomplete = || {
        let paths = paths_below(target.location.as_ref());
        Vec::from_iter(
            paths
                .into_iter()
                .filter(|path| path.to_str().unwrap().contains(".nzb#")),
        )
    };
    let revision = put(&cluster.nodes[0], "key").await;
    let backup = target.start("run");
    wait_until(&backup, || target.has(revision) && incomplete().is_empty());
    terminate(backup);
    target.assert_restores(cluster).await;
}

#[test]
#[ignore = "needs root"]
fn a_crash_of_a_new_chain_leaves_no_bad_file() {
    let cluster = Cluster::serving(1);
    crash_at_steps("a_crash_of_a_new_chain", async |crash| {
        let target = Target::new(&cluster, crash.disk.data().to_str().unwrap());
        let is_saved = crash
            .kill_kvctl(&target, "run", "saved a snapshot")
            .contains("saved a snapshot");
        crash
            .check_both(async || assert_continues(&target, &cluster, is_saved).await)
            .await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_crash_while_old_files_are_deleted_breaks_no_chain() {
    let cluster = Cluster::serving(1);
    let chain = Target::new(&cluster, "chain");
    // The last round writes a log file after the last snapshot. A chain without one is not continued.
    for (snapshots, command) in [(1, "run"), (2, "run --snapshot-interval=1ms"), (2, "run")] {
        let revision = block_on(put(&cluster.nodes[0], "key"));
        let backup = chain.start(command);
        wait_until(&backup, || {
            chain.has(revision)
                && chain.files("snapshot").len() >= snapshots
                && !chain.files("log").is_empty()
        });
    }
    crash_at_steps("a_crash_while_old_files", async |crash| {
        let target = Target::new(&cluster, crash.disk.data().to_str().unwrap());
        run("cp", &["-rT", &chain.location, &target.location]).unwrap();
        run("sync", &["--file-system", &target.location]).unwrap();
        put(&cluster.nodes[0], "key").await;
        crash.kill_kvctl(&target, "run --retention=1ms", "deleted old files");
        let check = async || {
            assert_continues(&target, &cluster, true).await;
            assert_eq!(target.states(), ["restorable"]);
        };
        crash.check_both(check).await;
    });
}

/// Crashes all members at a step of the first one, whose part of the restore ends when it logs `end`.
async fn crash_restore(crash: &mut Crash, members: usize, end: &str) {
    let cluster = Cluster::new(members);
    let option = copy_golden(&cluster).restore_option();
    let mut cluster =
        cluster.with_options(&["--log-segment-bytes=1MiB", "--disk-reserve-bytes=16MiB", &option]);
    for node in &mut cluster.nodes {
        node.dir = crash.disk.path().join(&node.name);
    }
    cluster.nodes[0].wrap = crash.command_prefix();
    cluster.start_all();
    crash.advance(cluster.nodes[0].process(), end);
    cluster.kill_all();
    cluster.nodes[0].wrap.clear();
    let check = async || {
        if members == 1 && cluster.nodes[0].dir.join("IDENTITY").exists() {
            cluster.nodes[0].extra.pop();
            assert_refused_or_complete(&mut cluster).await;
            cluster.nodes[0].extra.push(option.clone());
        }
        serve(&mut cluster).await;
        for node in &cluster.nodes {
            assert_round(node, 0, ROUNDS).await;
        }
        assert!(put(&cluster.nodes[0], "new").await > revision_after(ROUNDS) + 1000);
        cluster.kill_and_check();
    };
    crash.check_both(check).await;
}

/// Starts the only member. It must end because of an incomplete restore, or have all keys.
async fn assert_refused_or_complete(cluster: &mut Cluster) {
    let node = &mut cluster.nodes[0];
    std::fs::remove_file(&node.log).unwrap();
    node.start();
    let serves = eventually("a refusal or a response", TIMEOUT, || async {
        if log_of(&node.log).contains("is incomplete") {
            return Ok(false);
        }
        node.conn()
            .get("counter")
            .await
            .map(|_| true)
            .map_err(|status| status.to_string())
    });
    if serves.await {
        assert_round(node, 0, ROUNDS).await;
        node.kill();
    } else {
        assert_eq!(node.ends().0, 13);
    }
}

#[test]
#[ignore = "needs root"]
fn a_crash_of_a_restore_never_serves_a_part() {
    crash_at_steps("a_crash_of_a_restore", async |crash| {
        crash_restore(crash, 1, "leader changed").await
    });
}

#[test]
#[ignore = "needs root"]
fn a_crash_of_three_members_does_not_end_their_restore() {
    crash_at_steps("a_crash_of_three_members", async |crash| {
        crash_restore(crash, 3, "sending a snapshot").await
    });
}
