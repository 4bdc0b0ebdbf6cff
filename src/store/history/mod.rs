//! The history, which serves reads of past revisions and lets watches catch up. It holds every key change
//! since the compacted revision, each with the index entry that it replaced.
//!
//! Changes are stored in revision order, many to a row, so that recording one adds almost no work for
//! RocksDB. They also form a chain for each key: an index entry's `mod_revision` leads to the change that
//! wrote it, and that change holds the previous index entry. To read the past, we follow this chain
//! backwards.
//!
//! A **shortcut** is a row, sorted by key, that names the revision of one change. Every delete gets one,
//! because a deleted key's chain has no other starting point. So does every `SHORTCUT_INTERVAL`th version,
//! which bounds the number of steps in a read.
//!
//! `store/apply/history.rs` records changes and drops buckets, and `compactor/` decides how long the cluster
//! keeps them.

mod format;
mod reader;
mod scan;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

use bytes::Bytes;

use super::index::{IndexEntry, Pack, encode_varint, pack_entry, unpack_entry, unpack_number};

pub use reader::{HistoryReader, KeyVersion};
pub use writer::HistoryWriter;

/// Number of versions of a key from one shortcut to the next.
const SHORTCUT_INTERVAL: u64 = 32;
/// Bytes that each change and each shortcut counts for revision, time and metadata, in addition to key and
/// value record.
const OVERHEAD_BYTES: u64 = 48;

/// Returns the bytes that deleting a key and putting it back add to the history: the value record, two
/// changes and a shortcut. Shrinkage is measured in these bytes, so that it covers small keys too.
pub(crate) fn undo_bytes(key: &[u8], entry: &IndexEntry) -> u64 {
    3 * (OVERHEAD_BYTES + key.len() as u64) + entry.record_len(key)
}

/// A put or a delete in the history. The history is sorted by revision, key and position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastChange {
    /// Revision of the store after the change.
    pub revision: u64,
    /// The key that was put or deleted.
    pub key: Bytes,
    /// Position among the changes of its revision, in the order of the operations.
    pub position: u32,
    /// Time on the clock of the leader, in milliseconds since 1970. See [`HistoryReader::time_of`].
    pub time_ms: u64,
    /// Whether the change has deleted the key.
    pub is_delete: bool,
    /// The index entry before the change; `None` if the key was created.
    pub old: Option<IndexEntry>,
}

impl PastChange {
    /// Returns the size that counts for the limit of the history. It does not depend on the location of the
    /// value, so that all replicas drop the same buckets (I11).
    pub fn bytes(&self) -> u64 {
        let rows = 1 + u64::from(self.has_shortcut());
        let record = self.old.as_ref().map_or(0, |old| old.record_len(&self.key));
        rows * (OVERHEAD_BYTES + self.key.len() as u64) + record
    }

    fn has_shortcut(&self) -> bool {
        self.is_delete
            || self
                .old
                .as_ref()
                .is_some_and(|old| old.version % SHORTCUT_INTERVAL == 0)
    }

    pub(crate) fn sort_key(&self) -> (u64, &[u8]) {
        (self.revision, &self.key)
    }
}

impl Pack for PastChange {
    fn sort_key(&self) -> (u64, &[u8]) {
        PastChange::sort_key(self)
    }

    fn pack(&self, out: &mut Vec<u8>) {
        encode_varint(self.position.into(), out);
        encode_varint(self.time_ms, out);
        encode_varint(self.is_delete.into(), out);
        pack_entry(self.old.as_ref(), out);
    }

    fn unpack(revision: u64, key: Bytes, input: &mut &[u8]) -> Self {
        PastChange {
            revision,
            key,
            position: unpack_number(input) as u32,
            time_ms: unpack_number(input),
            is_delete: unpack_number(input) == 1,
            old: unpack_entry(input),
        }
    }
}
