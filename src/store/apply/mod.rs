//! The two writers of the index: apply, which executes committed entries, and relocation, which points keys
//! at the copies that GC has made.
//!
//! Both take the same lock, so that neither overwrites the other's change (I6). An entry's effect depends
//! only on the log, so it is the same on every replica and with every index engine (I11).

pub(crate) mod barrier;
mod batch;
mod bulk_delete;
mod change;
mod deadline;
mod history;
mod import;
mod relocate;
#[cfg(test)]
mod tests;
pub(crate) mod thread;
mod txn;

use crate::ReadTier;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::log::request::Request;
use nezha_api::v1::ImportStep;
use nezha_vlog::{Command, Entry, Payload, RecordRef};
use parking_lot::MutexGuard;

use super::command::{self, Author, DecodedCommand};
use super::index::{Index, IndexError, MemoryOnly, PackedList, feature_level};
use super::system::auth::{self, Auth, Caller};
use super::system::{Alarms, Backups, ImportState, alarm, backup, lease};
use super::txn::{CommandError, CommandResult, RangeRead, Refusal, TxnResult};
use super::{Store, SuperVersion};
use crate::PinnedView;
use batch::Batch;
pub use change::Change;
pub(crate) use change::account;
pub use relocate::Relocation;
use txn::TxnApplier;

/// Maximum size of the commands of [`Store::try_apply`] with their inline values, in bytes: about 100 puts.
const SMALL_BATCH_BYTES: u64 = 16 << 10;

/// Result of applying an entry, or why it has changed nothing.
pub type ApplyResult = Result<CommandResult, Refusal>;

/// What apply needs to know besides the entries.
pub struct ApplyContext<'a> {
    /// Returns the highest node id of an encoded membership.
    pub max_node_id: &'a dyn Fn(&Bytes) -> u64,
    /// Whether this member needs the results of the operations in the entry with this log index.
    pub responds: &'a dyn Fn(u64) -> bool,
    /// Receives all changes of each entry that has changed keys, in the order of the log, as soon as readers
    /// can see them. It must not block. Without it, apply builds a list of changes only for the history.
    pub on_changes: Option<&'a dyn Fn(PackedList<Change>)>,
}

impl Default for ApplyContext<'_> {
    /// For tests and benchmarks without memberships.
    fn default() -> Self {
        Self {
            max_node_id: &|_| 0,
            responds: &|_| true,
            on_changes: None,
        }
    }
}

impl Store {
    /// Applies committed entries to the live index, in order. Their commands must be without values.
    ///
    /// The entries become visible atomically, except that apply pauses at each log index that
    /// [`crate::StoreHasher::hash`] waits for, and that requests that read key ranges are applied alone.
    ///
    /// Errors: `OutOfOrder` if the log indices do not ascend from the applied one; `UnsupportedLevel`;
    /// `UnknownRequest`; `Discarded`; errors of the engine. Blocking: for each batch, one read of its keys,
    /// and one write without a sync.
    pub fn apply(
        &self,
        entries: Vec<Entry>,
        context: &ApplyContext<'_>,
    ) -> Result<Vec<ApplyResult>, IndexError> {
        let _thread = self.apply_thread.enter();
        let _commits = self.commits();
        let super_version = self.reader.super_version();
        if super_version.index().is_discarded() {
            return Err(IndexError::Discarded);
        }
        let system = self.reader.system();
        let requests = decode(&entries)?;
        let mut results = Vec::with_capacity(entries.len());
        while let Some(first) = entries.get(results.len()) {
            let (entries, requests) = (&entries[results.len()..], &requests[results.len()..]);
            let pause_at = self
                .apply_barrier
                .next()
                .unwrap_or(u64::MAX)
                .max(first.log_id.index);
            let alone = entries.iter().zip(requests).position(|(entry, request)| {
                needs_own_batch(request.as_ref().map(|(_, request)| &**request), &|| {
                    (context.responds)(entry.log_id.index)
                })
            });
            let end = alone.map_or(entries.len(), |alone| alone.max(1));
            let end = end.min(entries.partition_point(|entry| entry.log_id.index <= pause_at));
            results.extend(self.retry_until_space(|| {
                apply_batch(
                    super_version.index(),
                    system.auth(),
                    system.is_importing(),
                    &entries[..end],
                    requests,
                    context,
                    |result| pin_for_response(&super_version, result),
                )
            })?);
            if matches!(&requests[0], Some((_, request)) if matches!(**request, Request::Import(_))) {
                system
                    .import_state
                    .store(Arc::new(ImportState::read(super_version.index())?));
            }
            self.apply_barrier.release(self.reader.applied_index());
        }
        system.record_deadline(earliest_deadline_ms(&requests));
        if requests
            .iter()
            .flatten()
            .any(|(_, request)| matches!(**request, Request::Alarm(_) | Request::Backup(_)))
        {
            let backups = Arc::new(Backups::read(super_version.index())?);
            if backups.has_progress_since(&system.backups.swap(backups.clone())) {
                *system.backup_progress_at.lock() = Some(std::time::Instant::now());
            }
            system
                .alarms
                .store(Arc::new(Alarms::read(super_version.index())?));
        }
        Ok(results)
    }

