//! Proposes commands for all handlers, once there is enough disk space and memory for them.

mod compressor;
mod key_holds;

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_api::etcd::AlarmType;
use nezha_config::Config;
use nezha_connection::memory::{Limit, Slot};
use nezha_raft::{RaftWriter, WriteError};
use nezha_store::txn::{CommandResult, Refusal};
use nezha_store::{ApplyResult, Executor, PendingWrite, SpaceUser, SystemCache, WriteSize};
use nezha_vlog::Command;
use nezha_watch::WatchHub;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::gate::call_context::CallContext;
use crate::gate::refusal::refusal_error;
use crate::metrics::{PROPOSALS_FAILED, PROPOSALS_PENDING};
use crate::node_state::Responder;
use crate::space::{WriteController, WriteStallCause};
use compressor::Compressor;
use key_holds::KeyHolds;

/// Added to the size of each proposal, in bytes.
const PROPOSAL_OVERHEAD_BYTES: u64 = 1 << 10;
/// Maximum size of a small proposal, in bytes.
const SMALL_PROPOSAL_BYTES: u32 = 64 << 10;
/// Retry delay for clients if too many bytes are proposed.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Passes commands to Raft.
pub struct Proposer {
    responder: Arc<Responder>,
    system: Arc<SystemCache>,
    raft: Arc<RaftWriter>,
    write_controller: Arc<WriteController>,
    #[cfg_attr(not(feature = "testing"), expect(dead_code, reason = "for a planted bug"))]
    watch_hub: Arc<WatchHub>,
    compressor: Compressor,
    /// Maximum wait for disk space, or for earlier proposals.
    admission_timeout: Duration,
    values_bytes_max: u64,
    /// Limits the bytes that are proposed and have no outcome yet. Clients cannot delay their release.
    /// Small and large writes have one each, so that small ones do not wait behind large ones.
    proposals: [Arc<Semaphore>; 2],
    pub(crate) key_holds: KeyHolds,
}

fn space_user(command: &Command) -> SpaceUser {
    if command.has_puts() {
        SpaceUser::Put
    } else {
        SpaceUser::Delete
    }
}

impl Proposer {
    /// Creates the proposer of a node whose writes `write_controller` admits.
    pub(crate) fn new(
        config: &Config,
        responder: Arc<Responder>,
        system: Arc<SystemCache>,
        raft: Arc<RaftWriter>,
        write_controller: Arc<WriteController>,
        watch_hub: Arc<WatchHub>,
        executor: Executor,
    ) -> Self {
        Self {
            responder,
            system,
            raft,
            write_controller,
            watch_hub,
            compressor: Compressor::new(config, executor),
            admission_timeout: config.admission_timeout,
            values_bytes_max: config.values_bytes_max,
            proposals: [(); 2].map(|()| Arc::new(Semaphore::new(config.values_bytes_max as usize))),
            key_holds: KeyHolds::default(),
        }
    }

    /// Compresses `command`, proposes it when there is disk space for it, and calls `done` with the result,
    /// or with an error if there was no space in time. `done` runs on a task of Raft and must not block.
    ///
    /// The bytes of the call remain counted until the outcome is known, even if the caller has stopped
    /// waiting. (I12)
    pub(crate) async fn propose(
        self: Arc<Self>,
        command: Command,
        call: CallContext,
        done: impl FnOnce(Result<ApplyResult, CallError>) + Send + 'static,
    ) {
        // This comes first, because the disk budget counts stored bytes.
        let until = self.admission_deadline(&call);
        let compressing = self.compressor.compress(command, &call.account.limits, until);
        let command = match compressing.await {
            Ok(command) => command,
            Err(error) => return done(Err(error)),
        };
        let disk_space = match self.space_for(&command, &call).await {
            Ok(pending) => pending,
            Err(error) => return done(Err(error)),
        };
        let window = match self.admit_proposal(&command, &call).await {
            Ok(window) => window,
            Err(error) => return done(Err(error)),
        };
        if !call.holds_keys {
            self.key_holds.wait(&command).await;
        }
        planted!("event-before-commit" => self.watch_hub.publish_early(&command));
        let proposer = self.clone();
        let arrived = call.arrived;
        let id = call.write_id;
        // Also keeps the account of a forwarded call open, so that canceled calls count toward its limits.
        let permits = (call, disk_space, window);
        PROPOSALS_PENDING.inc();
        let respond = move |result: Result<ApplyResult, WriteError>| {
            drop(permits);
            PROPOSALS_PENDING.dec();
            match &result {
                Ok(Ok(result)) => self.responder.log_slow_write(arrived, result.log_index),
                Ok(Err(_refusal)) => {}
                Err(_) => PROPOSALS_FAILED.inc(),
            }
            done(result.map_err(|error| self.proposal_error(error)));
        };
        proposer.raft.propose(command, id, respond).await;
    }

