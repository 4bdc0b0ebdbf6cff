//! Deletes the keys whose deadline has passed. The leader reads them from the expiry queue in the index
//! (`store/system/deadline.rs`), so they cost no memory, and a new leader just continues.
//!
//! Its log entry names the keys and the time. Apply deletes only those that are still due, so a client that
//! has just extended a deadline keeps its key.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::log::ExpireKeys;
use nezha_api::log::request::Request;
use nezha_raft::{MajorityClock, RaftHandle, RaftMonitor, RaftWriter};
use nezha_store::index::{IndexError, IndexView};
use nezha_store::system::QueuePosition;
use nezha_store::{SpaceUser, StoreReader, WriteSize, command};
use tokio::time::{Instant, sleep};

use super::expiry_step::StepSize;
use crate::metrics::EXPIRY_BACKLOG_SECONDS;
use crate::space::WriteController;

/// Interval at which the leader looks for expired keys.
const INTERVAL: Duration = Duration::from_millis(250);

/// Deletes expired keys while this member is the leader.
pub(super) struct KeyExpiry {
    raft: Arc<RaftMonitor>,
    raft_writer: Arc<RaftWriter>,
    clock: Arc<MajorityClock>,
    store: Arc<StoreReader>,
    write_controller: Arc<WriteController>,
    /// The queue has no key before this position. Starting here skips the tombstones of the earlier keys.
    next: QueuePosition,
}

/// The keys that expire together.
struct Step {
    keys: Vec<Bytes>,
    /// The earliest deadline of the keys; the current time if there are none.
    oldest_ms: u64,
    /// Where the following step starts.
    next: QueuePosition,
}

impl KeyExpiry {
    /// `write_controller` admits the deletes like those of clients.
    pub(super) fn new(
        raft: &RaftHandle,
        store: Arc<StoreReader>,
        write_controller: Arc<WriteController>,
    ) -> Self {
        Self {
            raft: raft.monitor().clone(),
            raft_writer: raft.writer().clone(),
            clock: raft.majority_clock().clone(),
            store,
            write_controller,
            next: QueuePosition::default(),
        }
    }

    /// Runs until the runtime ends.
    pub(super) async fn run(mut self) {
        let mut term = 0;
        loop {
            let status = self.raft.metrics();
            if std::mem::replace(&mut term, status.term) != status.term {
                // As a follower, this member may have installed a snapshot with earlier deadlines.
                self.next = QueuePosition::default();
                planted!("expiry-skips-earlier-terms" =>
                    self.next.deadline_ms = self.clock.now().map_or(0, |now| now.earliest_ms));
            }
            let may_delete = status.is_leader() && self.store.system().alarms().check(false).is_ok();
            if !may_delete {
                EXPIRY_BACKLOG_SECONDS.set(0);
            }
            let has_backlog = may_delete && self.expire_step().await;
            if !has_backlog {
                sleep(INTERVAL).await;
            }
        }
    }

    /// Deletes the next due keys. Returns whether more of them are waiting. After a failure, this leader or
    /// the next one tries again.
    async fn expire_step(&mut self) -> bool {
        let Some(time_ms) = self.clock.now().map(|now| now.earliest_ms) else {
            return false;
        };
        let Some(Step {
            keys,
            oldest_ms,
            next,
        }) = self.read_step(time_ms).await
        else {
            return false;
        };
        EXPIRY_BACKLOG_SECONDS.set(((time_ms - oldest_ms) / 1000).cast_signed());
        if !keys.is_empty() && !self.delete(ExpireKeys { keys, time_ms }).await {
            return false;
        }
        self.next = next;
        self.next.deadline_ms <= time_ms
    }

    async fn read_step(&mut self, time_ms: u64) -> Option<Step> {
        // This precedes the read, so that the next step learns of each deadline that the read misses.
        let earliest = QueuePosition::before(self.store.system().take_earliest_deadline_ms());
        self.next = earliest.min(std::mem::take(&mut self.next));
        let start = self.next.clone();
        let store = self.store.clone();
        let read = move || store.index().with_view(|view| due_keys(view, &start, time_ms))?;
        match self.store.executor().spawn_blocking(read).await {
            Ok(Ok(step)) => return Some(step),
            Ok(Err(error)) => tracing::error!(%error, "reading the deadlines failed, retrying"),
            Err(error) => tracing::error!(%error, "reading the deadlines failed, retrying"),
        }
        None
    }

    /// Returns whether the request was applied. Like any delete, it may use the reserve of a full disk.
    async fn delete(&self, expire: ExpireKeys) -> bool {
        let index_bytes = expire.keys.iter().map(|key| WriteSize::index_bytes_of(key)).sum();
        let command = command::request(Request::ExpireKeys(expire));
        let size = WriteSize {
            log_bytes: command.size(),
            index_bytes,
        };
        let until = Instant::now() + INTERVAL;
        let Ok(_space) = self.write_controller.admit(size, SpaceUser::Delete, until).await else {
            return false;
        };
        matches!(self.raft_writer.write(command).await, Ok(Ok(_)))
    }
}

/// Returns the first keys from `start` on that are due at `time_ms`, in key order. Blocking.
fn due_keys(view: &dyn IndexView, start: &QueuePosition, time_ms: u64) -> Result<Step, IndexError> {
    let mut step = Step {
        keys: Vec::new(),
        oldest_ms: time_ms,
        next: QueuePosition::before(time_ms + 1).max(start.clone()),
    };
    let mut size = StepSize::default();
    let mut result = Ok(());
    view.scan_deadlines(start, time_ms + 1, &mut |position| {
        if size.is_full() {
            step.next = position;
            return ControlFlow::Break(());
        }
        match view.get(&position.key) {
            Ok(entry) => size.value_bytes += entry.map_or(0, |entry| entry.original_len() as u64),
            Err(error) => {
                result = Err(error);
                return ControlFlow::Break(());
            }
        }
        size.keys += 1;
        size.key_bytes += position.key.len() as u64;
        step.oldest_ms = step.oldest_ms.min(position.deadline_ms);
        step.keys.push(position.key);
        ControlFlow::Continue(())
    })?;
    step.keys.sort_unstable();
    result.map(|()| step)
}
