//! A client of the workloads: sends, classifies and records each operation.

pub mod classify;
pub mod connection;
pub(crate) mod recorder;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nezha_api::v1::{KeyMetadata, ScanRequest};
use nezha_checker::history::{Call, Expected, Found, Outcome, Response, Row, Stamp};
use nezha_client::Condition;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::{Recorder, value};
use connection::{Connection, Failed, WriteResponse};

/// Longest pause after a failed operation, so that an outage does not fill the history with errors.
const REFUSED_PAUSE_MAX: Duration = Duration::from_millis(120);

/// Pause between two messages of a slow scan.
const SLOW_PAUSE: Duration = Duration::from_millis(100);

/// Average number of operations before a roaming client changes its member.
const ROAM_ONCE_IN: u32 = 50;

/// A client that runs one operation at a time and records each.
pub struct Client {
    /// Random generator, seeded by the run.
    pub rng: StdRng,
    recorder: Arc<Recorder>,
    connection: Connection,
    /// Connections between which the client changes; empty if it keeps its own.
    roaming: Vec<Connection>,
    /// Name of the member to which the client is pinned; empty if none.
    endpoint: String,
    process: u64,
    /// Prefix of value names, unique in the run.
    label: String,
    values: u64,
    pace: Pace,
    stop: Arc<AtomicBool>,
    collect: Collector,
}

/// Starts gc on members, for workloads that need gc in the background.
#[derive(Clone)]
pub struct Collector {
    /// Sends the requests for gc. The history does not record them.
    pub client: nezha_client::Client,
    /// Client addresses of all members.
    pub endpoints: Arc<Vec<String>>,
}

/// Spreads the operations of a client evenly over time.
#[derive(Debug)]
struct Pace {
    interval: Duration,
    next: Instant,
}

/// Parts of a client.
pub struct Parts {
    /// Records the operations.
    pub recorder: Arc<Recorder>,
    /// Connection to the cluster.
    pub connection: Connection,
    /// Name of the member to which the client is pinned; empty if none.
    pub endpoint: String,
    /// Random generator of this client.
    pub rng: StdRng,
    /// Label of the client, unique in the run.
    pub label: String,
    /// Mean time between two operations.
    pub interval: Duration,
    /// Stops the client.
    pub stop: Arc<AtomicBool>,
    /// Starts gc for workloads that need it.
    pub collect: Collector,
}

impl Client {
    /// Creates a client.
    pub fn new(parts: Parts) -> Client {
        let process = parts.recorder.new_process();
        Client {
            rng: parts.rng,
            recorder: parts.recorder,
            connection: parts.connection,
            roaming: Vec::new(),
            endpoint: parts.endpoint,
            process,
            label: parts.label,
            values: 0,
            pace: Pace {
                interval: parts.interval,
                next: Instant::now(),
            },
            stop: parts.stop,
            collect: parts.collect,
        }
    }

    /// Makes the client change between these connections: after each failure, and at random.
    pub fn roam(&mut self, connections: Vec<Connection>) {
        self.endpoint.clear();
        self.connection = connections[self.rng.random_range(0..connections.len())].clone();
        self.roaming = connections;
    }

    /// Waits until the next operation is due. Returns false if the client must stop.
    pub async fn turn(&mut self) -> bool {
        let interval = self.pace.interval.mul_f64(self.rng.random_range(0.5..1.5));
        // A slow response is not followed by a burst of operations.
        self.pace.next = (self.pace.next + interval).max(Instant::now());
        let next = self.pace.next;
        while !self.stop.load(Ordering::Relaxed) {
            let left = next.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            tokio::time::sleep(left.min(Duration::from_millis(100))).await;
        }
        false
    }

    /// Returns true with probability 1/`n`.
    pub fn once_in(&mut self, n: u32) -> bool {
        self.rng.random_range(0..n) == 0
    }

    /// Creates the name of a new value of at least `len` bytes.
    pub fn new_value(&mut self, len: usize) -> String {
        self.values += 1;
        value::name(&format!("{}.{}", self.label, self.values), len)
    }

    /// Creates a unique number for a new key.
    pub fn new_number(&mut self) -> String {
        self.values += 1;
        format!("{}.{:06}", self.label, self.values)
    }

