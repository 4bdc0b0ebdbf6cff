//! Deletes all keys in a range or of a lease. There can be a million of them, so to save memory they go
//! straight from a scan into packed lists instead of taking a slot each in the batch.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::batch::Batch;
use super::change::account;
use crate::index::{IndexEntry, IndexError, PackedList, ScanRange, TOMBSTONE_BYTES};
use crate::system::{deadline, lease};
use crate::txn::Pair;

/// The deleted keys of a batch that have no slot.
#[derive(Default)]
pub(super) struct BulkDeletes {
    /// Each key, with `None` as its new index entry. `deadline.rs` adds the keys that only get a new
    /// deadline.
    pub(super) writes: PackedList<(Bytes, Option<IndexEntry>)>,
    /// First and last key of disjoint ranges in which all keys without a slot are deleted.
    pub(super) ranges: BTreeMap<Bytes, Bytes>,
    /// Size of the keys that had a lease or a deadline, with the overhead of one tombstone each.
    pub(super) leased_key_bytes: u64,
}

impl BulkDeletes {
    /// Whether a deleted range contains `key`.
    pub(super) fn covers(&self, key: &Bytes) -> bool {
        let nearest = self.ranges.range::<Bytes, _>(..=key).next_back();
        nearest.is_some_and(|(_, last)| key <= last)
    }

    /// Adds a range whose ends are not covered yet. It replaces the ranges within it.
    fn cover(&mut self, first: Bytes, last: Bytes) {
        self.ranges.extract_if(&first..&last, |_, _| true).for_each(drop);
        self.ranges.insert(first, last);
    }
}

impl Batch<'_> {
    /// Deletes an existing key. Adds its index entry to `previous`, if there is such a list.
    pub(super) fn delete_key(
        &mut self,
        key: &Bytes,
        previous: &mut Option<Vec<Pair>>,
    ) -> Result<(), IndexError> {
        if let Some(previous) = previous {
            previous.extend(self.entry(key)?.map(|entry| (key.clone(), entry)));
        }
        self.change_key(key, None)
    }

    /// Like [`Batch::delete_key`] for all keys in `range`, in ascending order. Needs its own batch, which
    /// must already have a slot for each key that it writes later.
    pub(super) fn delete_range(
        &mut self,
        range: &ScanRange,
        previous: &mut Option<Vec<Pair>>,
    ) -> Result<(), IndexError> {
        let view = self.system.view()?;
        let mut with_slots = self.live_keys(range).into_iter().peekable();
        let (mut first, mut last) = (None, None);
        let mut delete = |key: Bytes, entry: IndexEntry| {
            if self.has_slot(&key) || self.bulk_deletes.covers(&key) {
                return Ok(());
            }
            while let Some(earlier) = with_slots.next_if(|other| *other < key) {
                self.delete_key(&earlier, previous)?;
            }
            if let Some(previous) = previous {
                previous.push((key.clone(), entry.clone()));
            }
            first.get_or_insert_with(|| key.clone());
            last = Some(key.clone());
            self.delete_without_slot(key, Some(entry))
        };
        let mut result = Ok(());
        view.scan(range, &mut |key, entry| {
            result = delete(key, entry);
            continue_if_ok(&result)
        })?;
        result?;
        if let Some((first, last)) = first.zip(last) {
            self.bulk_deletes.cover(first, last);
        }
        with_slots.try_for_each(|key| self.delete_key(&key, previous))
    }

    /// Deletes the keys of a lease, in ascending order. Needs its own batch, which must not use these keys
    /// otherwise.
    pub(super) fn delete_lease_keys(&mut self, id: i64) -> Result<(), IndexError> {
        let view = self.system.view()?;
        let mut result = Ok(());
        lease::scan_keys(&*view, id, |key| {
            result = view.get(&key).and_then(|old| self.delete_without_slot(key, old));
            continue_if_ok(&result)
        })?;
        result
    }

    fn delete_without_slot(&mut self, key: Bytes, old: Option<IndexEntry>) -> Result<(), IndexError> {
        let before = old.as_ref().map(IndexEntry::meta);
        self.list_change(&key, old, None);
        account(&mut self.state, &mut self.live_delta, &key, before, None);
        let lease = before.map_or(0, |meta| meta.lease);
        lease::detach_uncached(&mut self.system, lease, &key)?;
        let deadline_ms = before.map_or(0, |meta| meta.deadline_ms);
        deadline::requeue(&mut self.system, &key, [deadline_ms, 0]);
        if lease != 0 || deadline_ms != 0 {
            self.bulk_deletes.leased_key_bytes += key.len() as u64 + TOMBSTONE_BYTES;
        }
        self.bulk_deletes.writes.push((key, None));
        Ok(())
    }
}

/// Ends a scan at the first error.
pub(super) fn continue_if_ok<E>(result: &Result<(), E>) -> ControlFlow<()> {
    if result.is_ok() {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}