    /// Like [`Store::apply`] for a few transactions on single keys, but never blocks.
    ///
    /// Errors: also `WouldBlock`, which has applied nothing.
    pub fn try_apply(
        &self,
        entries: &[Entry],
        context: &ApplyContext<'_>,
    ) -> Result<Vec<ApplyResult>, IndexError> {
        let bytes = entries.iter().map(|entry| match &entry.payload {
            Payload::Command(command) => command.size(),
            _ => 0,
        });
        let is_small = !entries.is_empty() && bytes.sum::<u64>() <= SMALL_BATCH_BYTES;
        let commits = is_small.then(|| self.commits.try_lock()).flatten();
        let _commits = commits.ok_or(IndexError::WouldBlock)?;
        let super_version = self.reader.super_version();
        let memory = super_version.index().nonblocking();
        let memory = memory.filter(|_| self.apply_barrier.next().is_none());
        let index = MemoryOnly(memory.ok_or(IndexError::WouldBlock)?);
        let requests = decode(entries)?;
        let is_simple = |(entry, request): (&Entry, &Option<DecodedCommand>)| match request
            .as_ref()
            .map(|(_, request)| &**request)
        {
            Some(Request::Txn(txn)) => {
                !txn::reads_committed_index(txn, &|| (context.responds)(entry.log_id.index))
            }
            _ => false,
        };
        if !entries.iter().zip(&requests).all(is_simple) {
            return Err(IndexError::WouldBlock);
        }
        let pin = |result: &mut CommandResult| pin_for_response(&super_version, result);
        let system = self.reader.system();
        let results = apply_batch(
            &index,
            system.auth(),
            system.is_importing(),
            entries,
            &requests,
            context,
            pin,
        )?;
        system.record_deadline(earliest_deadline_ms(&requests));
        Ok(results)
    }

    pub(super) fn commits(&self) -> MutexGuard<'_, ()> {
        self.commits.lock()
    }
}

/// Pins the files and the state of the index that the response to a command still has to read.
fn pin_for_response(super_version: &Arc<SuperVersion>, result: &mut CommandResult) -> Result<(), IndexError> {
    if !result.txn.has_pairs() {
        return Ok(());
    }
    result.super_version = Some(super_version.clone());
    let reads = result.txn.range_reads();
    if reads.iter().any(|read| matches!(read, RangeRead::Pending(_))) {
        result.view = Some(PinnedView::of(super_version.clone(), ReadTier::DISK)?);
    }
    Ok(())
}

/// Returns the request of each entry that has a command.
fn decode(entries: &[Entry]) -> Result<Vec<Option<DecodedCommand>>, IndexError> {
    let decode = |entry: &Entry| match &entry.payload {
        Payload::Blank | Payload::Membership(_) => Ok(None),
        Payload::Command(Command::WithoutValues { request, records }) => {
            command::decode(request, records, entry.log_id.index).map(Some)
        }
        Payload::Command(other) => panic!("apply needs the locations of the values, got {other}"),
    };
    entries.iter().map(decode).collect()
}

