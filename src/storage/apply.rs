//! Changes the index: applies committed entries, and relocates keys whose values gc has copied.
//!
//! Both take the same lock, so that neither overwrites a change of the other (I6). The effect of an entry depends on the log
//! alone, and is the same with every index engine and on every replica (I11).

mod batch;
mod request;
#[cfg(test)]
mod request_test;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nezha_api::etcd::AlarmType;
use nezha_api::log::Request;
use nezha_vlog::{EntryMeta, EntryMetaPayload, LogId, OpKind, OpMeta, ValueRef};
use parking_lot::MutexGuard;
use prost::Message;

use super::planted_bugs::{Bug, planted};
use super::{Store, StoreError, SuperVersion};
use crate::storage::index::{AppliedState, Index, IndexEntry, IndexError, ValueLocation, WriteSet};
use crate::txn::{Pair, RANGES_BYTES_MAX, RangeMemory, Refusal, RequestResult, Visitor, select, visit_range};

use batch::Batch;
pub(crate) use batch::account;
use request::{PendingRange, RequestApplier, needs_own_batch};

/// Result of applying an entry.
#[derive(Debug)]
pub enum ApplyResult {
    /// A blank entry, a membership, or a request of another member.
    None,
    /// A put or a delete of one key.
    Write(WriteResult),
    /// A request, or why it has changed nothing.
    Request(Result<Box<RequestResult>, Refusal>),
}

#[cfg(test)]
impl ApplyResult {
    /// Returns the result of a put or a delete of one key.
    pub fn write(&self) -> Option<WriteResult> {
        match self {
            ApplyResult::Write(result) => Some(*result),
            _ => None,
        }
    }
}

/// Result of a put or a delete of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteResult {
    /// False if the precondition failed; nothing was written then.
    pub succeeded: bool,
    /// The key existed before the operation.
    pub existed: bool,
    /// `mod_revision` of the key after the operation; 0 if it does not exist.
    pub mod_revision: u64,
    /// Revision of the store after the operation.
    pub revision: u64,
}

/// A key whose value gc has copied.
pub struct Relocation {
    /// The key.
    pub key: Bytes,
    /// Location of the original record.
    pub from: ValueRef,
    /// Location of the copy.
    pub to: ValueRef,
}

/// What apply needs to know besides the entries.
pub struct ApplyContext<'a> {
    /// Returns the highest node id of an encoded membership.
    pub max_node_id: &'a dyn Fn(&Bytes) -> u64,
    /// Whether this member responds to the client that has sent the entry with this log index.
    pub responds: &'a dyn Fn(u64) -> bool,
}

impl Default for ApplyContext<'_> {
    /// For tests and benchmarks without memberships.
    fn default() -> Self {
        Self {
            max_node_id: &|_| 0,
            responds: &|_| true,
        }
    }
}

impl Store {
    /// Applies committed entries to the live index; see [`apply_entries`].
    ///
    /// They become visible atomically, except that apply pauses at each log index that [`Store::hash`] waits for, and that requests
    /// that read key ranges are applied alone.
    pub fn apply(
        &self,
        metas: Vec<EntryMeta>,
        context: &ApplyContext<'_>,
    ) -> Result<Vec<ApplyResult>, IndexError> {
        self.waiting_applies.fetch_add(1, Ordering::Relaxed);
        let _commits = self.commits();
        self.waiting_applies.fetch_sub(1, Ordering::Relaxed);
        let super_version = self.super_version();
        let mut entries = decode(metas, context)?;
        let mut results = Vec::with_capacity(entries.len());
        while let Some(first) = entries.first() {
            let pause_at = self
                .apply_barrier
                .next()
                .unwrap_or(u64::MAX)
                .max(first.log_id.index);
            let alone = entries.iter().position(|entry| entry.needs_own_batch);
            let end = match alone {
                Some(0) => 1,
                Some(alone) => alone,
                None => entries.len(),
            };
            let end = end.min(entries.partition_point(|entry| entry.log_id.index <= pause_at));
            let rest = entries.split_off(end);
            let applied = apply_batch(super_version.index(), entries, context, &mut |pending| {
                self.read_pending(&super_version, pending)
            });
            let mut applied = applied?;
            for result in &mut applied {
                if let ApplyResult::Request(Ok(result)) = result {
                    result.super_version = Some(super_version.clone());
                }
            }
            results.append(&mut applied);
            self.apply_barrier.release(self.applied_index());
            entries = rest;
        }
        Ok(results)
    }