    /// Reads a key.
    pub async fn read(&mut self, key: &str) -> Outcome {
        let call = Call::Read { key: key.to_owned() };
        let running = self.recorder.begin(self.process, &self.endpoint, call);
        let outcome = match self.connection.get(key).await {
            Ok((header, found)) => Outcome::Ok {
                response: Response::Read {
                    found: found.map(|(bytes, metadata)| Found {
                        value: value::identify(&bytes),
                        stamp: Some(stamp(&metadata)),
                    }),
                    at: Some(header.revision),
                },
            },
            Err(failed) => classify::read(failed.why),
        };
        self.done(running, outcome).await
    }

    /// Writes a key unconditionally.
    pub async fn write(&mut self, key: &str, value: String) -> Outcome {
        let bytes = value::bytes(&value);
        let call = Call::Write {
            key: key.to_owned(),
            value,
        };
        let running = self.recorder.begin(self.process, &self.endpoint, call);
        let response = self.connection.put(key, bytes, Condition::None, 0).await;
        let outcome = outcome_of(response, |written| Response::Written {
            revision: Some(written.header.revision),
        });
        self.done(running, outcome).await
    }

    /// Writes a key if its `mod_revision` is `revision`; 0 means that it does not exist.
    pub async fn cas(&mut self, key: &str, revision: u64, value: String) -> Outcome {
        let (expected, condition) = expected(revision);
        let bytes = value::bytes(&value);
        let call = Call::Cas {
            key: key.to_owned(),
            expected,
            value,
        };
        let running = self.recorder.begin(self.process, &self.endpoint, call);
        let response = self.connection.put(key, bytes, condition, 0).await;
        let outcome = outcome_of(response, |written| Response::Written {
            revision: Some(written.header.revision),
        });
        self.done(running, outcome).await
    }

    /// Deletes a key; with a revision, only if its `mod_revision` is equal.
    pub async fn delete(&mut self, key: &str, revision: Option<u64>) -> Outcome {
        let (expected, condition) = match revision.filter(|revision| *revision > 0) {
            None => (None, Condition::None),
            Some(revision) => {
                let (expected, condition) = expected(revision);
                (Some(expected), condition)
            }
        };
        let call = Call::Delete {
            key: key.to_owned(),
            expected,
        };
        let running = self.recorder.begin(self.process, &self.endpoint, call);
        let response = self.connection.delete(key, condition).await;
        let outcome = outcome_of(response, |written| Response::Deleted {
            existed: written.existed,
            revision: Some(written.header.revision),
        });
        self.done(running, outcome).await
    }

    /// Scans `[start, end)`; a limit of 0 means no limit.
    pub async fn scan(&mut self, start: &str, end: &str, reverse: bool, limit: u64) -> Outcome {
        self.scan_with_pauses(start, end, reverse, limit, Duration::ZERO)
            .await
    }

    /// Scans `[start, end)` with pauses between the messages.
    pub async fn scan_slowly(&mut self, start: &str, end: &str, reverse: bool) -> Outcome {
        self.scan_with_pauses(start, end, reverse, 0, SLOW_PAUSE).await
    }

    async fn scan_with_pauses(
        &mut self,
        start: &str,
        end: &str,
        reverse: bool,
        limit: u64,
        pause: Duration,
    ) -> Outcome {
        let call = Call::Scan {
            start: start.to_owned(),
            end: end.to_owned(),
            reverse,
            limit,
        };
        let running = self.recorder.begin(self.process, &self.endpoint, call);
        let request = ScanRequest {
            start: start.to_owned().into(),
            end: end.to_owned().into(),
            reverse,
            limit_rows: limit,
            ..ScanRequest::default()
        };
        let outcome = match self.connection.scan(request, pause).await {
            Ok(scanned) => Outcome::Ok {
                response: Response::Rows {
                    rows: scanned.rows.iter().map(row).collect(),
                    at: Some(scanned.revision),
                    more: scanned.more,
                },
            },
            Err(failed) => classify::read(failed.why),
        };
        self.done(running, outcome).await
    }

