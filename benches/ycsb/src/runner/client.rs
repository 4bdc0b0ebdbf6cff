//! One benchmark client. It starts operations when they are due, verifies what it reads, and records the
//! results.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use nezha_api::transfer_time;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use crate::{
    driver::Driver,
    errors::{OpError, error_of_run},
    report::measurements::{Recorder, Return, Section, StartTime},
    runner::arrivals::Arrivals,
    runner::settings::{Interval, Phase},
    values::mix,
    workload::Workload,
    workload::generators::{KeyChooser, Operation},
    workload::inserts::Inserts,
    workload::record::Records,
    workload::scan_check::{LoadedKeys, check_rows},
};

/// Backoff after a failure, in milliseconds. It is much shorter than an election, so that recovery shows up
/// promptly, but long enough not to flood a member that refuses requests.
const PAUSE_MS: std::ops::RangeInclusive<u64> = 2..=8;

/// State of a run that all clients share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) phase: Phase,
    pub(crate) seed: u64,
    pub(crate) workload: Workload,
    pub(crate) records: Records,
    pub(crate) inserts: Inserts,
    /// For scans: the keys that must be among their rows.
    pub(crate) loaded: Option<LoadedKeys>,
    pub(crate) interval: Interval,
    pub(crate) op_timeout: Duration,
}

/// State of the warm-up, or of the measurement, that all clients share.
#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) recorder: Arc<Recorder>,
    arrivals: Arrivals,
    begun: AtomicU64,
    /// Operations to begin; 0 once the stage was stopped.
    operations: AtomicU64,
    end: Option<Instant>,
    /// Why the stage was stopped before its end.
    stopped: Mutex<Option<anyhow::Error>>,
}

impl Stage {
    /// A stage of at most `operations` operations (above 0), none of which begins after `end`.
    pub(crate) fn new(
        recorder: Arc<Recorder>,
        arrivals: Arrivals,
        operations: Option<u64>,
        end: Option<Instant>,
    ) -> Stage {
        Stage {
            recorder,
            arrivals,
            begun: AtomicU64::new(0),
            operations: AtomicU64::new(operations.unwrap_or(u64::MAX)),
            end,
            stopped: Mutex::new(None),
        }
    }

    /// Waits until an operation is due; `None` when the stage is over.
    async fn next(&self) -> Option<StartTime> {
        let number = self.begun.fetch_add(1, Ordering::Relaxed);
        if number >= self.operations.load(Ordering::Relaxed) {
            return None;
        }
        let start = match (&self.arrivals, self.end) {
            (Arrivals::OpenLoop(_), Some(end)) => tokio::time::timeout_at(end.into(), self.arrivals.next())
                .await
                .ok()
                .flatten(),
            _ => self.arrivals.next().await,
        };
        // Operations that are due but not begun at the end are not measured.
        start.filter(|start| self.end.is_none_or(|end| start.actual < end))
    }

    /// Lets no further operation begin.
    fn stop(&self, why: anyhow::Error) {
        let mut stopped = self.stopped.lock();
        stopped.get_or_insert(why);
        self.arrivals.close();
        self.operations.store(0, Ordering::Relaxed);
    }

    /// Whether its time is over, or it was stopped.
    fn is_over(&self) -> bool {
        self.operations.load(Ordering::Relaxed) == 0 || self.end.is_some_and(|end| Instant::now() >= end)
    }

    /// Why the stage was stopped, once.
    pub(crate) fn take_error(&self) -> Option<anyhow::Error> {
        self.stopped.lock().take()
    }
}

/// A request to the store.
#[derive(Debug)]
enum Request {
    Get { number: u64, key: Bytes },
    Put { key: Bytes, value: Bytes },
    Scan { number: u64, limit: u64 },
}

impl Request {
    /// The most records that it transfers.
    fn records(&self) -> u64 {
        match self {
            Request::Get { .. } | Request::Put { .. } => 1,
            Request::Scan { limit, .. } => *limit,
        }
    }

    fn timed_out(&self, timeout: Duration) -> OpError {
        OpError {
            kind: "timeout".to_owned(),
            unknown: matches!(self, Request::Put { .. }),
            message: format!("no response within {timeout:?} (--op-timeout)"),
        }
    }
}

