//! Points keys at the copies that GC has made of their values. Clients notice nothing, because revisions and
//! values stay the same.
//!
//! The prototype of the paper "Nezha" (ICDE 2026) switches between indexes during three GC phases. Here a
//! single index serves all requests, and GC replaces a pointer only if it has not changed meanwhile, as Titan
//! does.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nezha_vlog::{SegmentId, ValueRef};
use parking_lot::MutexGuard;

use super::change::account;
use crate::history::{HistoryReader, HistoryWriter};
use crate::index::{Index, IndexEntry, ValueLocation, WriteSet};
use crate::{Store, StoreError, SuperVersion};

/// A key whose value GC has copied.
pub struct Relocation {
    /// The key that the value belongs to.
    pub key: Bytes,
    /// For a value of the history, the revision of the change that has replaced it.
    pub replaced_at: Option<u64>,
    /// Location of the original record.
    pub from: ValueRef,
    /// Location of the copy.
    pub to: ValueRef,
}

impl Store {
    /// Returns the live bytes of each of `segments`, without the history. Omits segments with 0 bytes.
    pub(crate) fn current_value_bytes(
        &self,
        super_version: &SuperVersion,
        segments: &BTreeSet<SegmentId>,
    ) -> BTreeMap<SegmentId, u64> {
        // Both numbers must be from the same commit.
        let commits = self.commits();
        let mut current = super_version.index().live_bytes();
        let history = super_version.history_value_bytes();
        drop(commits);
        current.retain(|id, bytes| {
            *bytes = bytes.saturating_sub(history.get(id).copied().unwrap_or(0));
            *bytes > 0 && segments.contains(id)
        });
        current
    }

    /// Returns the oldest bucket of the history after the bucket `after` that has values in `segments`.
    pub(crate) fn next_bucket_in(
        &self,
        super_version: &SuperVersion,
        segments: &BTreeSet<SegmentId>,
        after: u64,
    ) -> Option<u64> {
        // During a commit, the caller may have seen rows whose bytes are not counted yet.
        let _commits = self.commits();
        let mut counted = super_version.index().history_value_bytes().into_keys();
        counted
            .find_map(|(bucket, segment)| (bucket > after && segments.contains(&segment)).then_some(bucket))
    }

    /// Relocates keys to the copies of their values, if the index still refers to the originals. Either all
    /// or none of the values belong to the history.
    ///
    /// Returns the number of values that were replaced or compacted since; `None` if `store_number` is no
    /// longer the live store.
    pub(crate) fn relocate(
        &self,
        store_number: u64,
        relocations: &[Relocation],
    ) -> Result<Option<u64>, StoreError> {
        let mut overtaken = 0;
        for batch in relocations.chunks(self.options.relocate_keys) {
            self.executor().yield_now();
            let commits = self.commits();
            let super_version = self.reader.super_version();
            if super_version.number != store_number {
                return Ok(None);
            }
            for Relocation { from, to, .. } in batch {
                // The store adds a value segment only after its sync.
                assert!(
                    super_version.values().get(to.segment).is_some()
                        && (to.stored_len, to.original_len) == (from.stored_len, from.original_len),
                    "I6: cannot relocate {from:?} to {to:?}, which is not a durable copy of the same length"
                );
            }
            let relocate = if batch[0].replaced_at.is_some() {
                relocate_history
            } else {
                relocate_batch
            };
            overtaken += relocate(&commits, super_version.index.as_ref(), batch)?;
            // Passes the lock to a waiting apply. Otherwise the next batch would take it first.
            MutexGuard::unlock_fair(commits);
        }
        Ok(Some(overtaken))
    }
}

/// Relocates keys in one write of the index. Returns the number of keys that were written since they were
/// copied.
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
            old.location == ValueLocation::At(relocation.from) || planted!("relocate-without-compare")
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
            entries: entries.into(),
            live_delta,
            state,
            ..WriteSet::default()
        })?;
    }
    Ok(overtaken)
}

/// Relocates values of the history in one write of the index. Returns the number of values that were dropped
/// since.
fn relocate_history(
    _commits: &MutexGuard<'_, ()>,
    index: &dyn Index,
    relocations: &[Relocation],
) -> Result<u64, StoreError> {
    let mut set = WriteSet {
        state: index.state(),
        ..WriteSet::default()
    };
    let mut writer = HistoryWriter::default();
    let mut overtaken = 0;
    index.with_view(|view| -> Result<(), StoreError> {
        let mut reader = HistoryReader::new(view);
        let mut kept = Vec::new();
        for relocation in relocations {
            let revision = relocation.replaced_at.expect("all values belong to the history");
            let Some(bucket) = set.state.history.bucket_of(revision) else {
                continue;
            };
            // Apply may have trimmed a compacted revision.
            if revision <= set.state.history.compacted {
                let block = reader.block(revision, &relocation.key)?;
                let mut values = block.iter().flat_map(|change| &change.old);
                if !values.any(|old| old.location == ValueLocation::At(relocation.from)) {
                    continue;
                }
            }
            kept.push((bucket, revision, relocation));
        }
        overtaken = (relocations.len() - kept.len()) as u64;
        // They are in the order of the history, so each block is written once.
        let mut relocations = kept.into_iter().peekable();
        while let Some(&(bucket, revision, next)) = relocations.peek() {
            let block = reader.block(revision, &next.key)?;
            let mut relocated = block.clone();
            for old in relocated.iter_mut().flat_map(|change| &mut change.old) {
                if let Some((.., relocation)) =
                    relocations.next_if(|(.., next)| old.location == ValueLocation::At(next.from))
                {
                    old.location = ValueLocation::At(relocation.to);
                    set.state.next_value_segment =
                        set.state.next_value_segment.max(relocation.to.segment.get() + 1);
                }
            }
            assert!(
                relocated != block,
                "I6: a value of revision {revision} has moved during a gc job"
            );
            writer.replace_block(bucket, &block, relocated);
        }
        Ok(())
    })??;
    set.history = writer.take(&mut set.live_delta);
    index.commit(set)?;
    Ok(overtaken)
}
