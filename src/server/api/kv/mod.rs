//! Gets, scans, puts and deletes of `nezha.v1`, for unary calls and pipelines. Also proposes the commands of
//! the other handlers.

mod children;
mod history;
mod import;
mod index_lookups;
mod key_holds;
mod range_stream;
mod read;
mod scan;
pub mod validate;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_api::etcd::AlarmType;
use nezha_raft::RaftHandle;
use nezha_store::txn::Refusal;
use nezha_store::{PendingWrite, Store, WriteKind};
use nezha_vlog::Command;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::config::Config;
use crate::gate::call_context::CallContext;
use crate::gate::refusal::refusal_error;
use crate::memory::Slots;
use crate::node_state::NodeState;
use crate::platform::Mutex;
use crate::space::{WriteController, WriteStallCause};
use index_lookups::IndexLookups;
use key_holds::KeyHolds;
pub use read::{KeyRead, TryRead};
pub use write::{delete_response, put_response};

/// Maximum number of threads that read value files and scan the index; further reads wait in order.
const READERS_MAX: usize = 64;
/// Retry delay for clients during a write stall.
const SPACE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Limits from the configuration, see [`Config`].
#[derive(Debug, Clone)]
struct KvLimits {
    value_bytes_max: u64,
    scan_lifetime: Duration,
    /// Approximate size of a message of a scan.
    scan_chunk_bytes: u64,
    /// Maximum wait for disk space, or for earlier proposals.
    admission_timeout: Duration,
    values_bytes_max: u64,
}

/// Reads and writes the keys of this node. The caller has routed the call.
pub struct KvHandler {
    store: Arc<Store>,
    raft: RaftHandle,
    pub node: Arc<NodeState>,
    write_controller: Arc<WriteController>,
    limits: KvLimits,
    /// Limits the bytes that are proposed and have no outcome yet. Clients cannot delay their release.
    /// Small and large writes have one each, so that small ones do not wait behind large ones.
    proposals: [Arc<Semaphore>; 2],
    /// Slots of threads that read value files and scan the index.
    readers: Arc<Semaphore>,
    /// Further slots, for the first read of each connection or user.
    first_readers: Arc<Semaphore>,
    /// By the id of the user.
    user_slots: Mutex<BTreeMap<u64, Slots>>,
    index_lookups: IndexLookups,
    pub key_holds: KeyHolds,
}

fn write_kind(command: &Command) -> WriteKind {
    if command.has_puts() {
        WriteKind::Put
    } else {
        WriteKind::Delete
    }
}

impl KvHandler {
    /// Pins the current state of the store.
    pub fn super_version(&self) -> Arc<nezha_store::SuperVersion> {
        self.store.super_version()
    }

    /// Creates the handler of a node whose writes `write_controller` admits.
    pub fn new(
        config: &Config,
        node: Arc<NodeState>,
        write_controller: Arc<WriteController>,
        store: Arc<Store>,
        raft: RaftHandle,
    ) -> Self {
        Self {
            index_lookups: IndexLookups::spawn(store.clone()),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            first_readers: Arc::new(Semaphore::new(READERS_MAX)),
            user_slots: Mutex::default(),
            key_holds: KeyHolds::default(),
            node,
            write_controller,
            limits: KvLimits {
                value_bytes_max: config.value_bytes_max,
                scan_lifetime: config.scan_lifetime,
                scan_chunk_bytes: config.scan_chunk_bytes,
                admission_timeout: config.admission_timeout,
                values_bytes_max: config.values_bytes_max,
            },
            proposals: [(); 2].map(|()| Arc::new(Semaphore::new(config.values_bytes_max as usize))),
            store,
            raft,
        }
    }

    /// Returns the slots of the user of `call`, so that more connections give it no advantage. With the role
    /// `root`, and without authentication, each connection has its own.
    fn slots(&self, call: &CallContext) -> Slots {
        if self.store.auth().is_root(call.caller) {
            return call.account.slots.clone();
        }
        self.user_slots
            .lock()
            .entry(call.caller.user_id)
            .or_default()
            .clone()
    }

    /// Maximum value size in bytes.
    pub fn value_bytes_max(&self) -> u64 {
        self.limits.value_bytes_max
    }

    /// Returns the deadline of an admission wait that starts now (`--admission-timeout`).
    pub fn admission_deadline(&self, call: &CallContext) -> Instant {
        call.deadline.min(Instant::now() + self.limits.admission_timeout)
    }

    /// Returns why a put would fail now: an import, a write stall or an alarm. A lack of space precedes
    /// corruption, because health checks report corruption separately.
    pub fn write_error(&self) -> Option<CallError> {
        if let Err(error) = self.node.check_not_importing() {
            return Some(error);
        }
        if let Some(cause) = self.write_controller.write_stall_cause() {
            return Some(self.no_space(cause));
        }
        let alarms = self.store.alarms();
        let alarm = [AlarmType::Nospace, AlarmType::Corrupt]
            .into_iter()
            .find(|alarm| alarms.has(*alarm))?;
        Some(refusal_error(Refusal::Alarm(alarm)))
    }

    /// Whether writes are rejected now for lack of space.
    pub fn lacks_space(&self) -> bool {
        self.write_controller.write_stall_cause().is_some()
    }

    /// Waits until a write is not delayed or stopped for space.
    ///
    /// Errors: WRITE_STALLED or NO_SPACE (proposed=false) if this takes longer than the maximum wait for
    /// admission; the error of an active alarm.
    async fn space_for(&self, command: &Command, call: &CallContext) -> Result<PendingWrite, CallError> {
        if command.has_puts() {
            // Apply would refuse the write, but its values would still fill the log.
            self.store.alarms().check(true).map_err(refusal_error)?;
        }
        let until = self.admission_deadline(call);
        let admitted = self
            .write_controller
            .admit(command.size(), write_kind(command), until)
            .await;
        admitted.map_err(|cause| self.no_space(cause))
    }

    /// Whether a write can be proposed now without waiting for space.
    pub fn has_space(&self, command: &Command) -> bool {
        self.write_controller
            .admits_now(command.size(), write_kind(command))
    }

    fn no_space(&self, cause: WriteStallCause) -> CallError {
        let own = &self.node.name;
        match cause {
            WriteStallCause::Disk {
                free,
                needed,
                accepts_deletes,
            } => {
                let advice = if accepts_deletes {
                    "free space there (reads and deletes still work)"
                } else {
                    "deletes do not fit either: remove other files from this disk, or enlarge it (reads \
                     still work)"
                };
                errors::no_space(own, free, needed, advice)
            }
            WriteStallCause::Follower { name, free, needed } => {
                let advice =
                    "no majority has space for this put besides its reserve: free space on the followers";
                errors::no_space(&name, free, needed, advice)
            }
            WriteStallCause::SpaceLimit(text) => errors::write_stalled(own, &text, SPACE_RETRY_AFTER),
        }
    }
}
