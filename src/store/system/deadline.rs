//! The expiry queue, which lists the keys that have a deadline in the order in which they expire.
//!
//! Its rows only repeat the deadlines of the index entries, so a snapshot omits them and its receiver writes
//! them again. `tasks/key_expiry.rs` reads the queue.
#![allow(clippy::big_endian_bytes, reason = "rows are in the order of their deadlines")]

use std::ops::ControlFlow;

use bytes::Bytes;

use super::row::{SystemBatch, SystemRow, invalid_row};
use crate::index::{IndexError, IndexView};

/// States that a key has a deadline. The key of the row is the deadline, big-endian, followed by this key.
#[derive(Clone, Copy, prost::Message)]
pub(super) struct Deadline {}

impl SystemRow for Deadline {
    /// The last possible table, so that the rows of a snapshot are one range.
    const TABLE: u8 = 254;
    const NAME: &str = "deadlines";

    fn describe_key(key: &[u8]) -> Option<String> {
        let QueuePosition { deadline_ms, key } = QueuePosition::decode(key)?;
        Some(format!("{deadline_ms} \"{}\"", key.escape_ascii()))
    }
}

/// A place in the expiry queue. The default is its start.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// Milliseconds since 1970.
    pub deadline_ms: u64,
    /// Empty before all keys with this deadline.
    pub key: Bytes,
}

impl QueuePosition {
    /// Returns the place before all keys with this deadline.
    pub fn before(deadline_ms: u64) -> Self {
        let key = Bytes::new();
        Self { deadline_ms, key }
    }

    fn decode(row_key: &[u8]) -> Option<Self> {
        let (deadline, key) = row_key.split_first_chunk()?;
        Some(Self {
            deadline_ms: u64::from_be_bytes(*deadline),
            key: Bytes::copy_from_slice(key),
        })
    }
}

/// Returns the key of a row, with the id of the table.
pub(crate) fn row_key(deadline_ms: u64, key: &[u8]) -> Bytes {
    [&[Deadline::TABLE], &deadline_ms.to_be_bytes()[..], key]
        .concat()
        .into()
}

impl dyn IndexView + '_ {
    /// Visits the expiry queue from `start` up to but excluding the deadline `end_ms`, until `visit` breaks.
    pub fn scan_deadlines(
        &self,
        start: &QueuePosition,
        end_ms: u64,
        visit: &mut dyn FnMut(QueuePosition) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        if start.deadline_ms >= end_ms {
            return Ok(());
        }
        let mut result = Ok(());
        let start = row_key(start.deadline_ms, &start.key);
        self.scan_system(&start, &row_key(end_ms, b""), &mut |key, _| {
            let Some(position) = QueuePosition::decode(&key[1..]) else {
                result = Err(invalid_row(key));
                return ControlFlow::Break(());
            };
            visit(position)
        })?;
        result
    }

    /// Whether the expiry queue has `key` at this deadline.
    pub fn is_queued(&self, deadline_ms: u64, key: &[u8]) -> Result<bool, IndexError> {
        Ok(self.system_row(&row_key(deadline_ms, key))?.is_some())
    }
}

/// Moves a key in the queue from one deadline to another; 0 means that it is not in the queue. A batch calls
/// this at most once for each key.
pub(crate) fn requeue(rows: &mut SystemBatch<'_>, key: &[u8], [old_ms, new_ms]: [u64; 2]) {
    if old_ms == new_ms {
        return;
    }
    if old_ms != 0 {
        rows.write_uncached(row_key(old_ms, key), None);
    }
    if new_ms != 0 {
        rows.write_uncached(row_key(new_ms, key), Some(Bytes::new()));
    }
}
