//! Collects the changes that a batch of log entries makes, until they are committed to the index together.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use bytes::Bytes;
use nezha_vlog::{LogId, SegmentId};

use super::bulk_delete::BulkDeletes;
use super::change::Change;
use crate::history::{HistoryWriter, PastChange};
use crate::index::{
    AppliedState, Index, IndexEntry, IndexEntryMeta, IndexError, PackedList, ScanRange, WriteSet,
};
use crate::system::{SystemBatch, deadline};

/// The keys and rows that a batch reads or writes.
pub(super) struct Batch<'a> {
    pub(super) index: &'a dyn Index,
    pub(super) state: AppliedState,
    /// Whether an import was unfinished before this batch.
    pub(super) is_importing: bool,
    /// Revision of the current log entry, if it changes keys.
    pub(super) next_revision: u64,
    /// Changes of the current log entry; `None` if neither the history nor the caller needs them.
    pub(super) changes: Option<PackedList<Change>>,
    /// Buffer for the same changes in the form of the history.
    pub(super) past_changes: PackedList<PastChange>,
    pub(super) history: HistoryWriter,
    /// Oldest first.
    pub(super) dropped_buckets: Vec<u64>,
    slots: Vec<KeySlot>,
    slot_of: HashMap<Bytes, usize>,
    /// All slots in the order of their keys; updated by [`Batch::live_keys`].
    by_key: Vec<usize>,
    pub(super) bulk_deletes: BulkDeletes,
    pub(super) system: SystemBatch<'a>,
    pub(super) live_delta: BTreeMap<SegmentId, i64>,
}

/// The current state of a key in a batch.
pub(super) struct KeySlot {
    key: Bytes,
    /// `None` if the key does not exist.
    pub(super) meta: Option<IndexEntryMeta>,
    /// The complete index entry. Valid only if the key was changed, or if the batch lists changes.
    pub(super) entry: Option<IndexEntry>,
    pub(super) is_changed: bool,
    /// The deadline at which the expiry queue has the key, until the batch is committed; 0: none.
    queued_ms: u64,
}