/// Returns the earliest deadline that the requests may set; `u64::MAX` if they set none.
fn earliest_deadline_ms(requests: &[Option<DecodedCommand>]) -> u64 {
    let deadlines = requests.iter().flatten().map(|(_, request)| match &**request {
        Request::Txn(txn) => deadline::earliest_deadline_ms(txn),
        _ => u64::MAX,
    });
    deadlines.fold(u64::MAX, u64::min)
}

fn records(entry: &Entry) -> &[RecordRef] {
    match &entry.payload {
        Payload::Command(Command::WithoutValues { records, .. }) => records,
        _ => &[],
    }
}

/// Whether this request needs its own batch: it reads the committed index and would miss earlier entries of
/// the batch.
fn needs_own_batch(request: Option<&Request>, responds: &dyn Fn() -> bool) -> bool {
    match request {
        Some(Request::Txn(txn)) => txn::reads_committed_index(txn, responds),
        Some(Request::LeaseRevoke(_) | Request::SetHistoryLimit(_) | Request::ForceRevision(_)) => true,
        Some(Request::TrimHistory(_)) => true,
        Some(Request::Compact(_) | Request::Import(_) | Request::Auth(_)) => true,
        Some(Request::LeaseGrant(_) | Request::LeaseCheckpoint(_) | Request::Backup(_)) => false,
        Some(Request::ExpireKeys(_) | Request::PostponeDeadlines(_)) => false,
        Some(Request::Alarm(_) | Request::RaiseFeatureLevel(_) | Request::ClockMs(_)) | None => false,
    }
}

/// Whether this request may change users or roles.
fn changes_auth(request: &Request) -> bool {
    match request {
        Request::Import(import) => import
            .request
            .iter()
            .any(|request| request.step() == ImportStep::Finish),
        request => matches!(request, Request::Auth(_)),
    }
}

/// Whether an unfinished import forbids this request.
fn conflicts_with_import(caller: Caller, request: &Request) -> bool {
    match request {
        Request::Txn(_) | Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::Compact(_) => true,
        // A restore must replace the key of tokens, even if the backup ends during an import.
        Request::Auth(_) => caller != Caller::MEMBER,
        _ => false,
    }
}

/// Like [`Store::apply`], in one batch, for an index without a store.
#[cfg(any(test, feature = "testing"))]
pub fn apply_entries(
    index: &dyn Index,
    entries: Vec<Entry>,
    max_node_id: &dyn Fn(&Bytes) -> u64,
) -> Result<Vec<ApplyResult>, IndexError> {
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let context = ApplyContext {
        max_node_id,
        ..ApplyContext::default()
    };
    let auth = Auth::default();
    auth.replace(auth::AuthState::read(index)?);
    let is_importing = ImportState::read(index)?.is_unfinished();
    apply_batch(
        index,
        &auth,
        is_importing,
        &entries,
        &decode(&entries)?,
        &context,
        |_| Ok(()),
    )
}

/// Applies entries, and commits them in one write together with the applied log id. Each entry sees the
/// effects of all earlier ones. After an error, nothing is committed. `pin` receives each result before the
/// commit.
fn apply_batch(
    index: &dyn Index,
    auth: &Auth,
    is_importing: bool,
    entries: &[Entry],
    requests: &[Option<DecodedCommand>],
    context: &ApplyContext<'_>,
    pin: impl Fn(&mut CommandResult) -> Result<(), IndexError>,
) -> Result<Vec<ApplyResult>, IndexError> {
    let keys = entries.iter().flat_map(records).map(|record| &record.key);
    let mut batch = Batch::load(index, keys, context.on_changes.is_some())?;
    batch.is_importing = is_importing;
    let mut change_lists = Vec::new();
    let mut results = Vec::with_capacity(entries.len());
    for (entry, request) in entries.iter().zip(requests) {
        batch.advance(entry.log_id)?;
        let applied = apply_entry(&mut batch, auth, entry, request.as_ref(), context);
        results.push(match applied {
            Ok(txn) => Ok(CommandResult {
                revision: batch.state.revision,
                log_index: entry.log_id.index,
                txn,
                lease: request.as_ref().and_then(|(_, request)| match **request {
                    Request::LeaseGrant(grant) => Some(grant),
                    _ => None,
                }),
                super_version: None,
                view: None,
            }),
            Err(error) => Err(error.into_refusal()?),
        });
        if context.on_changes.is_some() {
            change_lists.extend(batch.changes.clone().filter(|changes| !changes.is_empty()));
        }
        batch.record_changes();
        batch.assert_history_bounds();
    }
    results.iter_mut().flatten().try_for_each(pin)?;
    let writes = batch.into_write_set();
    if matches!(&requests[0], Some((_, request)) if changes_auth(request)) {
        auth.commit(index, writes)?;
    } else {
        index.commit(writes)?;
    }
    if let Some(on_changes) = context.on_changes {
        change_lists.into_iter().for_each(on_changes);
    }
    Ok(results)
}