    /// Waits until `call` may propose a command for which apply reads many keys. A range has a `cost` of 1.
    /// Errors: TIMED_OUT.
    pub(crate) async fn admit_range_write(
        &self,
        cost: usize,
        call: &mut CallContext,
    ) -> Result<(), CallError> {
        let limits = call.user_limits(self.system.auth());
        let slot = limits.acquire(Limit::RangeWrites, cost as u64);
        call.range_write = Some(Arc::new(
            call.wait_for("earlier writes of this connection or user", slot)
                .await?,
        ));
        Ok(())
    }

    /// Waits until earlier proposals have left space for `command`. Errors: OVERLOADED.
    async fn admit_proposal(
        &self,
        command: &Command,
        call: &CallContext,
    ) -> Result<(Slot, OwnedSemaphorePermit), CallError> {
        let limit = self.values_bytes_max;
        let bytes = (command.size() + PROPOSAL_OVERHEAD_BYTES).min(limit) as u32;
        let own = &call.account.limits;
        let shared = &self.proposals[usize::from(bytes > SMALL_PROPOSAL_BYTES)];
        if let Some(own) = own.try_acquire(Limit::ProposedBytes, bytes.into())
            && let Ok(shared) = shared.clone().try_acquire_many_owned(bytes)
        {
            return Ok((own, shared));
        }
        let permits = Box::pin(timeout_at(self.admission_deadline(call), async {
            let own = own.acquire(Limit::ProposedBytes, bytes.into()).await;
            Some((own, shared.clone().acquire_many_owned(bytes).await.ok()?))
        }));
        permits.await.ok().flatten().ok_or_else(|| {
            let what = "too many bytes of writes wait for their commit";
            errors::overloaded(&self.responder.name, what, RETRY_AFTER)
        })
    }

    /// Proposes `command`, and waits for the result until the deadline of the call.
    pub async fn write(
        self: &Arc<Self>,
        command: Command,
        call: CallContext,
    ) -> Result<CommandResult, CallError> {
        self.write_then(command, call, |_| {})
            .await?
            .map_err(refusal_error)
    }

