//! The continuous backup of a run, and the check of its restore. The wall clocks of the backup and of the
//! members jump while it runs, and its retention is so short that it deletes files.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nezha_api::v1::ScanRequest;
use nezha_checker::check_restore;
use nezha_checker::history::{History, Outcome, Response, Row};
use nezha_client::{Client, ClientOptions};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rustix::process::Signal;
use serde::Deserialize;

use super::stage::{PhaseResults, finding};
use crate::cluster::command::{run, text};
use crate::cluster::process::Process;
use crate::cluster::wall_clock::WallClock;
use crate::cluster::{IsolatedCluster, Spec, tls};
use crate::workload::client::connection::Connection;
use crate::workload::client::row;

/// Time limit until the backup has the last write, and of the restore.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Retention of the backup, and the part of it that is checked. The upload of a file may take the rest.
const RETENTION: Duration = Duration::from_secs(30);
const CHECKED_RETENTION: Duration = Duration::from_secs(20);
/// Interval at which the clocks jump, and the backup is listed.
const JUMP_INTERVAL: Duration = Duration::from_secs(3);
/// The errors of the clocks, in seconds.
const OFFSETS: [i64; 6] = [0, 0, 0, -30 * 86_400, 30 * 86_400, 3600];

/// Revisions, each with an instant after which it has become restorable.
type Seen = Vec<(Instant, u64)>;

/// A running `kvctl backup run`.
pub struct Backup {
    process: Process,
    kvctl: PathBuf,
    target: PathBuf,
    source: Spec,
    /// The thread of [`jump_clocks`], which ends when the sender is dropped.
    jumping: Option<(mpsc::Sender<()>, JoinHandle<Result<Seen>>)>,
}

/// A row of `kvctl backup list`.
#[derive(Deserialize)]
struct Span {
    state: String,
    from_revision: u64,
    to_revision: u64,
}

impl Span {
    /// Returns `None` if the revisions cannot be restored.
    fn revisions(&self) -> Option<RangeInclusive<u64>> {
        (self.state == "restorable").then_some(self.from_revision..=self.to_revision)
    }
}

impl Backup {
    /// Starts a backup into `target`, with the kvctl in the directory of kvd. It has the network faults of
    /// the clients.
    pub fn start(cluster: &IsolatedCluster, target: &Path, seed: u64) -> Result<Backup> {
        let source = cluster.spec().clone();
        let kvctl = source.kvd.with_file_name("kvctl");
        let log = source.dir.join("backup.log");
        let endpoints = format!("--endpoints={}", cluster.endpoints().join(","));
        // The short interval lets faults interrupt snapshots too.
        let args = [
            &endpoints,
            "backup",
            "run",
            text(target)?,
            "--snapshot-interval=15s",
            &format!("--retention={}s", RETENTION.as_secs()),
        ]
        .map(String::from);
        let clocks = Vec::from_iter((0..=source.nodes).map(|number| WallClock::new(&source.dir, number)));
        let env = [
            tls::kvctl_env(),
            vec![WallClock::library(&source.dir)?, clocks[0].variable()],
        ]
        .concat();
        let process = cluster
            .network()
            .inside(|| Process::start(&kvctl, &args, &env, &log))??;
        let ((sender, stop), listed) = (mpsc::channel(), (kvctl.clone(), target.to_owned()));
        let thread =
            std::thread::spawn(move || jump_clocks(&clocks, seed, &stop, || list(&listed.0, &listed.1)));
        Ok(Backup {
            process,
            kvctl,
            target: target.to_owned(),
            source,
            jumping: Some((sender, thread)),
        })
    }

    /// Stops the backup when it has the last acknowledged put, verifies it, and compares a restore to a
    /// random revision with `history`. Deletes the backup unless the run has a finding.
    pub fn check(mut self, history: &History, seed: u64, results: &mut PhaseResults) -> Result<()> {
        let (sender, thread) = self.jumping.take().context("the backup was already checked")?;
        drop(sender);
        let seen = thread
            .join()
            .ok()
            .context("the thread of the clocks has panicked")??;
        let spans = match self.finish(last_put(history)) {
            Ok(spans) => spans,
            Err(error) => {
                results.findings.push(finding("backup", format!("{error:#}")));
                return Ok(());
            }
        };
        for (since, revision) in seen {
            if since.elapsed() < CHECKED_RETENTION && !spans.iter().any(|span| span.contains(&revision)) {
                let text =
                    format!("revision {revision} is within the retention, but only {spans:?} are left");
                results.findings.push(finding("backup", text));
            }
        }
        let revisions = spans.iter().cloned().flatten();
        let revision = revisions
            .choose(&mut StdRng::seed_from_u64(seed))
            .context("empty backup")?;
        let options = vec![
            format!("--restore-from={}", self.target.display()),
            format!("--restore-revision={revision}"),
        ];
        let spec = Spec {
            nodes: 1,
            dir: self.source.dir.join("restored"),
            options,
            ..self.source
        };
        match start_and_read(&mut IsolatedCluster::new(spec)?) {
            Ok(rows) => {
                let keys = rows.len();
                results.restored = Some(format!("backup: restored {keys} keys at {revision} of {spans:?}"));
                results.findings.extend(check_restore(history, revision, &rows));
            }
            Err(error) => results
                .findings
                .push(finding("restore", format!("revision {revision}: {error:#}"))),
        }
        if results.findings.is_empty() {
            std::fs::remove_dir_all(&self.target).context("cannot delete the backup")?;
        }
        Ok(())
    }

