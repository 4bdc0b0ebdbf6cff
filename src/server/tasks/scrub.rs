//! Runs a scrub at each `--scrub-interval`, and on request. See `store/gc/scrub.rs`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use nezha_api::v1::{ScrubRequest, ScrubStatus, StatusRequest};
use nezha_connection::metrics::CLIENT_SENT_BYTES;
use nezha_membership::member_client;
use nezha_raft::{MemberInfo, NodeId, RaftMonitor};
use nezha_store::gc::scrub;
use nezha_store::{LastScrub, ScrubPosition, Store, StoreError};
use nezha_support::panics::Mutex;
use nezha_transport::Dialer;
use tokio::sync::Notify;

/// Interval at which the schedule is compared with the clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a scrub has failed.
const RETRY_DELAY: Duration = Duration::from_secs(3600);
/// A scrub works for at least this long, then sleeps for [`PAUSE_FACTOR`] times as long. It thus uses a
/// twentieth of one core and of the disk's time, and slows down when clients keep them busy. If someone
/// waits for it, it sleeps only after the member has done something for a client.
const WORK_TIME: Duration = Duration::from_millis(1);
const PAUSE_FACTOR: u32 = 19;
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How often to save the position from which a scrub resumes after a restart.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the scrubs of one node, one at a time.
pub struct Scrubber {
    store: Arc<Store>,
    raft: Arc<RaftMonitor>,
    /// Zero: only on request.
    interval: Duration,
    /// Without the durable fields, which the marks have.
    status: Mutex<ScrubStatus>,
    wake: Notify,
}

impl Scrubber {
    /// Creates the scrubber, and starts nothing.
    pub(crate) fn new(store: Arc<Store>, raft: Arc<RaftMonitor>, interval: Duration) -> Self {
        Self {
            store,
            raft,
            interval,
            status: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Requests a scrub that starts after this call, and returns its number.
    pub(crate) fn request(&self) -> u64 {
        let mut status = self.status.lock();
        status.requested = status.ended + u64::from(status.running) + 1;
        self.wake.notify_one();
        status.requested
    }

    /// Returns the progress of the running scrub, and the result of the last one.
    pub(crate) fn status(&self) -> ScrubStatus {
        // In this order: a scrub that has ended has recorded its result.
        let status = self.status.lock().clone();
        let last = self.store.reader().marks().last_scrub();
        ScrubStatus {
            last_finished_ms: last.finished_ms,
            last_corrupt_files: last.corrupt_files,
            ..status
        }
    }

    /// Runs each scrub that is due or requested, until the runtime ends.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let this = self.clone();
            let delay = self.store.executor().spawn_blocking(move || this.run_if_due());
            let _ = tokio::time::timeout(delay.await.unwrap_or(RETRY_DELAY), self.wake.notified()).await;
        }
    }

    /// Returns the delay until the next call. Blocking.
    fn run_if_due(&self) -> Duration {
        let Some(position) = self.start_if_due() else {
            return CHECK_INTERVAL;
        };
        tracing::info!(verified_bytes = position.verified_bytes, "scrub started");
        let store = &self.store;
        let started = Instant::now();
        let interval_start_ms = position.started_ms;
        let (error, delay) = match self.scrub_from(position) {
            Ok(corrupt_files) => {
                let finished_ms = store.executor().clock_ms();
                store.reader().marks().set_last_scrub(LastScrub {
                    interval_start_ms,
                    finished_ms,
                    corrupt_files,
                });
                tracing::info!(
                    corrupt_files,
                    seconds = started.elapsed().as_secs_f64(),
                    "scrub ended"
                );
                (String::new(), CHECK_INTERVAL)
            }
            Err(error) => {
                tracing::error!(%error, "scrub failed");
                (error.to_string(), RETRY_DELAY)
            }
        };
        store.reader().marks().set_scrub_position(None);
        let mut status = self.status.lock();
        status.running = false;
        status.error = error;
        status.ended += 1;
        delay
    }

    /// Marks a scrub as running if one is due, and returns its position. Blocking.
    fn start_if_due(&self) -> Option<ScrubPosition> {
        let store = &self.store;
        let is_scheduled = self.is_scheduled();
        let unfinished = store
            .reader()
            .marks()
            .scrub_position()
            .filter(|_| !self.interval.is_zero());
        let new = ScrubPosition {
            started_ms: store.executor().clock_ms(),
            ..ScrubPosition::default()
        };
        let mut status = self.status.lock();
        // A requested scrub must verify each file after the request: see `VoterScrubs`.
        let position = if status.requested > status.ended {
            new
        } else {
            unfinished.or(is_scheduled.then_some(new))?
        };
        status.running = true;
        status.verified_bytes = position.verified_bytes;
        Some(position)
    }