    /// Like [`Proposer::write`], but returns a refusal as it is. If the command takes effect, calls
    /// `applied`, even if the caller has stopped waiting.
    pub(crate) async fn write_then(
        self: &Arc<Self>,
        command: Command,
        call: CallContext,
        applied: impl FnOnce(&CommandResult) + Send + 'static,
    ) -> Result<ApplyResult, CallError> {
        let (tx, rx) = oneshot::channel();
        let deadline = call.deadline;
        let done = move |result| {
            if let Ok(Ok(result)) = &result {
                applied(result);
            }
            let _ = tx.send(result);
        };
        self.clone().propose(command, call, done).await;
        match timeout_at(deadline, rx).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(errors::outcome_unknown(&self.responder.name, "Raft stopped")),
            Err(_) => Err(errors::outcome_unknown(
                &self.responder.name,
                "the deadline expired after the write was proposed",
            )),
        }
    }

    /// Converts an error of Raft to the error for the client.
    fn proposal_error(&self, error: WriteError) -> CallError {
        match error {
            WriteError::NotLeader { leader } => self.responder.redirect(leader),
            WriteError::Fenced => self.responder.outdated_write_id(),
            WriteError::Unknown { reason } => errors::outcome_unknown(&self.responder.name, &reason),
        }
    }

    /// Returns the deadline of an admission wait that starts now (`--admission-timeout`).
    fn admission_deadline(&self, call: &CallContext) -> Instant {
        call.deadline.min(Instant::now() + self.admission_timeout)
    }

    /// Returns why a put would fail now: an import, a write stall or an alarm. Low disk space is reported
    /// ahead of corruption, because health checks report corruption separately.
    pub(crate) fn write_error(&self) -> Option<CallError> {
        if self.system.is_importing() {
            return Some(refusal_error(Refusal::Importing));
        }
        if let Some(cause) = self.write_controller.write_stall_cause() {
            return Some(self.no_space(cause));
        }
        let alarms = self.system.alarms();
        let alarm = [AlarmType::Nospace, AlarmType::Corrupt]
            .into_iter()
            .find(|alarm| alarms.has(*alarm))?;
        Some(refusal_error(Refusal::Alarm(alarm)))
    }

    /// Returns the feature level that this member has applied.
    pub(crate) fn feature_level(&self) -> u32 {
        self.raft.feature_level()
    }

    /// Whether writes are rejected now for lack of space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.write_controller.write_stall_cause().is_some()
    }

    /// Waits until a write is not delayed or stopped for space.
    ///
    /// Errors: NO_SPACE (proposed=false) if this takes longer than the maximum wait for
    /// admission; the error of an active alarm; NOT_LEADER; TIMED_OUT.
    async fn space_for(&self, command: &Command, call: &CallContext) -> Result<PendingWrite, CallError> {
        let until = self.admission_deadline(call);
        let mut size = WriteSize::of(command);
        size.index_bytes += call.range_index_bytes;
        let user = match call.range_index_bytes {
            0 => space_user(command),
            _ => SpaceUser::Put,
        };
        let admit = async || {
            let admitted = self.write_controller.admit(size, user, until).await;
            admitted.map_err(|cause| self.no_space(cause))
        };
        if user != SpaceUser::Put {
            return admit().await;
        }
        // Apply would refuse the write, but its values would still fill the log.
        self.system.alarms().check(true).map_err(refusal_error)?;
        // A put that no majority can store would block all later writes. It must therefore be admitted under
        // the followers' limit, which a leader learns anew in each term.
        loop {
            let term = self.led_term().ok_or_else(|| self.responder.not_leader())?;
            if self.write_controller.has_follower_limit(term) {
                let pending = admit().await?;
                if self.led_term() == Some(term) {
                    return Ok(pending);
                }
            } else if timeout_at(until, self.write_controller.wait_follower_limit(term))
                .await
                .is_err()
            {
                let what = "the followers to report their free space";
                return Err(errors::timed_out(&self.responder.name, what));
            }
        }
    }

    /// Returns the term in which this member is the leader.
    fn led_term(&self) -> Option<u64> {
        let info = self.responder.leader_info();
        let leader = info.leader.as_ref()?;
        (leader.id == self.responder.node_id).then_some(info.term)
    }

    /// Whether a write can be proposed now, without waiting for space or for its compression.
    pub(crate) fn is_ready_for(&self, command: &Command) -> bool {
        let writes = &self.write_controller;
        !self.compressor.may_wait(command)
            && self
                .led_term()
                .is_some_and(|term| writes.has_follower_limit(term))
            && writes.admits_now(WriteSize::of(command).bytes(), space_user(command))
    }

    fn no_space(&self, cause: WriteStallCause) -> CallError {
        let own = &self.responder.name;
        match cause {
            WriteStallCause::Disk {
                free,
                needed,
                accepts_deletes,
            } => {
                let advice = if accepts_deletes {
                    "free space there (reads and deletes still work)"
                } else {
                    "deletes do not fit either: retry while space is being freed, and if this lasts, remove \
                     other files from this disk or enlarge it (reads still work)"
                };
                errors::no_space(own, free, needed, advice)
            }
            WriteStallCause::Follower { name, free, needed } => {
                let advice =
                    "no majority has space for this put besides its reserve: free space on the followers";
                errors::no_space(&name, free, needed, advice)
            }
        }
    }
}