    /// Kills the backup when it has `revision`, and verifies it. Returns the restorable revisions.
    fn finish(&mut self, revision: u64) -> Result<Vec<RangeInclusive<u64>>> {
        let started = Instant::now();
        loop {
            // Otherwise, the kill could leave a new chain without its snapshot.
            self.process.signal(Signal::STOP);
            let spans = list(&self.kvctl, &self.target).unwrap_or_default();
            if spans
                .last()
                .and_then(Span::revisions)
                .is_some_and(|last| *last.end() >= revision)
            {
                self.process.kill()?;
                kvctl(&self.kvctl, "verify", &self.target)?;
                return Ok(spans.iter().filter_map(Span::revisions).collect());
            }
            self.process.signal(Signal::CONT);
            anyhow::ensure!(
                self.process.exited()?.is_none() && started.elapsed() < TIMEOUT,
                "the backup does not reach revision {revision}; end of its log:\n{}",
                self.process.log_tail(20)
            );
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

fn list(program: &Path, target: &Path) -> Result<Vec<Span>> {
    Ok(serde_json::from_str(&kvctl(program, "list", target)?)?)
}

fn kvctl(program: &Path, command: &str, target: &Path) -> Result<String> {
    run(text(program)?, &["backup", command, text(target)?, "-w", "json"])
}

/// Sets random clocks until `stop` is closed, and then corrects them. Returns the revisions at which the
/// backup has ended in the meantime.
fn jump_clocks(
    clocks: &[WallClock],
    seed: u64,
    stop: &mpsc::Receiver<()>,
    list: impl Fn() -> Result<Vec<Span>>,
) -> Result<Seen> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut seen = Seen::new();
    let mut listed_at = Instant::now();
    while stop.recv_timeout(JUMP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let started = Instant::now();
        if let Ok(spans) = list() {
            let newest = spans
                .iter()
                .rev()
                .find_map(Span::revisions)
                .map(|span| *span.end());
            if newest > seen.last().map(|last| last.1) {
                seen.extend(newest.map(|revision| (listed_at, revision)));
            }
            listed_at = started;
        }
        let offset = *OFFSETS.choose(&mut rng).unwrap_or(&0);
        let count = (1..=clocks.len()).choose(&mut rng).unwrap_or(1);
        clocks
            .sample(&mut rng, count)
            .try_for_each(|clock| clock.set_offset(offset))?;
    }
    clocks.iter().try_for_each(|clock| clock.set_offset(0))?;
    Ok(seen)
}

/// Returns the revision of the last acknowledged put.
fn last_put(history: &History) -> u64 {
    let revisions = history
        .operations
        .iter()
        .filter_map(|operation| match operation.outcome {
            Outcome::Ok {
                response: Response::Written { revision },
            } => revision,
            _ => None,
        });
    revisions.max().unwrap_or(0)
}

/// Starts a cluster, and returns the keys that it had at its start.
fn start_and_read(cluster: &mut IsolatedCluster) -> Result<Vec<Row>> {
    cluster.start_all()?;
    cluster.wait_serving(TIMEOUT)?;
    let endpoints = cluster.endpoints();
    cluster.network().inside(|| {
        super::load::runtime()?.block_on(async {
            let connection = Connection::pinned(&endpoints[0], TIMEOUT, &tls::dialer())?;
            // Leases may have expired since the start. The restore has compacted all older revisions.
            let options = ClientOptions {
                dialer: tls::dialer(),
                timeout: TIMEOUT,
                ..ClientOptions::default()
            };
            let (_, status) = Client::connect(&endpoints, options)?
                .gc_status(&endpoints[0])
                .await?;
            let revision = status
                .history
                .context("the status has no history")?
                .oldest_revision;
            let request = ScanRequest {
                revision,
                ..ScanRequest::default()
            };
            let scanned = connection.scan(request, Duration::ZERO).await;
            let scanned = scanned.map_err(|failed| anyhow::anyhow!("scan failed: {}", failed.why))?;
            Ok(scanned.rows.iter().map(row).collect())
        })
    })?
}