    /// Runs a scrub with pauses, and saves its position. Blocking.
    fn scrub_from(&self, start: ScrubPosition) -> Result<u64, StoreError> {
        let store = &self.store;
        let number = store.reader().super_version().number();
        let save = |position: &ScrubPosition| {
            let super_version = store.reader().super_version();
            // The position does not apply to the files of a snapshot that was installed since the start.
            if super_version.number() == number {
                super_version.marks().set_scrub_position(Some(position.clone()));
            }
        };
        save(&start);
        let mut resumed = Instant::now();
        let mut saved = Instant::now();
        let activity = || (CLIENT_SENT_BYTES.get(), store.log().durable_seq());
        let mut last_activity = activity();
        scrub(store, &self.raft.identity().peers, start, &mut |position| {
            self.status.lock().verified_bytes = position.verified_bytes;
            if resumed.elapsed() >= WORK_TIME {
                let is_idle = std::mem::replace(&mut last_activity, activity()) == last_activity;
                if !(is_idle && self.is_awaited()) {
                    store
                        .executor()
                        .sleep((resumed.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
                }
                if saved.elapsed() >= SAVE_INTERVAL {
                    save(position);
                    saved = Instant::now();
                }
                resumed = Instant::now();
            }
        })
    }

    /// Whether a requested scrub is running, or has to wait for the one that is.
    fn is_awaited(&self) -> bool {
        let status = self.status.lock();
        status.requested > status.ended
    }

    /// Whether the interval has passed. Starts it in a new store, and after the clock went back. Blocking.
    fn is_scheduled(&self) -> bool {
        let marks = self.store.reader().marks();
        let now_ms = self.store.executor().clock_ms();
        let mut last = marks.last_scrub();
        if !(1..=now_ms).contains(&last.interval_start_ms) {
            last.interval_start_ms = now_ms;
            marks.set_last_scrub(last);
        }
        !self.interval.is_zero() && Duration::from_millis(now_ms - last.interval_start_ms) >= self.interval
    }
}

/// The scrubs that the leader requests before it replaces a corrupt member. No repair can read its data
/// afterwards, which may include the only intact copy of a record.
pub(super) struct VoterScrubs {
    local: Arc<Scrubber>,
    dialer: Dialer,
    /// Number of the requested scrub, by the ids of the corrupt member and of the voter.
    numbers: Mutex<HashMap<(NodeId, NodeId), u64>>,
}

impl VoterScrubs {
    pub(super) fn new(local: Arc<Scrubber>, dialer: Dialer) -> Self {
        let numbers = Mutex::default();
        Self {
            local,
            dialer,
            numbers,
        }
    }

    /// Checks that all `voters` have ended a scrub since the first call for `corrupt`, and starts the missing
    /// ones. The caller must then check their marks.
    pub(super) async fn check(&self, corrupt: NodeId, voters: &[&MemberInfo]) -> Result<(), String> {
        let limit = self.local.raft.timing().outage();
        let checks = voters.iter().map(async |voter| {
            let state = match tokio::time::timeout(limit, self.has_ended(corrupt, voter)).await {
                Ok(Some(true)) => return Ok(()),
                Ok(Some(false)) => "has not completed it yet",
                Ok(None) | Err(_) => "does not respond",
            };
            let name = &voter.node.name;
            Err(format!(
                "a member with data is replaced after a scrub of all other voters, and {name} {state}"
            ))
        });
        join_all(checks).await.into_iter().collect()
    }

    /// Returns `None` if a call fails.
    async fn has_ended(&self, corrupt: NodeId, voter: &MemberInfo) -> Option<bool> {
        let raft = &self.local.raft;
        let mut remote = None;
        let status = if voter.id == raft.identity().node_id {
            self.local.status()
        } else {
            let client = remote.insert(member_client::connect(&self.dialer, raft, voter).await.ok()?);
            client
                .status(StatusRequest::default())
                .await
                .ok()?
                .into_inner()
                .scrub?
        };
        // A voter that has restarted has forgotten the request.
        let number = self.numbers.lock().get(&(corrupt, voter.id)).copied();
        if let Some(number) = number.filter(|number| *number <= status.requested) {
            return Some(status.ended >= number && status.error.is_empty());
        }
        let number = match &mut remote {
            Some(client) => client.scrub(ScrubRequest {}).await.ok()?.into_inner().number,
            None => self.local.request(),
        };
        self.numbers.lock().insert((corrupt, voter.id), number);
        Some(false)
    }
}
