//! Backups and restores. This file has the helpers that the tests share.

pub(crate) mod bad_files;
mod continuous;
mod crash_steps;
mod golden;
pub(crate) mod restore;
mod s3;
mod slow_bucket;
mod stalled;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::programs::{kvd, program};
use nezha_jepsen::cluster::{Cluster, Node, retry, tls};
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::load::assert_same_on_every_node;
use crate::harness::random;

/// Time limit of each wait. Only matters for a failing test.
const TIMEOUT: Duration = Duration::from_secs(180);

// Exit codes of kvd and kvctl.
const USAGE: i32 = 2;
const VERIFY_FAILED: i32 = 8;
const DATA_REFUSED: i32 = 12;

/// Blocks until `is_reached`. Panics with the log of `process` after [`TIMEOUT`].
#[track_caller]
fn wait_until(process: &Process, mut is_reached: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_reached() {
        assert!(started.elapsed() < TIMEOUT, "timeout:\n{}", process.log_tail(30));
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[track_caller]
fn wait_output(process: &Process, text: &str) {
    wait_until(process, || process.log().contains(text));
}

/// Waits for the exit, asserts its code, and returns the output.
#[track_caller]
fn finish(mut process: Process, expected: i32) -> String {
    assert_eq!(process.exit_code(TIMEOUT).unwrap(), expected, "{}", process.log());
    process.log()
}

#[track_caller]
fn terminate(process: Process) -> String {
    process.signal(Signal::TERM);
    finish(process, 0)
}

/// Writes a key, and returns its revision.
async fn put(node: &Node, key: &str) -> u64 {
    let conn = node.conn();
    retry("a put", || conn.put(key, key.to_owned()))
        .await
        .mod_revision
}

/// Writes the keys of each of the `blocks`: 1 MiB that cannot be compressed.
async fn put_blocks(node: &Node, blocks: impl IntoIterator<Item = u64>) {
    let conn = node.conn();
    for block in blocks {
        let keys = (0..8).map(|number| format!("block/{block:03}/{number}"));
        let puts =
            keys.map(|key| conn.put_surely(key.clone(), random::value_of(0, key.as_bytes(), 128 << 10)));
        futures::future::join_all(puts).await;
    }
}

/// Returns all files and folders below `folder`, sorted.
fn paths_below(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries
        .flat_map(|entry| [vec![entry.path()], paths_below(&entry.path())].concat())
        .collect();
    paths.sort();
    paths
}

/// The location of a backup, and the commands that use it.
#[derive(Clone)]
struct Target {
    location: String,
    /// Folder for the output of commands.
    scratch: PathBuf,
    /// The command line of kvctl before `backup`.
    kvctl: Vec<String>,
    env: Vec<(String, String)>,
}

impl Target {
    /// Creates a target at `path` in the directory of `cluster`. kvctl knows only the first member.
    fn new(cluster: &Cluster, path: &str) -> Target {
        Target {
            location: cluster.root().join(path).display().to_string(),
            scratch: cluster.root().to_owned(),
            kvctl: vec![
                program("kvctl").display().to_string(),
                format!("--endpoints={}", cluster.nodes[0].client),
            ],
            env: tls::kvctl_env(),
        }
    }

    fn spawn(&self, line: &[&str]) -> Process {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let log = self
            .scratch
            .join(format!("{}.out", STARTED.fetch_add(1, Ordering::Relaxed)));
        let args: Vec<_> = line[1..].iter().map(ToString::to_string).collect();
        Process::start(Path::new(line[0]), &args, &self.env, &log).unwrap()
    }

    /// Starts a command of `kvctl backup`, given with its options.
    fn start(&self, command: &str) -> Process {
        let words = self.kvctl.iter().map(String::as_str).chain(["backup"]);
        self.spawn(&Vec::from_iter(
            words.chain(command.split(' ')).chain([&*self.location]),
        ))
    }

    #[track_caller]
    fn run(&self, command: &str, expected: i32) -> String {
        finish(self.start(command), expected)
    }

    /// Runs `kvd check-backup`.
    #[track_caller]
    fn check(&self, expected: i32) -> String {
        let kvd = kvd();
        let scratch = self.scratch.to_str().unwrap();
        finish(
            self.spawn(&[
                kvd.to_str().unwrap(),
                "check-backup",
                &self.location,
                "--temp-dir",
                scratch,
            ]),
            expected,
        )
    }

    /// Returns the rows of `kvctl backup list`; none if it fails.
    fn list(&self) -> Vec<Value> {
        let mut process = self.start("list -w json");
        process.wait(TIMEOUT).unwrap();
        serde_json::from_str(&process.log()).unwrap_or_default()
    }

    fn states(&self) -> Vec<Value> {
        self.list().iter().map(|row| row["state"].clone()).collect()
    }

    fn has(&self, revision: u64) -> bool {
        self.list()
            .last()
            .is_some_and(|row| row["state"] == "restorable" && row["to_revision"].as_u64() >= Some(revision))
    }

    /// Waits until `backup` has made `revision` restorable.
    #[track_caller]
    fn wait_revision(&self, backup: &Process, revision: u64) {
        wait_until(backup, || self.has(revision));
    }

    /// Returns the complete files whose names start with `kind`, oldest first.
    fn files(&self, kind: &str) -> Vec<PathBuf> {
        let mut files = paths_below(Path::new(&self.location));
        files.retain(|file| {
            let name = file.file_name().unwrap().to_str().unwrap();
            name.starts_with(kind) && name.ends_with(".nzb")
        });
        files
    }

    fn restore_option(&self) -> String {
        format!("--restore-from={}", self.location)
    }

    /// Creates a cluster that restores this backup, without starting it.
    fn cluster(&self, members: usize, options: &[&str]) -> Cluster {
        let mut cluster = Cluster::new(members)
            .with_options(&[&self.restore_option()])
            .with_options(options);
        for node in &mut cluster.nodes {
            node.env = self.env.clone();
        }
        cluster
    }

    async fn restore(&self, members: usize, options: &[&str]) -> Cluster {
        let mut cluster = self.cluster(members, options);
        serve(&mut cluster).await;
        cluster
    }

    /// Asserts that a restore ends with the exit code `expected`. Returns the log.
    #[track_caller]
    fn refused_restore(&self, options: &[&str], expected: i32) -> String {
        let mut cluster = self.cluster(1, options);
        cluster.start_all();
        let (code, log) = cluster.nodes[0].ends();
        assert_eq!(code, expected, "{log}");
        log
    }

    /// Asserts that both checks pass, and that a restore has the keys of the idle `cluster`.
    async fn assert_restores(&self, cluster: &Cluster) {
        self.run("verify", 0);
        self.check(0);
        let restored = assert_same_on_every_node(&self.restore(1, &[]).await).await;
        assert!(
            restored == assert_same_on_every_node(cluster).await,
            "the restored keys differ"
        );
    }
}

async fn serve(cluster: &mut Cluster) {
    cluster.start_all();
    cluster.wait_serving().await;
}