/// Why a request failed.
#[derive(Debug)]
struct RequestError {
    code: Return,
    /// Whether the store returned data that was never written.
    wrong: bool,
    cause: OpError,
}

impl From<OpError> for RequestError {
    fn from(cause: OpError) -> RequestError {
        RequestError {
            code: Return::Error,
            wrong: false,
            cause,
        }
    }
}

impl RequestError {
    /// The failure for a read that returned the wrong data.
    fn wrong(code: Return, message: String) -> RequestError {
        RequestError {
            code,
            wrong: true,
            cause: read_error("wrong read", message),
        }
    }
}

fn read_error(kind: &str, message: String) -> OpError {
    OpError {
        kind: kind.to_owned(),
        unknown: false,
        message,
    }
}

/// One client, with its driver.
pub(crate) struct Client<D> {
    number: usize,
    driver: D,
    shared: Arc<Shared>,
    chooser: KeyChooser,
    random: Xoshiro256PlusPlus,
    /// Writes so far.
    writes: u64,
    /// Bytes moved since they were last recorded.
    bytes_put: u64,
    bytes_read: u64,
}

impl<D: Driver> Client<D> {
    /// Client `number`. Its choices follow from this number and the seed of the run.
    pub(crate) fn new(number: usize, driver: D, shared: Arc<Shared>, chooser: KeyChooser) -> Client<D> {
        // Without `mix`, runs with adjacent seeds would share the sequences of all clients but one.
        let seed = mix(shared.seed).wrapping_add(number as u64);
        Client {
            number,
            driver,
            shared,
            chooser,
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            writes: number as u64,
            bytes_put: 0,
            bytes_read: 0,
        }
    }

