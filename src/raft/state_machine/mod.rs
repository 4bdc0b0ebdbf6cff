//! `RaftStateMachine`: applies keys and value locations to the index. It does not access value files.

pub mod health;
pub mod recent_writes;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt, TryStreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use tokio::sync::oneshot;

use super::log::reader::{LogReader, placeholder};
use super::log::storage::LogStore;
use super::log::wait_for_space::{SpaceRetry, fatal, retry_until_space};
use super::log::write_stages::WriteStages;
use super::log::writer::to_io;
use super::snapshot::{Snapshot, SnapshotBuilder, SnapshotData, SnapshotStream};
use super::types::codec::{
    decode_membership, entry_to_vlog, log_id_from_vlog, max_node_id, stored_membership,
};
use super::types::errors::stop_unsupported;
use super::types::{Entry, LogId, NodeId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::metrics::APPLY_SECONDS;
use nezha_store::index::IndexError;
use nezha_store::index::feature_level;
use nezha_store::{ApplyContext, ApplyResult, FatalCause, Store, StoreReader, command};
use nezha_vlog::Payload;
use recent_writes::RecentWrites;

/// openraft with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

type BatchResult = Result<Vec<ApplyResult>, IndexError>;

/// Maximum number of entries in a write batch. The log reader limits their bytes.
const BATCH_ENTRIES: usize = 512;

/// First and longest pause before a failed flush is retried. It doubles after each failure.
const FLUSH_RETRY_PAUSE: Duration = Duration::from_secs(1);
const FLUSH_RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// When to flush the index. Limits the log entries that a restart replays.
#[derive(Debug, Clone)]
pub struct FlushPolicy {
    /// Maximum log bytes applied since the last flush. Default 1 GiB, minimum 1 MiB.
    pub log_bytes: u64,
    /// Maximum number of entries applied since the last flush. Default 1,000,000, minimum 1.
    pub entries: u64,
}

impl Default for FlushPolicy {
    fn default() -> Self {
        Self {
            log_bytes: 1 << 30,
            entries: 1_000_000,
        }
    }
}

/// Applies entries to the store, and publishes their changes to watches. Its calls do not overlap.
pub trait Applier: Send + Sync {
    /// Calls [`Store::apply`], and publishes the changes. Blocking.
    fn apply(
        &self,
        entries: Vec<nezha_vlog::Entry>,
        context: ApplyContext<'_>,
    ) -> Result<Vec<ApplyResult>, IndexError>;

    /// Like [`Applier::apply`], with [`Store::try_apply`]. Never blocks.
    fn try_apply(
        &self,
        entries: &[nezha_vlog::Entry],
        context: ApplyContext<'_>,
    ) -> Result<Vec<ApplyResult>, IndexError>;

    /// Publishes the revisions of an installed snapshot.
    fn publish_snapshot(&self);
}

/// State machine of openraft, which makes one call at a time.
pub struct StateMachine {
    store: Arc<Store>,
    applier: Arc<dyn Applier>,
    policy: FlushPolicy,
    flushing: Arc<AtomicBool>,
    /// Whether openraft has started, and has read its initial state.
    is_started: Arc<AtomicBool>,
    stages: Arc<WriteStages>,
    reader: LogReader,
    node_id: NodeId,
    recent_writes: Arc<RecentWrites>,
}

impl StateMachine {
    /// Creates the state machine of member `node_id`, which applies the entries of `log` to an open store.
    pub fn new(
        node_id: NodeId,
        store: Arc<Store>,
        applier: Arc<dyn Applier>,
        policy: FlushPolicy,
        log: &LogStore,
    ) -> Self {
        let state = store.reader().index().state();
        allow_log_formats(&store, state.feature_level);
        Self {
            node_id,
            recent_writes: Arc::new(RecentWrites::new(&state)),
            store,
            applier,
            policy,
            flushing: Arc::new(AtomicBool::new(false)),
            is_started: Arc::default(),
            stages: log.stages(),
            reader: log.reader(),
        }
    }

    /// Flag that the caller must set when openraft has started.
    pub(super) fn is_started(&self) -> Arc<AtomicBool> {
        self.is_started.clone()
    }

    /// Returns the results of the recent writes, which apply records.
    pub(super) fn recent_writes(&self) -> Arc<RecentWrites> {
        self.recent_writes.clone()
    }

    /// Waits until all submitted log changes are durable. The installed store relies on them.
    async fn log_barrier(&self) -> io::Result<()> {
        // An empty append is durable only after everything queued before it (I1).
        let (tx, rx) = oneshot::channel();
        self.store
            .log()
            .append(
                Vec::new(),
                Box::new(move |result| {
                    let _ = tx.send(result);
                }),
            )
            .map_err(to_io)?;
        rx.await.map_err(io::Error::other)?.map_err(to_io)
    }

    /// Takes the first entries of `pending`, and reads them from the log if there is a placeholder.
    async fn take_batch(&self, pending: &mut Vec<Entry>) -> io::Result<Vec<nezha_vlog::Entry>> {
        let placeholder = placeholder();
        if pending.iter().all(|entry| entry.payload != placeholder) {
            return Ok(pending.drain(..).map(entry_to_vlog).collect());
        }
        let first = pending[0].log_id.index;
        let entries = self
            .reader
            .durable_entries(first..first + pending.len() as u64)
            .await?;
        for (entry, expected) in entries.iter().zip(pending.drain(..entries.len())) {
            assert_eq!(
                log_id_from_vlog(entry.log_id),
                expected.log_id,
                "I13: a committed entry has changed"
            );
        }
        Ok(entries)
    }

    /// Starts a flush in the background if the policy requires one and none is running.
    fn flush_if_due(&self) {
        let index = self.store.reader().index();
        let applied = index.state().applied.map_or(0, |id| id.index);
        let flushed = index.flushed().map_or(0, |id| id.index);
        let due = applied.saturating_sub(flushed) >= self.policy.entries
            || self.store.log().bytes_since(flushed) >= self.policy.log_bytes;
        if !due || self.flushing.swap(true, Ordering::AcqRel) {
            return;
        }
        let flushing = self.flushing.clone();
        let store = self.store.clone();
        self.store.executor().spawn_detached(move || {
            let mut pause = FLUSH_RETRY_PAUSE;
            // Uses the current index on each attempt, because a snapshot may have replaced it.
            while let Err(error) = store.flush() {
                tracing::warn!(%error, pause_s = pause.as_secs(), "flushing the index failed, retrying");
                store.executor().block_on(tokio::time::sleep(pause));
                pause = (pause * 2).min(FLUSH_RETRY_PAUSE_MAX);
            }
            flushing.store(false, Ordering::Release);
        });
    }
}

/// Returns whether a committed change has removed `id`. A lagging member may not know a new member yet. Ids
/// are never reused, so an id above all ids that were applied here is new.
pub(super) fn was_removed(store: &StoreReader, id: NodeId) -> io::Result<bool> {
    let state = store.index().state();
    if id > state.max_node_id {
        return Ok(false);
    }
    let membership = decode_membership(&state.membership)?;
    Ok(membership.get_node(&id).is_none())
}

/// Lets the log use the formats that all members support at the feature level `level`.
fn allow_log_formats(store: &Store, level: u32) {
    if level >= feature_level::V0_6 {
        store.log().allow_durable_marks();
    }
}

/// Applies one batch and sends the results to the responders.
#[cfg_attr(not(feature = "testing"), expect(unused_mut, reason = "for a planted bug"))]
async fn apply_batch(
    machine: &StateMachine,
    mut entries: Vec<nezha_vlog::Entry>,
    mut responders: Vec<Option<ApplyResponder<TypeConfig>>>,
) -> io::Result<()> {
    let StateMachine { store, stages, .. } = machine;
    planted!("apply-before-commit" =>
        super::planted_bugs::respond_to_applied(store.reader(), &mut entries, &mut responders));
    if let Some(last) = entries.last() {
        assert_committed_and_durable(store.log(), last.log_id)?;
    }
    stages.applying(entries.last().map_or(0, |entry| entry.log_id.index));
    // A client may ask any member for an outcome, whereas a member asks only itself. A responder is no reason
    // to forget a result: its call may fail afterwards, and would then repeat the write.
    let kept = Vec::from_iter(entries.iter().map(|entry| {
        let Payload::Command(command) = &entry.payload else {
            return None;
        };
        let author = command::author_of(command.request());
        let tag = author
            .tag
            .filter(|tag| [0, machine.node_id].contains(&tag.member))?;
        Some((tag, author.caller.user_id))
    }));
    let responds = entries.iter().zip(&responders).zip(&kept);
    let responds = responds.filter(|((_, responder), kept)| responder.is_some() || kept.is_some());
    let responds = responds.map(|((entry, _), _)| entry.log_id.index).collect();
    let results = apply_entries(machine, entries, responds).await?;
    for (kept, result) in kept.into_iter().zip(&results) {
        if let (Some((tag, user_id)), Ok(result)) = (kept, result) {
            machine.recent_writes.insert(tag, user_id, result);
        }
    }
    let state = store.reader().index().state();
    machine.recent_writes.advance(&state);
    allow_log_formats(store, state.feature_level);
    for (responder, result) in responders.into_iter().zip(results) {
        if let Some(responder) = responder {
            responder.send(result);
        }
    }
    Ok(())
}

/// Panics unless the index may refer to the entries up to `last`. (I3)
fn assert_committed_and_durable(log: &nezha_vlog::Log, last: nezha_vlog::LogId) -> io::Result<()> {
    // openraft saves the committed log id before it applies entries. It is absent only in tests without Raft.
    if let Some(committed) = log.committed() {
        assert!(
            last.index <= committed.index,
            "I3, I8: cannot apply {last}: only {committed} is committed"
        );
    }
    // The durable log id would not do: it can go back while a purge waits for its sync.
    let seq = log.seq_of(last.index..last.index + 1).map_err(to_io)?;
    assert!(
        seq <= log.durable_seq() || planted!("flush-without-log"),
        "I3: cannot apply {last}: it is not durable on this node"
    );
    Ok(())
}

/// Applies a batch: in this task if that needs no disk, because a change of threads costs more than a small
/// batch. `responds` has the ascending log indexes whose results this member needs.
async fn apply_entries(
    machine: &StateMachine,
    entries: Vec<nezha_vlog::Entry>,
    responds: Arc<[u64]>,
) -> io::Result<Vec<ApplyResult>> {
    let store = &machine.store;
    let applied = match timed(&responds, |context| machine.applier.try_apply(&entries, context)) {
        Err(IndexError::WouldBlock) => apply_with_space(machine, entries, responds).await?,
        applied => applied,
    };
    match applied {
        // The snapshot will include these entries, and their outcomes stay unknown here. Waiting for it would
        // block its install, which runs in the same task.
        Err(IndexError::Discarded) => Ok(Vec::new()),
        Err(error @ (IndexError::UnsupportedLevel(_) | IndexError::UnknownRequest { .. })) => {
            stop_unsupported(store.executor(), &error);
            Err(io::Error::other(error))
        }
        Err(error @ IndexError::Corruption { .. }) => {
            let text = error.to_string();
            let marks = store.reader().marks();
            let _ = store.fatal_cause.set(FatalCause::Corruption);
            let _ = store
                .executor()
                .spawn_blocking(move || marks.record_other(&error.into()))
                .await;
            Err(io::Error::other(text))
        }
        results => results.map_err(|error| fatal(store, error.into())),
    }
}

/// Applies a batch on a blocking thread. Waits for disk space first if the index might have to write files.
async fn apply_with_space(
    StateMachine { store, applier, .. }: &StateMachine,
    mut entries: Vec<nezha_vlog::Entry>,
    responds: Arc<[u64]>,
) -> io::Result<BatchResult> {
    let mut retry = SpaceRetry::new(store, "apply");
    loop {
        let checked = store.clone();
        let applier = applier.clone();
        let responds = responds.clone();
        let applied = store
            .executor()
            .spawn_blocking(move || match checked.reader().index().check_space() {
                Ok(()) => Ok(timed(&responds, |context| applier.apply(entries, context))),
                Err(error) => Err((entries, error)),
            });
        match applied.await.map_err(io::Error::other)? {
            Ok(applied) => return Ok(applied),
            Err((unapplied, error)) => {
                retry.pause(error.into()).await?;
                entries = unapplied;
            }
        }
    }
}

/// Calls `apply` with its context, and records the duration of a success.
fn timed(responds: &[u64], apply: impl FnOnce(ApplyContext<'_>) -> BatchResult) -> BatchResult {
    let started = Instant::now();
    let applied = apply(ApplyContext {
        max_node_id: &max_node_id,
        responds: &|index| responds.binary_search(&index).is_ok(),
        on_changes: None,
    });
    applied.inspect(|_| APPLY_SECONDS.observe(started.elapsed().as_secs_f64()))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.store.reader().index().state();
        Ok((
            state.applied.map(log_id_from_vlog),
            stored_membership(state.membership_log_id, &state.membership)?,
        ))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // `ready_chunks` would allocate a whole batch for a single entry.
        let mut entries = entries.fuse();
        while !entries.is_done() {
            let (mut pending, mut responders): (Vec<_>, Vec<_>) =
                entries.by_ref().take(BATCH_ENTRIES).try_collect().await?;
            while !pending.is_empty() {
                let entries = self.take_batch(&mut pending).await?;
                let later = responders.split_off(entries.len());
                apply_batch(self, entries, std::mem::replace(&mut responders, later)).await?;
            }
        }
        self.flush_if_due();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        SnapshotBuilder::new(self.store.clone())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let SnapshotData::StagedSnapshot(staged) = snapshot else {
            return Err(io::Error::other("only a staged snapshot can be installed"));
        };
        let started = Instant::now();
        self.log_barrier().await?;
        let store = self.store.clone();
        let staged = Arc::new(staged.into_inner());
        let at = meta.last_log_id;
        let install = move || store.install(&staged);
        retry_until_space(&self.store, "install snapshot", install).await?;
        let state = self.store.reader().index().state();
        self.recent_writes.skip_to(&state);
        allow_log_formats(&self.store, state.feature_level);
        self.applier.publish_snapshot();
        let switch_ms = started.elapsed().as_secs_f64() * 1000.0;
        let store = self.store.clone();
        self.store.executor().spawn_detached(move || {
            if let Err(error) = store.delete_obsolete_files() {
                tracing::warn!(%error, "removing the replaced store failed; the next start retries");
            }
        });
        // During `switch_ms`, this member applied no entries and sent no responses.
        tracing::info!(?at, switch_ms, "installed a snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        // While openraft starts, it may purge the log up to this snapshot, so the index must be flushed.
        // Later it only sends the snapshot.
        if !self.is_started.load(Ordering::Acquire) {
            let store = self.store.clone();
            let flush = move || store.flush();
            retry_until_space(&self.store, "flush index", flush).await?;
        }
        SnapshotStream::open(&self.store).await
    }
}
