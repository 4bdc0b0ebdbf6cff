use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use nezha_checker::history::{Call, Fault, History, Operation, Outcome, Watch};
use parking_lot::{Mutex, MutexGuard};

/// Records operations, watches and faults with one clock, in the order of invocation.
pub struct Recorder {
    started: Instant,
    next_process: AtomicU64,
    counts: Counts,
    /// Number of operations up to and including the last invoked write that was acknowledged.
    last_write: AtomicUsize,
    operations: Mutex<Vec<Operation>>,
    watches: Mutex<Vec<Watch>>,
    faults: Mutex<Vec<Fault>>,
}

/// Counts of completed operations, for the status line.
#[derive(Debug, Default)]
pub struct Counts {
    /// Number of operations that have succeeded.
    pub ok: AtomicU64,
    /// Number of operations that have failed without an effect.
    pub fail: AtomicU64,
    /// Number of operations that may or may not have taken effect.
    pub unknown: AtomicU64,
}

/// A running operation.
#[derive(Debug)]
#[must_use = "an operation without an end has an unknown outcome"]
pub struct RunningOperation(usize);

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder {
            started: Instant::now(),
            next_process: AtomicU64::new(0),
            counts: Counts::default(),
            last_write: AtomicUsize::new(0),
            operations: Mutex::default(),
            watches: Mutex::default(),
            faults: Mutex::default(),
        }
    }
}

impl Recorder {
    /// Nanoseconds since the start of the run.
    pub fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Creates a unique process number.
    pub fn new_process(&self) -> u64 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// Records the start of `call`. Without an end, the call may take effect at any time.
    pub fn begin(&self, process: u64, endpoint: &str, call: Call) -> RunningOperation {
        let mut operations = self.operations();
        // Under the lock, so that the list is ordered by time.
        let invoked = self.now();
        operations.push(Operation {
            process,
            invoked,
            ended: None,
            endpoint: endpoint.to_owned(),
            call,
            outcome: Outcome::Unknown {
                why: "the run ended before the response".into(),
            },
        });
        RunningOperation(operations.len() - 1)
    }

    /// Records the outcome.
    pub fn end(&self, running: RunningOperation, outcome: Outcome) {
        // Before the lock: the response has already arrived.
        let count = match &outcome {
            Outcome::Ok { .. } => &self.counts.ok,
            Outcome::Fail { .. } => &self.counts.fail,
            Outcome::Unknown { .. } => &self.counts.unknown,
        };
        count.fetch_add(1, Ordering::Relaxed);
        let ended = self.now();
        let mut operations = self.operations();
        let operation = &mut operations[running.0];
        operation.ended = Some(ended);
        if operation.call.mutates() && matches!(outcome, Outcome::Ok { .. }) {
            self.last_write.fetch_max(running.0 + 1, Ordering::Relaxed);
        }
        operation.outcome = outcome;
    }

    /// Number of operations that have started.
    pub fn invoked(&self) -> usize {
        self.operations().len()
    }

    /// Start of the last operation, in nanoseconds. It replaces [`Recorder::now`] for the runner of a
    /// simulation, which cannot read the clock of the clients.
    pub fn last_invoked_at(&self) -> u64 {
        self.operations().last().map_or(0, |operation| operation.invoked)
    }

    /// Whether a write after the first `invoked` operations was acknowledged.
    pub fn has_write_after(&self, invoked: usize) -> bool {
        self.last_write.load(Ordering::Relaxed) > invoked
    }

    /// Records a watch that has ended.
    pub fn watch(&self, watch: Watch) {
        let mut watches = self.watches.lock();
        let position = watches.partition_point(|other| other.invoked <= watch.invoked);
        watches.insert(position, watch);
    }

    /// Counts of completed operations.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Records the start of a fault. Returns its number.
    pub fn fault(&self, fault: Fault) -> usize {
        let mut faults = self.faults();
        faults.push(fault);
        faults.len() - 1
    }

    /// Changes a recorded fault.
    pub fn change_fault(&self, number: usize, change: impl FnOnce(&mut Fault)) {
        change(&mut self.faults()[number]);
    }

    /// Kinds of the active faults.
    pub fn active_faults(&self) -> Vec<String> {
        let faults = self.faults();
        let mut kinds: Vec<String> = faults
            .iter()
            .filter(|fault| fault.ended.is_none())
            .map(|fault| fault.kind.clone())
            .collect();
        kinds.sort();
        kinds.dedup();
        kinds
    }

    /// Everything recorded so far.
    pub fn history(&self) -> History {
        let mut faults = self.faults().clone();
        faults.sort_by_key(|fault| fault.began);
        History {
            operations: self.operations().clone(),
            watches: self.watches.lock().clone(),
            faults,
        }
    }

    fn operations(&self) -> MutexGuard<'_, Vec<Operation>> {
        self.operations.lock()
    }

    fn faults(&self) -> MutexGuard<'_, Vec<Fault>> {
        self.faults.lock()
    }
}