impl<'a> Batch<'a> {
    /// Reads the index entries of `keys` with one call. Other keys are read when they are needed.
    pub(super) fn load<'k>(
        index: &'a dyn Index,
        keys: impl Iterator<Item = &'k Bytes>,
        lists_changes: bool,
    ) -> Result<Batch<'a>, IndexError> {
        let state = index.state();
        let mut batch = Batch {
            index,
            is_importing: false,
            next_revision: 0,
            changes: (lists_changes || state.history.is_on()).then(PackedList::default),
            state,
            past_changes: PackedList::default(),
            history: HistoryWriter::default(),
            dropped_buckets: Vec::new(),
            slots: Vec::new(),
            slot_of: HashMap::new(),
            by_key: Vec::new(),
            bulk_deletes: BulkDeletes::default(),
            system: SystemBatch::new(index),
            live_delta: BTreeMap::new(),
        };
        batch.read(&keys.cloned().collect::<Vec<_>>())?;
        Ok(batch)
    }

    /// Reads keys from the index into the batch.
    pub(super) fn read(&mut self, keys: &[Bytes]) -> Result<(), IndexError> {
        self.slots.reserve(keys.len());
        self.slot_of.reserve(keys.len());
        if self.changes.is_some() {
            for (key, entry) in keys.iter().zip(self.index.multi_get(keys)?) {
                self.add(key, entry.as_ref().map(IndexEntry::meta), entry);
            }
        } else {
            for (key, meta) in keys.iter().zip(self.index.multi_get_meta(keys)?) {
                self.add(key, meta, None);
            }
        }
        Ok(())
    }

    /// Adds a key as it is in the index, unless the batch already has it.
    pub(super) fn add(&mut self, key: &Bytes, meta: Option<IndexEntryMeta>, entry: Option<IndexEntry>) {
        self.slot_of.entry(key.clone()).or_insert_with(|| {
            self.slots.push(KeySlot {
                key: key.clone(),
                meta,
                entry: entry.filter(|_| self.changes.is_some()),
                is_changed: false,
                queued_ms: meta.map_or(0, |meta| meta.deadline_ms),
            });
            self.slots.len() - 1
        });
    }

    /// Returns the current state of a key, and reads it from the index if necessary.
    pub(super) fn slot(&mut self, key: &Bytes) -> Result<&mut KeySlot, IndexError> {
        if let Some(slot) = self.slot_of.get(key) {
            return Ok(&mut self.slots[*slot]);
        }
        self.read(std::slice::from_ref(key))?;
        Ok(&mut self.slots[self.slot_of[key]])
    }

    pub(super) fn has_slot(&self, key: &Bytes) -> bool {
        self.slot_of.contains_key(key)
    }

    /// Continues with the entry `log_id`.
    pub(super) fn advance(&mut self, log_id: LogId) -> Result<(), IndexError> {
        if let Some(applied) = self.state.applied
            && log_id.index <= applied.index
        {
            return Err(IndexError::OutOfOrder { applied, got: log_id });
        }
        self.state.applied = Some(log_id);
        self.next_revision = self.state.revision + 1;
        Ok(())
    }

    /// Returns the index of the current log entry.
    pub(super) fn log_index(&self) -> u64 {
        self.state.applied.map_or(0, |applied| applied.index)
    }

    /// Returns the index entry of a key.
    pub(super) fn entry(&self, key: &Bytes) -> Result<Option<IndexEntry>, IndexError> {
        let slot = self.slot_of.get(key).map(|slot| &self.slots[*slot]);
        match slot {
            Some(slot) if slot.is_changed => Ok(slot.entry.clone()),
            None if self.bulk_deletes.covers(key) => Ok(None),
            _ => self.index.get(key),
        }
    }

    /// Returns the keys that the batch has changed, with their new entries.
    pub(super) fn written(&self) -> impl Iterator<Item = (Bytes, Option<IndexEntry>)> {
        let changed = self.slots.iter().filter(|slot| slot.is_changed);
        let with_slots = changed.map(|slot| (slot.key.clone(), slot.entry.clone()));
        with_slots.chain(self.bulk_deletes.writes.iter())
    }

    /// Returns the keys in `range` that exist and have a slot, in ascending order.
    pub(super) fn live_keys(&mut self, range: &ScanRange) -> Vec<Bytes> {
        let slots = &self.slots;
        if self.by_key.len() != slots.len() {
            self.by_key = (0..slots.len()).collect();
            self.by_key
                .sort_unstable_by(|a, b| slots[*a].key.cmp(&slots[*b].key));
        }
        let is_before = |slot: &usize| match &range.start {
            Bound::Included(start) => slots[*slot].key < start,
            Bound::Excluded(start) => slots[*slot].key <= start,
            Bound::Unbounded => false,
        };
        let start = self.by_key.partition_point(is_before);
        let selected = self.by_key[start..].iter().map(|slot| &slots[*slot]);
        let live = selected
            .take_while(|slot| range.contains(&slot.key))
            .filter(|slot| slot.meta.is_some());
        live.map(|slot| slot.key.clone()).collect()
    }

    pub(super) fn into_write_set(mut self) -> WriteSet {
        let history = self.take_history_writes();
        for slot in self.slots.iter().filter(|slot| slot.is_changed) {
            let deadline_ms = slot.meta.map_or(0, |meta| meta.deadline_ms);
            deadline::requeue(&mut self.system, &slot.key, [slot.queued_ms, deadline_ms]);
        }
        let changed = self.slots.into_iter().filter(|slot| slot.is_changed);
        let mut entries = self.bulk_deletes.writes;
        entries.extend(changed.map(|slot| (slot.key, slot.entry)));
        WriteSet {
            entries,
            cleared_ranges: self.bulk_deletes.ranges,
            leased_key_bytes: self.bulk_deletes.leased_key_bytes,
            system: self.system.into_writes(),
            history,
            live_delta: self.live_delta,
            state: self.state,
        }
    }
}
