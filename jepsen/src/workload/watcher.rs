//! A client that watches the keys of the workloads, with one random watch after the other, and records all
//! updates.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::Reason;
use nezha_api::etcd::event::EventType;
use nezha_api::etcd::watch_create_request::FilterType;
use nezha_api::etcd::{self, WatchCreateRequest};
use nezha_api::v1::ScanRequest;
use nezha_checker::history::{Canceled, Event, Filter, Update, Watch};
use nezha_client::ClientError;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::client::connection::{Connection, ScanResponse};
use super::{Recorder, key_range, txn};

/// Pause between the read of a revision and the watch, in milliseconds: long enough for some writes.
const START_PAUSE_MS: Range<u64> = 50..400;
/// Duration of one round of reading, in milliseconds.
const READ_MS: Range<u64> = 300..2_500;
/// Pause of a slow reader between two rounds, in milliseconds: the longer ones fill the HTTP/2 window of 2
/// MiB.
const SLOW_PAUSE_MS: Range<u64> = 500..8_000;
/// Interval at which a watcher checks for the end of the run, and may request progress.
const TICK: Duration = Duration::from_millis(50);
/// Largest distance of a start revision in the past, and in the future.
const PAST_REVISIONS: u64 = 500;
const FUTURE_REVISIONS: u64 = 50;
/// Number of keys from which the watch of a single key chooses.
const LISTED_KEYS: u64 = 8;
/// Time limit until a watch has reached the last revision, after all faults were repaired.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// A client that runs one watch at a time.
pub struct Watcher {
    /// Random generator, seeded by the run.
    pub rng: StdRng,
    /// Records the watches.
    pub recorder: Arc<Recorder>,
    /// Client that resumes a watch on any member.
    pub cluster: nezha_client::Client,
    /// Name of each member, and a client that resumes a watch only there.
    pub members: Vec<(String, nezha_client::Client)>,
    /// Names of the workloads.
    pub workloads: Vec<&'static str>,
    /// Whether each watch covers all keys, and lasts until the run ends or the server cancels it.
    pub is_permanent: bool,
    /// Becomes true at the end of the run, when all faults are repaired.
    pub stop: watch::Receiver<bool>,
}

/// A watch of the client, and its record.
struct RunningWatch {
    watch: nezha_client::Watch,
    record: Watch,
}

impl Watcher {
    /// Runs watches until the end of the run.
    ///
    /// Errors: a description of the last watch, if it has not reached the last revision.
    pub async fn run(mut self) -> Result<(), String> {
        let mut caught_up = Ok(());
        while !self.is_stopped() {
            let mut running = self.start().await;
            self.follow(&mut running).await;
            // The member of a pinned watch may have left the cluster.
            if self.is_stopped() && running.record.endpoint.is_empty() {
                caught_up = self.catch_up(&mut running).await;
            }
            self.recorder.watch(running.record);
        }
        caught_up
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    fn draw(&mut self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(millis))
    }

    /// Waits for a random time, or until the end of the run.
    async fn pause(&mut self, millis: Range<u64>) {
        let pause = self.draw(millis);
        let _ = timeout(pause, self.stop.wait_for(|stop| *stop)).await;
    }

    /// Reads the current revision, and the first keys of `[start, end)`. Not recorded.
    async fn list(&self, start: &str, end: &str) -> Option<ScanResponse> {
        let request = ScanRequest {
            start: start.to_owned().into(),
            end: end.to_owned().into(),
            limit_rows: LISTED_KEYS,
            keys_only: true,
            ..ScanRequest::default()
        };
        let connection = Connection::Client(self.cluster.clone());
        connection.scan(request, Duration::ZERO).await.ok()
    }

    /// Draws the keys, the start revision, the options and the member of a watch.
    async fn start(&mut self) -> RunningWatch {
        let mut record = Watch {
            prev_kv: self.rng.random(),
            ..Watch::default()
        };
        let is_narrow = !self.is_permanent && self.rng.random_ratio(3, 4);
        if let Some(workload) = self.workloads.choose(&mut self.rng).filter(|_| is_narrow) {
            (record.start, record.end) = key_range(workload);
        }
        if let Some(listed) = self.list(&record.start, &record.end).await {
            record.start_revision = match self.rng.random_range(0..8) {
                0..2 => 0,
                2..5 => listed.revision + 1,
                5..7 => self
                    .rng
                    .random_range(listed.revision.saturating_sub(PAST_REVISIONS)..=listed.revision),
                _ => listed.revision + self.rng.random_range(1..=FUTURE_REVISIONS),
            };
            let is_single = is_narrow && self.rng.random_ratio(1, 4);
            if let Some(row) = listed.rows.choose(&mut self.rng).filter(|_| is_single) {
                record.start = String::from_utf8_lossy(&row.key).into_owned();
                record.end = format!("{}\0", record.start);
            }
        }
        self.pause(START_PAUSE_MS).await;
        let mut client = &self.cluster;
        if !self.is_permanent {
            record.filter = match self.rng.random_range(0..8) {
                0 => Some(Filter::NoPut),
                1 => Some(Filter::NoDelete),
                _ => None,
            };
            if self.rng.random() {
                let (name, member) = &self.members[self.rng.random_range(0..self.members.len())];
                record.endpoint = name.clone();
                client = member;
            }
        }
        record.invoked = self.recorder.now();
        RunningWatch {
            watch: client.watch(request(&record)),
            record,
        }
    }

