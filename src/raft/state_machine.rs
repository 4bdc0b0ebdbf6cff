//! `RaftStateMachine`: applies keys and value locations to the index. It does not access value files.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::stream::Fuse;
use futures::{FutureExt, Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::oneshot;

use super::log::wait_for_space::{SpaceRetry, fatal, retry_until_space};
use super::log::write_stages::WriteStages;
use super::log::writer::to_io;
use super::snapshot::{Snapshot, SnapshotBuilder, SnapshotData, SnapshotStream};
use super::types::codec::{
    decode_membership, entry_to_vlog, log_id_from_vlog, max_node_id, stored_membership,
};
use super::types::errors::stop_unsupported;
use super::types::{LogId, NodeId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::metrics::APPLY_SECONDS;
use nezha_store::index::IndexError;
use nezha_store::{ApplyContext, ApplyResult, FatalCause, Store};

/// openraft with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Maximum number of entries in a write batch.
const BATCH_ENTRIES: usize = 512;
/// Maximum memory of the entries in a write batch, in bytes; the last entry may exceed it.
const BATCH_BYTES: u64 = 4 << 20;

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
}

impl StateMachine {
    /// Creates the state machine of an open store. `stages`: see [`LogStore::stages`].
    ///
    /// [`LogStore::stages`]: super::log::storage::LogStore::stages
    pub fn new(
        store: Arc<Store>,
        applier: Arc<dyn Applier>,
        policy: FlushPolicy,
        stages: Arc<WriteStages>,
    ) -> Self {
        Self {
            store,
            applier,
            policy,
            flushing: Arc::new(AtomicBool::new(false)),
            is_started: Arc::default(),
            stages,
        }
    }

    /// Flag that the caller must set when openraft has started.
    pub(super) fn is_started(&self) -> Arc<AtomicBool> {
        self.is_started.clone()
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

    /// Starts a flush in the background if the policy requires one and none is running.
    fn flush_if_due(&self) {
        let index = self.store.index();
        let applied = index.state().applied.map_or(0, |id| id.index);
        let flushed = index.flushed().map_or(0, |id| id.index);
        let due = applied.saturating_sub(flushed) >= self.policy.entries
            || self.store.log().bytes_since(flushed) >= self.policy.log_bytes;
        if !due || self.flushing.swap(true, Ordering::AcqRel) {
            return;
        }
        let (flushing, store) = (self.flushing.clone(), self.store.clone());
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
pub(super) fn was_removed(store: &Store, id: NodeId) -> io::Result<bool> {
    let state = store.index().state();
    if id > state.max_node_id {
        return Ok(false);
    }
    let membership = decode_membership(&state.membership)?;
    Ok(membership.get_node(&id).is_none())
}

/// An entry and the responder of its proposal.
type Item = Result<EntryResponder<TypeConfig>, io::Error>;

/// Returns the available entries, up to the limits of a batch. Waits for the first one; None at the end.
async fn next_batch(entries: &mut Fuse<impl Stream<Item = Item> + Unpin>) -> Option<Vec<Item>> {
    let mut next = entries.next().await;
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(item) = next {
        bytes += memory_bytes(&item);
        batch.push(item);
        next = if batch.len() < BATCH_ENTRIES && bytes < BATCH_BYTES {
            entries.next().now_or_never().flatten()
        } else {
            None
        };
    }
    (!batch.is_empty()).then_some(batch)
}

/// Memory that a command needs, in bytes. Other entries are small.
fn memory_bytes(item: &Item) -> u64 {
    match item {
        Ok((entry, _)) => match &entry.payload {
            EntryPayload::Normal(command) => command.size(),
            _ => 0,
        },
        Err(_) => 0,
    }
}

/// Applies one batch and sends the results to the responders.
async fn apply_batch(machine: &StateMachine, batch: Vec<Item>) -> io::Result<()> {
    let StateMachine { store, stages, .. } = machine;
    let mut entries = Vec::with_capacity(batch.len());
    let mut responders: Vec<Option<ApplyResponder<TypeConfig>>> = Vec::with_capacity(batch.len());
    for item in batch {
        let (entry, responder) = item?;
        entries.push(entry_to_vlog(entry));
        responders.push(responder);
    }
    planted!("apply-before-commit" =>
        super::planted_bugs::respond_to_applied(store, &mut entries, &mut responders));
    // openraft saves the committed log id before it applies entries. It is absent only in tests without Raft.
    if let (Some(committed), Some(last)) = (store.log().committed(), entries.last()) {
        assert!(
            last.log_id.index <= committed.index,
            "I8: cannot apply {}: only {committed} is committed",
            last.log_id
        );
    }
    stages.applying(entries.last().map_or(0, |entry| entry.log_id.index));
    let has_responder = entries.iter().zip(&responders);
    let responds: HashSet<u64> = has_responder
        .filter(|(_, responder)| responder.is_some())
        .map(|(entry, _)| entry.log_id.index)
        .collect();
    let results = apply_with_space(machine, entries, Arc::new(responds)).await?;
    for (responder, result) in responders.into_iter().zip(results) {
        if let Some(responder) = responder {
            responder.send(result);
        }
    }
    Ok(())
}

/// Applies a batch. Waits for disk space first if the index might have to write files.
async fn apply_with_space(
    StateMachine { store, applier, .. }: &StateMachine,
    mut entries: Vec<nezha_vlog::Entry>,
    responds: Arc<HashSet<u64>>,
) -> io::Result<Vec<ApplyResult>> {
    let mut wait = SpaceRetry::new(store, "apply");
    loop {
        let (checked, applier, responds) = (store.clone(), applier.clone(), responds.clone());
        let applied = store
            .executor()
            .spawn_blocking(move || match checked.index().check_space() {
                Ok(()) => {
                    let _timer = APPLY_SECONDS.start_timer();
                    let context = ApplyContext {
                        max_node_id: &max_node_id,
                        responds: &|index| responds.contains(&index),
                        on_changes: None,
                    };
                    Ok(applier.apply(entries, context))
                }
                Err(error) => Err((entries, error)),
            });
        match applied.await.map_err(io::Error::other)? {
            Ok(Err(error @ (IndexError::UnsupportedLevel(_) | IndexError::UnknownRequest { .. }))) => {
                stop_unsupported(store.executor(), &error);
                return Err(io::Error::other(error));
            }
            Ok(Err(error @ IndexError::Corruption { .. })) => {
                let (text, marks) = (error.to_string(), store.marks());
                let _ = store.fatal_cause.set(FatalCause::Corruption);
                let _ = store
                    .executor()
                    .spawn_blocking(move || marks.record_other(&error.into()))
                    .await;
                return Err(io::Error::other(text));
            }
            Ok(outcomes) => return outcomes.map_err(|error| fatal(store, error.into())),
            Err((unapplied, error)) => {
                wait.pause(error.into()).await?;
                entries = unapplied;
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.store.index().state();
        Ok((
            state.applied.map(log_id_from_vlog),
            stored_membership(state.membership_log_id, &state.membership)?,
        ))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut entries = entries.fuse();
        while let Some(batch) = next_batch(&mut entries).await {
            apply_batch(self, batch).await?;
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
        let (store, staged) = (self.store.clone(), Arc::new(staged.into_inner()));
        let at = meta.last_log_id;
        let install = move || store.install(&staged);
        retry_until_space(&self.store, "install snapshot", install).await?;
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::stream;
    use nezha_vlog::{RecordRef, SegmentId, ValueRef};

    use super::*;
    use crate::types::Entry;

    fn item(index: u64, value_len: usize) -> Item {
        let record = RecordRef {
            is_delete: false,
            key: Bytes::from_static(b"key"),
            value_ref: ValueRef {
                segment: SegmentId::new(1),
                offset: 0,
                value_len: value_len as u32,
            },
            inline: Some(Bytes::from(vec![0; value_len])),
        };
        let entry = Entry {
            log_id: log_id_from_vlog(nezha_vlog::LogId::new(1, 1, index)),
            payload: EntryPayload::Normal(nezha_vlog::Command::WithoutValues {
                request: Bytes::new(),
                records: vec![record],
            }),
        };
        Ok((entry, None))
    }

    #[tokio::test]
    async fn a_batch_ends_at_its_limits_or_if_no_entry_is_available() {
        let small = (0..BATCH_ENTRIES as u64 + 3).map(|index| item(index, 1));
        let large = (0..5).map(|index| item(1000 + index, 3 << 19));
        let late = stream::once(async {
            tokio::task::yield_now().await;
            item(2000, 1)
        });
        let mut entries = stream::iter(small.chain(large)).chain(Box::pin(late)).fuse();
        let mut sizes = Vec::new();
        while let Some(batch) = next_batch(&mut entries).await {
            sizes.push(batch.len());
        }
        // 3 small and 3 large entries reach the byte limit. Then follow the remaining entries, and the late
        // one.
        assert_eq!(sizes, [BATCH_ENTRIES, 6, 2, 1]);
    }
}
