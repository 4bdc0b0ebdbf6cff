//! Relocates keys whose values gc has copied. Clients see no change: revisions and values stay the same.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nezha_vlog::ValueRef;
use parking_lot::MutexGuard;

use super::change::account;
use crate::storage::index::{Index, IndexEntry, ValueLocation, WriteSet};
use crate::storage::planted_bugs::{Bug, planted};
use crate::storage::{Store, StoreError};

/// A key whose value gc has copied.
pub struct Relocation {
    /// The key.
    pub key: Bytes,
    /// Location of the original record.
    pub from: ValueRef,
    /// Location of the copy.
    pub to: ValueRef,
}

impl Store {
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
