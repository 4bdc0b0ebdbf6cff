//! Applies a change to one key. For the keys of a range or a lease, see `bulk_delete.rs`.
//!
//! This is where keys and values are separated, as in the paper "Nezha" (ICDE 2026): a large value stays in
//! the Raft log, and the index receives only its location. See `location_of`.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX};
use nezha_vlog::{RecordRef, SegmentId, record_len};

use super::batch::Batch;
use crate::index::{
    AppliedState, IndexEntry, IndexEntryMeta, IndexError, Pack, ValueLocation, pack_entry, unpack_entry,
};
use crate::system::lease;
use crate::txn::{CommandError, Refusal};

/// A put or a delete that has taken effect.
///
/// The changes of a log entry form one list, in the order of its operations. The list is never cut: the
/// limits in `apply/txn.rs` bound its size. A key can occur more than once, for example if a transaction puts
/// it and deletes a range without an end. Value locations are valid in the SuperVersion that was live during
/// apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Revision of the store after the log entry.
    pub revision: u64,
    /// The key that was put or deleted.
    pub key: Bytes,
    /// The index entry before the change; `None` if the key was created.
    pub old: Option<IndexEntry>,
    /// The index entry after the change; `None` if the key was deleted.
    pub new: Option<IndexEntry>,
}

impl Pack for Change {
    fn sort_key(&self) -> (u64, &[u8]) {
        (self.revision, &self.key)
    }

    fn pack(&self, out: &mut Vec<u8>) {
        pack_entry(self.old.as_ref(), out);
        pack_entry(self.new.as_ref(), out);
    }

    fn unpack(revision: u64, key: Bytes, input: &mut &[u8]) -> Self {
        Change {
            revision,
            key,
            old: unpack_entry(input),
            new: unpack_entry(input),
        }
    }
}

/// What ends a key: a lease or a deadline. 0 means none.
#[derive(Clone, Copy, Default)]
pub(super) struct Lifetime {
    pub(super) lease: i64,
    pub(super) deadline_ms: u64,
}

impl Batch<'_> {
    /// Writes a record, or deletes an existing key if `put` is `None`. The first change of a log entry
    /// increments the revision of the store.
    pub(super) fn change_key(
        &mut self,
        key: &Bytes,
        put: Option<(&RecordRef, Lifetime)>,
    ) -> Result<(), IndexError> {
        let revision = self.next_revision;
        let log_index = self.log_index();
        self.set_entry(key, |before| {
            put.map(|(record, lifetime)| IndexEntry {
                create_revision: before.map_or(revision, |old| old.create_revision),
                mod_revision: revision,
                version: before.map_or(1, |old| old.version + 1),
                lease: lifetime.lease,
                deadline_ms: lifetime.deadline_ms,
                log_index,
                location: location_of(record),
            })
        })
    }

    /// Like [`Batch::change_key`], with the index entry that `replace` returns for the current one.
    pub(super) fn set_entry(
        &mut self,
        key: &Bytes,
        replace: impl FnOnce(Option<IndexEntryMeta>) -> Option<IndexEntry>,
    ) -> Result<(), IndexError> {
        let slot = self.slot(key)?;
        let before = slot.meta;
        let new = replace(before);
        let after = new.as_ref().map(IndexEntry::meta);
        slot.meta = after;
        slot.is_changed = true;
        let old = std::mem::replace(&mut slot.entry, new.clone());
        self.list_change(key, old, new);
        account(&mut self.state, &mut self.live_delta, key, before, after);
        let [old_lease, new_lease] = [before, after].map(|meta| meta.map_or(0, |meta| meta.lease));
        if old_lease != new_lease {
            lease::attach(&mut self.system, old_lease, key, false)?;
            lease::attach(&mut self.system, new_lease, key, true)?;
        }
        Ok(())
    }

    /// Adds a change to those of the current log entry, which then has its own revision.
    pub(super) fn list_change(&mut self, key: &Bytes, old: Option<IndexEntry>, new: Option<IndexEntry>) {
        self.state.revision = self.next_revision;
        if let Some(changes) = &mut self.changes {
            changes.push(Change {
                revision: self.next_revision,
                key: key.clone(),
                old,
                new,
            });
        }
    }
}

/// Returns what the index stores for a value: a pointer into the Raft log, or a copy of a short value.
pub(super) fn location_of(record: &RecordRef) -> ValueLocation {
    match &record.inline {
        Some(value) => ValueLocation::Inline(value.clone()),
        None => ValueLocation::At(record.value_ref),
    }
}

/// Updates key count and live bytes when an index entry changes from `old` to `new`. The history counts its
/// values separately.
pub(crate) fn account(
    state: &mut AppliedState,
    live_delta: &mut BTreeMap<SegmentId, i64>,
    key: &[u8],
    old: Option<IndexEntryMeta>,
    new: Option<IndexEntryMeta>,
) {
    // A record is bounded by the frame size limit, far below i64::MAX.
    let signed = |bytes: u64| i64::try_from(bytes).expect("a record is shorter than 2^63 bytes");
    if let Some(old) = old {
        let bytes = record_len(key.len(), old.stored_len);
        state.keys -= 1;
        state.live_bytes -= bytes;
        state.saved_bytes -= (old.original_len - old.stored_len) as u64;
        if let Some(segment) = old.segment {
            *live_delta.entry(segment).or_default() -= signed(bytes);
        }
    }
    if let Some(new) = new {
        let bytes = record_len(key.len(), new.stored_len);
        state.keys += 1;
        state.live_bytes += bytes;
        state.saved_bytes += (new.original_len - new.stored_len) as u64;
        if let Some(segment) = new.segment {
            *live_delta.entry(segment).or_default() += signed(bytes);
        }
    }
}

/// Number and bytes of the keys that one log entry attaches, by lease id.
#[derive(Default)]
pub(super) struct AttachedKeys(BTreeMap<i64, (u64, u64)>);

impl AttachedKeys {
    /// Adds `key` to the count of the lease `id`. The id 0 means no lease.
    ///
    /// Errors: the lease does not exist, or would exceed its limits. Keys that the same entry detaches still
    /// count.
    pub(super) fn add(&mut self, batch: &mut Batch<'_>, id: i64, key: &Bytes) -> Result<(), CommandError> {
        if id == 0 {
            return Ok(());
        }
        let lease = lease::get(&mut batch.system, id)?.ok_or(Refusal::LeaseNotFound)?;
        if batch.slot(key)?.meta.is_none_or(|meta| meta.lease != id) {
            let (keys, bytes) = self.0.entry(id).or_default();
            *keys += 1;
            *bytes += key.len() as u64;
            if lease.keys + *keys > DELETED_KEYS_MAX || lease.key_bytes + *bytes > DELETED_KEY_BYTES_MAX {
                return Err(Refusal::LeaseFull.into());
            }
        }
        Ok(())
    }
}