    /// Reads ranges for the response to a transaction on another thread. Returns when their state is pinned.
    fn read_pending(&self, super_version: &Arc<SuperVersion>, pending: Vec<PendingRange>) {
        let (pinned, is_pinned) = std::sync::mpsc::channel::<()>();
        let super_version = super_version.clone();
        let read = move || {
            let mut pending = Some((pending, pinned));
            let viewed = super_version.index().view(&mut |view| {
                let Some((pending, pinned)) = pending.take() else {
                    return;
                };
                drop(pinned);
                let mut memory = RangeMemory::new(RANGES_BYTES_MAX);
                for range in pending {
                    let visit = |visitor: &mut Visitor<'_>| {
                        visit_range(&range.request, view, &range.overlay, visitor)
                    };
                    let value = |(key, entry): &Pair| super_version.read(entry, key);
                    let is_canceled = || range.result.is_closed();
                    let selected = select(&range.request, &mut memory, visit, &value, &is_canceled);
                    // The client may have disconnected.
                    let _ = range.result.send(selected);
                }
            });
            if let Err(error) = viewed {
                tracing::error!(%error, "reading a range of a transaction failed");
            }
        };
        // Without the thread, the results are dropped, and the client receives an error.
        if let Err(error) = self.executor().spawn_reader("range-reader", read) {
            tracing::error!(%error, "cannot start a thread to read a range of a transaction");
        }
        // Nothing is sent: the channel closes when the state is pinned.
        let _ = is_pinned.recv();
    }

    /// Relocates keys to the copies of their values, if the index still refers to the originals.
    ///
    /// Returns the number of keys that were written since; `None` if `store_number` is no longer the live store.
    pub fn relocate(&self, store_number: u64, relocations: &[Relocation]) -> Result<Option<u64>, StoreError> {
        let mut overtaken = 0;
        for batch in relocations.chunks(self.options.relocate_keys) {
            self.executor().yield_now();
            // The mutex is not fair: without yielding, the job would starve apply.
            while self.waiting_applies.load(Ordering::Relaxed) > 0 {
                std::thread::yield_now();
            }
            let commits = self.commits();
            let super_version = self.super_version();
            if super_version.number != store_number {
                return Ok(None);
            }
            overtaken += relocate_batch(&commits, super_version.index.as_ref(), batch)?;
        }
        Ok(Some(overtaken))
    }

    pub(super) fn commits(&self) -> MutexGuard<'_, ()> {
        self.commits.lock()
    }
}

/// Checks that no alarm forbids a change, as in etcd. `adds_data`: it writes values or grants leases.
pub fn check_alarms(state: &AppliedState, adds_data: bool) -> Result<(), Refusal> {
    if state.has_alarm(AlarmType::Corrupt) {
        Err(Refusal::Alarm(AlarmType::Corrupt))
    } else if adds_data && state.has_alarm(AlarmType::Nospace) {
        Err(Refusal::Alarm(AlarmType::Nospace))
    } else {
        Ok(())
    }
}

/// A log entry whose request is decoded.
struct DecodedEntry {
    log_id: LogId,
    payload: Payload,
    responds: bool,
    needs_own_batch: bool,
}

enum Payload {
    Blank,
    Membership(Bytes),
    Write(OpMeta),
    Request(Box<Request>, Vec<OpMeta>),
}

fn decode(metas: Vec<EntryMeta>, context: &ApplyContext<'_>) -> Result<Vec<DecodedEntry>, IndexError> {
    let decode = |EntryMeta { log_id, payload }: EntryMeta| {
        let (mut responds, mut needs_batch) = (false, false);
        let unknown = || IndexError::UnknownRequest {
            log_index: log_id.index,
        };
        let payload = match payload {
            EntryMetaPayload::Blank => Payload::Blank,
            EntryMetaPayload::Membership(bytes) => Payload::Membership(bytes),
            EntryMetaPayload::Command { request, mut ops } if request.is_empty() => {
                Payload::Write(ops.pop().ok_or_else(unknown)?)
            }
            EntryMetaPayload::Command { request, ops } => {
                let request = Request::decode(request).map_err(|_| unknown())?;
                responds = (context.responds)(log_id.index);
                needs_batch = needs_own_batch(&request, responds);
                Payload::Request(Box::new(request), ops)
            }
        };
        Ok(DecodedEntry {
            log_id,
            payload,
            responds,
            needs_own_batch: needs_batch,
        })
    };
    metas.into_iter().map(decode).collect()
}