fn apply_entry(
    batch: &mut Batch<'_>,
    auth: &Auth,
    entry: &Entry,
    command: Option<&DecodedCommand>,
    context: &ApplyContext<'_>,
) -> Result<TxnResult, CommandError> {
    if let Payload::Membership(bytes) = &entry.payload {
        batch.state.max_node_id = batch.state.max_node_id.max((context.max_node_id)(bytes));
        batch.state.membership_log_id = Some(entry.log_id);
        batch.state.membership = bytes.clone();
    }
    let Some((header, request)) = command else {
        return Ok(TxnResult::default());
    };
    // Even a refused command sets the time, because the commands of the same millisecond have no stamp.
    if header.time_ms > 0 {
        batch.state.history.stamp(header.time_ms, batch.next_revision);
    }
    let caller = Author::from(header).caller;
    let mut required = Vec::new();
    if auth.is_enabled() {
        required = auth::required_permissions(request, records(entry));
        auth.check(caller, &required, Some(&mut batch.system))?;
    }
    if batch.is_importing && conflicts_with_import(caller, request) {
        return Err(Refusal::Importing.into());
    }
    match &**request {
        Request::Txn(txn) => {
            let applier = TxnApplier {
                batch,
                records: records(entry),
                responds: (context.responds)(entry.log_id.index),
            };
            let result = applier.apply(txn)?;
            auth.record_writer(caller, &required, &mut batch.system)?;
            return Ok(result);
        }
        Request::LeaseGrant(grant) => {
            let user_id = if auth.is_enabled() { caller.user_id } else { 0 };
            lease::grant(&mut batch.system, grant, entry.log_id.index, user_id)?
        }
        Request::LeaseRevoke(revoke) => {
            lease::revoke(&mut batch.system, revoke)?;
            batch.delete_lease_keys(revoke.id)?;
        }
        Request::LeaseCheckpoint(checkpoint) => lease::checkpoint(&mut batch.system, checkpoint)?,
        Request::ExpireKeys(expire) => batch.expire_keys(expire)?,
        Request::PostponeDeadlines(postpone) => batch.postpone_deadlines(postpone)?,
        Request::Alarm(alarm) => alarm::apply(&mut batch.system, alarm)?,
        Request::ClockMs(clock_ms) => batch.set_clock(*clock_ms),
        Request::SetHistoryLimit(limit) => batch.set_history_limit(limit)?,
        Request::TrimHistory(changes) => batch.trim_history(*changes as usize)?,
        Request::Compact(revision) => batch.compact(*revision)?,
        Request::Import(import) => batch.import(import, records(entry), auth)?,
        Request::ForceRevision(revision) => batch.force_revision(*revision),
        Request::Backup(progress) => backup::apply(&mut batch.system, progress)?,
        Request::RaiseFeatureLevel(raise) => {
            // The leader has not asked a member that was added in the meantime.
            if batch.state.membership_log_id.map_or(0, |id| id.index) != raise.membership_index {
                return Err(Refusal::Conflict.into());
            }
            feature_level::check("the cluster", raise.level).map_err(IndexError::from)?;
            batch.state.feature_level = batch.state.feature_level.max(raise.level);
        }
        Request::Auth(request) => {
            let log_index = entry.log_id.index;
            let change = request
                .change
                .as_ref()
                .ok_or(IndexError::UnknownRequest { log_index })?;
            auth::apply(&auth.state(), &mut batch.system, change)?;
        }
    }
    Ok(TxnResult::default())
}