    /// Reads a watch for some rounds, with long pauses before some of them.
    async fn follow(&mut self, running: &mut RunningWatch) {
        loop {
            let requests_progress = self.rng.random_ratio(1, 3);
            let until = Instant::now() + self.draw(READ_MS);
            while Instant::now() < until {
                if self.is_stopped() || running.record.canceled.is_some() {
                    return;
                }
                running.read(&self.recorder, requests_progress).await;
            }
            match self.rng.random_range(0..6) {
                0..3 if !self.is_permanent => return,
                3 => self.pause(SLOW_PAUSE_MS).await,
                _ => {}
            }
        }
    }

    /// Reads a watch up to the current revision. Without this, a watch that has stopped sending events would
    /// pass.
    async fn catch_up(&mut self, running: &mut RunningWatch) -> Result<(), String> {
        // The final reads report a cluster that cannot be read.
        let last = self.list("", "").await.map_or(0, |listed| listed.revision);
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        while running.reached() < last && running.record.canceled.is_none() {
            if Instant::now() > until {
                return Err(format!(
                    "{}: still at revision {} of {last}, {CATCH_UP_TIMEOUT:?} after the clients have stopped",
                    running.record,
                    running.reached()
                ));
            }
            running.read(&self.recorder, true).await;
        }
        Ok(())
    }
}

impl RunningWatch {
    /// Revision up to which the watch needs no more events.
    fn reached(&self) -> u64 {
        let last = self.record.updates.last();
        last.map_or(self.record.start_revision.saturating_sub(1), |update| {
            update.revision
        })
    }

    /// Records the updates of one [`TICK`].
    async fn read(&mut self, recorder: &Recorder, requests_progress: bool) {
        if requests_progress {
            self.watch.request_progress();
        }
        let until = Instant::now() + TICK;
        while self.record.canceled.is_none() && Instant::now() < until {
            let Ok(next) = timeout_at(until, self.watch.next()).await else {
                return;
            };
            match next {
                Ok(update) => self.record.updates.push(Update {
                    received: recorder.now(),
                    revision: update.revision,
                    events: update.events.iter().map(event).collect(),
                }),
                Err(ClientError::Unavailable { .. }) => sleep(TICK).await,
                Err(error) if error.reason() == Some(Reason::RevisionCompacted) => {
                    self.record.canceled = Some(Canceled::Compacted);
                }
                Err(error) => self.record.canceled = Some(Canceled::Failed(error.to_string())),
            }
        }
    }
}

fn request(watch: &Watch) -> WatchCreateRequest {
    // In etcd's ranges, a zero byte is the first key, and as an end it means no limit.
    let bound = |key: &str| Bytes::from(if key.is_empty() { "\0" } else { key }.to_owned());
    let is_single = watch.end.strip_suffix('\0') == Some(&watch.start);
    let filter = watch.filter.map(|filter| match filter {
        Filter::NoPut => FilterType::Noput.into(),
        Filter::NoDelete => FilterType::Nodelete.into(),
    });
    WatchCreateRequest {
        key: bound(&watch.start),
        range_end: if is_single {
            Bytes::new()
        } else {
            bound(&watch.end)
        },
        start_revision: watch.start_revision.cast_signed(),
        prev_kv: watch.prev_kv,
        filters: Vec::from_iter(filter),
        ..WatchCreateRequest::default()
    }
}

fn event(event: &etcd::Event) -> Event {
    let pair = event.kv.clone().unwrap_or_default();
    Event {
        key: String::from_utf8_lossy(&pair.key).into_owned(),
        revision: pair.mod_revision.cast_unsigned(),
        put: (event.r#type() == EventType::Put).then(|| txn::pair(&pair)),
        previous: event.prev_kv.as_ref().map(txn::pair),
    }
}