/// Applies committed entries in order, and commits them in one write together with the applied log id.
///
/// Each entry sees the effects of all earlier ones. Requests that read key ranges must be alone.
///
/// Errors: `OutOfOrder` if the log indices do not ascend from the applied one; `UnknownRequest`; errors of the engine. Nothing is
/// committed then.
/// Blocking: one batched read, and one write without a sync. Callers must not run concurrently.
#[cfg(any(test, debug_assertions))]
pub fn apply_entries(
    index: &dyn Index,
    metas: Vec<EntryMeta>,
    max_node_id: &dyn Fn(&Bytes) -> u64,
) -> Result<Vec<ApplyResult>, IndexError> {
    let context = ApplyContext {
        max_node_id,
        responds: &|_| false,
    };
    apply_batch(index, decode(metas, &context)?, &context, &mut drop)
}

fn apply_batch(
    index: &dyn Index,
    entries: Vec<DecodedEntry>,
    context: &ApplyContext<'_>,
    read_pending: &mut dyn FnMut(Vec<PendingRange>),
) -> Result<Vec<ApplyResult>, IndexError> {
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let ops = entries.iter().flat_map(|entry| match &entry.payload {
        Payload::Write(op) => std::slice::from_ref(op),
        Payload::Request(_, ops) => ops,
        Payload::Blank | Payload::Membership(_) => &[],
    });
    let mut batch = Batch::load(index, ops.map(|op| &op.key))?;
    let mut pending_ranges = Vec::new();
    let mut results = Vec::with_capacity(entries.len());
    for entry in entries {
        batch.advance(entry.log_id)?;
        results.push(match entry.payload {
            Payload::Blank => ApplyResult::None,
            Payload::Membership(bytes) => {
                batch.state.max_node_id = batch.state.max_node_id.max((context.max_node_id)(&bytes));
                batch.state.membership_log_id = Some(entry.log_id);
                batch.state.membership = bytes;
                ApplyResult::None
            }
            Payload::Write(op) => match check_alarms(&batch.state, op.kind == OpKind::Put) {
                Ok(()) => ApplyResult::Write(batch.write(entry.log_id.index, op)?),
                Err(refusal) => ApplyResult::Request(Err(refusal)),
            },
            Payload::Request(request, values) => {
                let mut applier = RequestApplier {
                    batch: &mut batch,
                    log_index: entry.log_id.index,
                    values,
                    responds: entry.responds,
                    pending_ranges: &mut pending_ranges,
                };
                ApplyResult::Request(applier.apply(&request)?.map(Box::new))
            }
        });
    }
    if !pending_ranges.is_empty() {
        read_pending(pending_ranges);
    }
    index.commit(batch.into_write_set())?;
    Ok(results)
}

/// Relocates keys in one write of the index. Returns the number of keys that were written since they were copied.
fn relocate_batch(
    _commits: &MutexGuard<'_, ()>,
    index: &dyn Index,
    relocations: &[Relocation],
) -> Result<u64, StoreError> {
    let keys: Vec<Bytes> = relocations
        .iter()
        .map(|relocation| relocation.key.clone())
        .collect();
    let mut state = index.state();
    let mut live_delta = BTreeMap::new();
    let mut entries = Vec::new();
    for (relocation, old) in relocations.iter().zip(index.multi_get(&keys)?) {
        let unchanged = |old: &IndexEntry| {
            old.location == ValueLocation::At(relocation.from) || planted(Bug::RelocateWithoutCompare)
        };
        let Some(old) = old.filter(unchanged) else {
            continue;
        };
        let new = IndexEntry {
            location: ValueLocation::At(relocation.to),
            ..old.clone()
        };
        account(
            &mut state,
            &mut live_delta,
            &relocation.key,
            Some(old.meta()),
            Some(new.meta()),
        );
        state.next_value_segment = state.next_value_segment.max(relocation.to.segment.get() + 1);
        entries.push((relocation.key.clone(), Some(new)));
    }
    let overtaken = (relocations.len() - entries.len()) as u64;
    if !entries.is_empty() {
        index.commit(WriteSet {
            entries,
            live_delta,
            state,
            ..WriteSet::default()
        })?;
    }
    Ok(overtaken)
}
