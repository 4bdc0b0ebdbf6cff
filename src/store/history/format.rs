//! The byte format of the rows in a history bucket. It is versioned together with the index format.
//!
//! ```text
//! key                            value
//! 00 revision key...             block: consecutive changes, of which the row's key names the last
//! 01 escaped key 00 00 revision  shortcut: empty
//!
//! revision     u64, big-endian
//! escaped key  each 00 byte is followed by ff, so that rows sort in key order
//! change       varints: revision and time, each as a delta from the previous change in the block;
//!                       position * 2 + is_delete; key length
//!              then the key, the length of the old index entry (u32, little-endian; 0: none),
//!              and that entry
//! ```
#![allow(
    clippy::big_endian_bytes,
    reason = "rows must be in the order of their revisions"
)]

use std::ops::Range;

use bytes::{Buf, Bytes};
use prost::encoding::decode_varint;

use super::PastChange;
use crate::index::{decode_entry, encode_varint, put_entry};

pub(super) const BLOCK: u8 = 0;
pub(super) const SHORTCUT: u8 = 1;

pub(super) fn block_key(revision: u64, key: &[u8]) -> Vec<u8> {
    [&[BLOCK][..], &revision.to_be_bytes(), key].concat()
}

pub(super) fn shortcut_key(key: &[u8], revision: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 11);
    out.push(SHORTCUT);
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
    out.extend([0, 0]);
    out.extend(revision.to_be_bytes());
    out
}

/// A decoded shortcut row, which names one change of a key.
pub(super) struct Shortcut {
    /// The changed key, without escaping.
    pub(super) key: Bytes,
    /// Revision of the change.
    pub(super) revision: u64,
}

/// Decodes the key of a shortcut row; `None` if it is invalid.
pub(super) fn decode_shortcut(row: &[u8]) -> Option<Shortcut> {
    let (escaped, revision) = row.strip_prefix(&[SHORTCUT])?.split_last_chunk()?;
    let mut escaped = escaped.strip_suffix(&[0, 0])?.iter();
    let mut key = Vec::with_capacity(escaped.len());
    while let Some(&byte) = escaped.next() {
        key.push(byte);
        if byte == 0 && escaped.next() != Some(&0xff) {
            return None;
        }
    }
    Some(Shortcut {
        key: key.into(),
        revision: u64::from_be_bytes(*revision),
    })
}

/// Appends `change` to a block whose last change is `previous`.
pub(super) fn put_change(change: &PastChange, previous: Option<&PastChange>, block: &mut Vec<u8>) {
    let (revision, time_ms) = previous.map_or((0, 0), |previous| (previous.revision, previous.time_ms));
    encode_varint(change.revision.wrapping_sub(revision), block);
    encode_varint(change.time_ms.wrapping_sub(time_ms), block);
    encode_varint(
        u64::from(change.position) * 2 + u64::from(change.is_delete),
        block,
    );
    encode_varint(change.key.len() as u64, block);
    block.extend_from_slice(&change.key);
    block.extend_from_slice(&[0; 4]);
    if let Some(old) = &change.old {
        let start = block.len();
        put_entry(old, block);
        let len = (block.len() - start) as u32;
        block[start - 4..start].copy_from_slice(&len.to_le_bytes());
    }
}

/// A block whose changes are decoded only on request, because most reads need one of about forty.
#[derive(Default)]
pub(super) struct Block {
    bytes: Bytes,
    changes: Vec<ChangeInBlock>,
}

/// A change whose key and old index entry are still ranges of its block.
struct ChangeInBlock {
    revision: u64,
    time_ms: u64,
    /// Twice the position, plus 1 for a delete.
    position: u64,
    key: Range<usize>,
    old: Range<usize>,
}

impl Block {
    /// Finds the changes in `bytes`; `None` if they are invalid or empty.
    pub(super) fn parse(bytes: Bytes) -> Option<Block> {
        let mut changes = Vec::with_capacity(64);
        let mut rest = &bytes[..];
        let skip = |rest: &mut &[u8], len: usize| {
            let start = bytes.len() - rest.len();
            rest.split_off(..len).map(|_| start..start + len)
        };
        let mut revision = 0u64;
        let mut time_ms = 0u64;
        while !rest.is_empty() || changes.is_empty() {
            let mut number = || decode_varint(&mut rest).ok();
            revision = revision.wrapping_add(number()?);
            time_ms = time_ms.wrapping_add(number()?);
            let position = number()?;
            let key_len = usize::try_from(number()?).ok()?;
            let key = skip(&mut rest, key_len)?;
            let old_len = rest.try_get_u32_le().ok()?;
            changes.push(ChangeInBlock {
                revision,
                time_ms,
                position,
                key,
                old: skip(&mut rest, old_len as usize)?,
            });
        }
        Some(Block { bytes, changes })
    }

    /// Returns the number of changes.
    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns the revision and the key of a change; `None` beyond the last one.
    pub(super) fn sort_key(&self, number: usize) -> Option<(u64, &[u8])> {
        self.changes.get(number).map(|change| self.sort_key_of(change))
    }

    /// Returns the revision and the key of the last change.
    pub(super) fn last(&self) -> Option<(u64, &[u8])> {
        self.changes.last().map(|change| self.sort_key_of(change))
    }

    fn sort_key_of(&self, change: &ChangeInBlock) -> (u64, &[u8]) {
        (change.revision, &self.bytes[change.key.clone()])
    }

    /// Returns the number of the first change at or after `sort_key`.
    pub(super) fn seek(&self, sort_key: (u64, &[u8])) -> usize {
        self.changes
            .partition_point(|change| self.sort_key_of(change) < sort_key)
    }

    /// Decodes a change; `None` if it is invalid. Its key shares the memory of the block.
    pub(super) fn decode(&self, number: usize) -> Option<PastChange> {
        let change = self.changes.get(number)?;
        let old = &self.bytes[change.old.clone()];
        Some(PastChange {
            revision: change.revision,
            key: self.bytes.slice(change.key.clone()),
            position: u32::try_from(change.position / 2).ok()?,
            time_ms: change.time_ms,
            is_delete: change.position % 2 == 1,
            old: (!old.is_empty()).then(|| decode_entry(old)).transpose().ok()?,
        })
    }
}