    /// Runs operations until the stage is over.
    pub(crate) async fn run(mut self, stage: Arc<Stage>) -> Client<D> {
        while let Some(start) = stage.next().await {
            let succeeded = match self.shared.phase {
                Phase::Load => match self.load_next(&stage, start).await {
                    Some(succeeded) => succeeded,
                    None => break,
                },
                Phase::Run => self.transact(&stage, start).await,
            };
            {
                let mut measurements = stage.recorder.of(self.number);
                measurements.ops += u64::from(succeeded);
                measurements.failed_ops += u64::from(!succeeded);
                measurements.bytes_put += std::mem::take(&mut self.bytes_put);
                measurements.bytes_read += std::mem::take(&mut self.bytes_read);
            }
            if !succeeded {
                let pause = self.random.random_range(PAUSE_MS);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
        self
    }

    /// Closes the client; the time that this takes is recorded as `CLEANUP`.
    pub(crate) fn clean_up(self, recorder: &Recorder) {
        let start = StartTime::now();
        drop(self.driver);
        let mut measurements = recorder.of(self.number);
        measurements.record(Section::Cleanup, start, false, self.shared.interval);
    }

    /// Inserts the next record of the load and returns whether that succeeded; `None` when none is left.
    async fn load_next(&mut self, stage: &Stage, start: StartTime) -> Option<bool> {
        let span = self.shared.workload.span;
        let retries = self.shared.workload.retries;
        let number = self.shared.inserts.begin();
        if number >= span.first + span.count {
            return None;
        }
        let request = self.insert(number);
        let mut attempts = 1;
        loop {
            let result = self.request(stage, &request).await;
            let Err(error) = &result else {
                return Some(self.finish(stage, Section::Insert, start, &result));
            };
            let exhausted = attempts > retries.limit;
            if exhausted && !retries.keep_going {
                let OpError { kind, message, .. } = &error.cause;
                stage.stop(error_of_run(
                    [kind.as_str()],
                    format!(
                        "the load stopped: a record could not be inserted in {attempts} attempts: {kind}: \
                         {message}; if this error is temporary, raise --op-timeout or the property \
                         core_workload_insertion_retry_limit"
                    ),
                ));
            }
            if exhausted || stage.is_over() {
                return Some(self.finish(stage, Section::Insert, start, &result));
            }
            stage.recorder.of(self.number).errors.record(error.cause.clone());
            attempts += 1;
            let share = self.random.random_range(0.8..1.2);
            tokio::time::sleep(retries.interval.mul_f64(share)).await;
        }
    }

    /// Runs one transaction and returns whether it succeeded.
    async fn transact(&mut self, stage: &Stage, start: StartTime) -> bool {
        match self.shared.workload.mix.choose(&mut self.random) {
            Operation::Read => {
                let number = self.choose();
                let result = self.get(stage, number).await;
                self.finish(stage, Section::Read, start, &result)
            }
            Operation::Update => {
                let number = self.choose();
                let result = self.update(stage, number).await;
                self.finish(stage, Section::Update, start, &result)
            }
            Operation::Insert => {
                let number = self.shared.inserts.begin();
                let request = self.insert(number);
                let result = self.request(stage, &request).await;
                self.shared.inserts.finish(number, result.is_ok());
                self.finish(stage, Section::Insert, start, &result)
            }
            Operation::Scan => {
                let number = self.choose();
                let limit = self.shared.workload.scan_length.choose(&mut self.random);
                let result = self.request(stage, &Request::Scan { number, limit }).await;
                self.finish(stage, Section::Scan, start, &result)
            }
            Operation::ReadModifyWrite => self.read_modify_write(stage, start).await,
        }
    }

    fn insert(&mut self, number: u64) -> Request {
        self.writes += 1;
        let key = self.shared.records.key(number);
        let value = self.shared.records.new_record(&key, self.writes);
        Request::Put { key, value }
    }

    /// Updates one field or all of them. A value is written as a whole, so updating one field reads it first.
    async fn update(&mut self, stage: &Stage, number: u64) -> Result<Bytes, RequestError> {
        let old = if self.shared.workload.write_all_fields {
            Bytes::new()
        } else {
            self.get(stage, number).await?
        };
        self.write_back(stage, number, &old).await
    }

    /// As in YCSB: recorded as a read, an update, and both together.
    async fn read_modify_write(&mut self, stage: &Stage, start: StartTime) -> bool {
        let number = self.choose();
        let old = self.get(stage, number).await;
        let mut succeeded = self.finish(stage, Section::Read, start, &old);
        if let Ok(old) = old {
            let write = StartTime {
                intended: start.intended,
                actual: Instant::now(),
            };
            let result = self.write_back(stage, number, &old).await;
            succeeded = self.finish(stage, Section::Update, write, &result);
        }
        let mut measurements = stage.recorder.of(self.number);
        measurements.record(Section::ReadModifyWrite, start, !succeeded, self.shared.interval);
        succeeded
    }

    async fn get(&mut self, stage: &Stage, number: u64) -> Result<Bytes, RequestError> {
        let key = self.shared.records.key(number);
        self.request(stage, &Request::Get { number, key }).await
    }

    /// Writes the record whose value was `old` with one field new, or all.
    async fn write_back(&mut self, stage: &Stage, number: u64, old: &Bytes) -> Result<Bytes, RequestError> {
        let request = if self.shared.workload.write_all_fields {
            self.insert(number)
        } else {
            self.writes += 1;
            let records = &self.shared.records;
            let key = records.key(number);
            let field = self.random.random_range(0..records.layout().field_count);
            let value = records.with_new_field(&key, old, field, self.writes);
            Request::Put { key, value }
        };
        self.request(stage, &request).await
    }

    /// Sends a request with a timeout that grows with its size; returns the record that a get read.
    async fn request(&mut self, stage: &Stage, request: &Request) -> Result<Bytes, RequestError> {
        let bytes = request.records() * self.shared.records.layout().record_bytes_max();
        let timeout = self.shared.op_timeout + transfer_time(bytes as usize);
        let result = tokio::time::timeout(timeout, self.attempt(stage, request)).await;
        let result = result.unwrap_or_else(|_| Err(request.timed_out(timeout).into()));
        if return_of(&result) == Return::Error {
            self.driver.failed();
        }
        result
    }

    async fn attempt(&mut self, stage: &Stage, request: &Request) -> Result<Bytes, RequestError> {
        match request {
            Request::Get { number, key } => {
                // Boxed here and below: a driver's futures are kilobytes large, and each async function
                // around them would copy them again.
                let value = Box::pin(self.driver.get(key.clone())).await?;
                self.check_value(stage, *number, key, value)
            }
            Request::Put { key, value } => {
                Box::pin(self.driver.put(key.clone(), value.clone())).await?;
                self.bytes_put += (key.len() + value.len()) as u64;
                Ok(Bytes::new())
            }
            Request::Scan { number, limit } => self.scan(*number, *limit).await,
        }
    }

    fn check_value(
        &mut self,
        stage: &Stage,
        number: u64,
        key: &Bytes,
        value: Option<Bytes>,
    ) -> Result<Bytes, RequestError> {
        let start = self.shared.workload.data_integrity.then(StartTime::now);
        let checked = match value {
            Some(value) => match self.shared.records.check(key, &value) {
                Ok(()) => Ok(value),
                Err(why) => {
                    let message = format!("the value of key {key:?} {why}");
                    Err(RequestError::wrong(Return::UnexpectedState, message))
                }
            },
            None => Err(self.missing(Some(number), key)),
        };
        if let Ok(value) = &checked {
            self.bytes_read += value.len() as u64;
        }
        if let Some(start) = start {
            let mut measurements = stage.recorder.of(self.number);
            measurements.record(Section::Verify, start, false, Interval::Operation);
            measurements.returned(Section::Verify, return_of(&checked));
        }
        checked
    }

    /// The error for a record that does not exist; `number` is `None` for one that the load wrote.
    fn missing(&self, number: Option<u64>, key: &Bytes) -> RequestError {
        if number.is_some_and(|number| self.shared.inserts.may_be_missing(number)) {
            let message = format!("key {key:?} does not exist; its insert was not acknowledged");
            return RequestError {
                code: Return::NotFound,
                wrong: false,
                cause: read_error("insert had failed", message),
            };
        }
        RequestError::wrong(
            Return::NotFound,
            format!(
                "key {key:?} does not exist; if it was never loaded, run `load` with the same recordcount, \
                 insertorder, zeropadding and table"
            ),
        )
    }

    async fn scan(&mut self, number: u64, limit: u64) -> Result<Bytes, RequestError> {
        let shared = self.shared.clone();
        let records = &shared.records;
        let chosen = records.name(number);
        let name = match &shared.loaded {
            Some(loaded) => loaded.scan_start(records, chosen, limit),
            None => chosen,
        };
        let start = records.key_of_name(name);
        let rows = Box::pin(self.driver.scan(start.clone(), records.layout().end(), limit)).await?;
        if rows.first().is_none_or(|(first, _)| *first != start) {
            return Err(self.missing((name == chosen).then_some(number), &start));
        }
        let mut checked = check_rows(records, &start, limit, &rows);
        if let Some(loaded) = &shared.loaded {
            checked = checked.and_then(|()| loaded.check(records, name, limit, &rows));
        }
        checked.map_err(|why| RequestError::wrong(Return::UnexpectedState, why))?;
        self.bytes_read += rows.iter().map(|(_, value)| value.len() as u64).sum::<u64>();
        Ok(Bytes::new())
    }

    /// Records an operation that ended now, and returns whether it succeeded.
    fn finish(
        &self,
        stage: &Stage,
        section: Section,
        start: StartTime,
        result: &Result<Bytes, RequestError>,
    ) -> bool {
        let mut measurements = stage.recorder.of(self.number);
        measurements.record(section, start, result.is_err(), self.shared.interval);
        measurements.returned(section, return_of(result));
        if let Err(error) = result {
            measurements.wrong_reads += u64::from(error.wrong);
            measurements.errors.record(error.cause.clone());
        }
        result.is_ok()
    }

    fn choose(&mut self) -> u64 {
        let existing = self.shared.inserts.existing();
        self.chooser.choose(existing, &mut self.random)
    }
}

fn return_of(result: &Result<Bytes, RequestError>) -> Return {
    match result {
        Ok(_) => Return::Ok,
        Err(error) => error.code,
    }
}