    /// Runs and records an operation of another kind.
    pub async fn record<F>(&mut self, call: Call, send: impl FnOnce(Connection) -> F) -> Outcome
    where
        F: Future<Output = Result<Response, Failed>>,
    {
        let mutates = call.mutates();
        let running = self.recorder.begin(self.process, &self.endpoint, call);
        let outcome = match send(self.connection.clone()).await {
            Ok(response) => Outcome::Ok { response },
            Err(failed) if mutates => classify::write(failed.proof, failed.why),
            Err(failed) => classify::read(failed.why),
        };
        self.done(running, outcome).await
    }

    /// Whether a read shows that no key in `[start, end)` exists. Not recorded.
    pub async fn is_empty(&self, start: &str, end: &str) -> bool {
        let request = ScanRequest {
            start: start.to_owned().into(),
            end: end.to_owned().into(),
            limit_rows: 1,
            ..ScanRequest::default()
        };
        let scanned = self.connection.scan(request, Duration::ZERO).await;
        scanned.is_ok_and(|scanned| scanned.rows.is_empty())
    }

    /// Starts gc on a random member and ignores errors.
    pub async fn collect(&mut self) {
        let Collector { client, endpoints } = &self.collect;
        let endpoint = &endpoints[self.rng.random_range(0..endpoints.len())];
        // The member may be down or unreachable.
        let _ = client.gc_run(endpoint).await;
    }

    async fn done(&mut self, running: recorder::RunningOperation, outcome: Outcome) -> Outcome {
        self.recorder.end(running, outcome.clone());
        if matches!(outcome, Outcome::Unknown { .. }) {
            self.process = self.recorder.new_process();
        }
        let has_failed = !matches!(outcome, Outcome::Ok { .. });
        if !self.roaming.is_empty() && (has_failed || self.once_in(ROAM_ONCE_IN)) {
            self.connection = self.roaming[self.rng.random_range(0..self.roaming.len())].clone();
        }
        if has_failed {
            let pause = REFUSED_PAUSE_MAX.mul_f64(self.rng.random_range(0.2..1.0));
            tokio::time::sleep(pause).await;
        }
        outcome
    }
}

/// Outcome of a write, from its response.
fn outcome_of(
    response: Result<WriteResponse, Failed>,
    succeeded: impl FnOnce(&WriteResponse) -> Response,
) -> Outcome {
    match response {
        Ok(written) if written.succeeded => Outcome::Ok {
            response: succeeded(&written),
        },
        Ok(written) => Outcome::Ok {
            response: Response::Refused {
                current: Some(written.current),
                revision: Some(written.header.revision),
            },
        },
        Err(failed) => classify::write(failed.proof, failed.why),
    }
}

fn expected(revision: u64) -> (Expected, Condition) {
    match revision {
        0 => (Expected::Absent, Condition::Absent),
        revision => (Expected::Revision(revision), Condition::ModRevision(revision)),
    }
}

fn stamp(metadata: &KeyMetadata) -> Stamp {
    Stamp {
        created: metadata.create_revision,
        revision: metadata.mod_revision,
        version: metadata.version,
    }
}

/// Converts a row of a scan to its form in a history.
pub(crate) fn row(row: &nezha_api::v1::Row) -> Row {
    Row {
        key: String::from_utf8_lossy(&row.key).into_owned(),
        value: value::identify(&row.value),
        stamp: row.metadata.as_ref().map(stamp),
    }
}

/// `mod_revision` of a key after a read; 0 if the key does not exist, `None` if the read failed.
pub fn revision_read(outcome: &Outcome) -> Option<u64> {
    match outcome {
        Outcome::Ok {
            response: Response::Read { found, .. },
        } => {
            let stamp = found.as_ref().and_then(|found| found.stamp);
            Some(stamp.map_or(0, |stamp| stamp.revision))
        }
        _ => None,
    }
}

/// `mod_revision` of a key after an operation, if the response contains it.
pub fn revision_after(outcome: &Outcome) -> Option<u64> {
    match outcome {
        Outcome::Ok { response } => match response {
            Response::Written { revision } => *revision,
            Response::Refused { current, .. } => *current,
            Response::Deleted { .. } => Some(0),
            Response::Read { .. } => revision_read(outcome),
            Response::Rows { .. } | Response::Txn { .. } | Response::Lease { .. } => None,
        },
        _ => None,
    }
}
