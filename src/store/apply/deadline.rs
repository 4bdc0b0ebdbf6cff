//! Changes the deadlines of keys without writing their values, and deletes the keys that have expired.
//!
//! A new deadline makes no revision, so neither watches nor the history learn of it. The batch updates the
//! expiry queue when it is committed.

use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_api::log::operation::Operation;
use nezha_api::log::{ExpireKeys, PostponeDeadlines, SetDeadline, Txn};

use super::batch::Batch;
use crate::index::{IndexEntry, IndexError};
use crate::system::{alarm, deadline};
use crate::txn::{CommandError, key_range};

impl Batch<'_> {
    /// Sets the deadline of the selected keys, and returns their number. A range needs its own batch, which
    /// must not change its keys otherwise.
    pub(super) fn set_deadlines(&mut self, set: &SetDeadline) -> Result<u64, IndexError> {
        if set.range_end.is_empty() {
            return Ok(self.change_deadline(&set.key, |_| set.deadline_ms)?.into());
        }
        let mut keys = 0;
        let view = self.system.view()?;
        // There can be a million keys, so they take no slots.
        view.scan(&key_range(&set.key, &set.range_end), &mut |key, entry| {
            keys += 1;
            if entry.deadline_ms != set.deadline_ms {
                deadline::requeue(&mut self.system, &key, [entry.deadline_ms, set.deadline_ms]);
                let deadline_ms = set.deadline_ms;
                let entry = Some(IndexEntry { deadline_ms, ..entry });
                self.bulk_deletes.writes.push((key, entry));
            }
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    /// Adds a delay to the deadline of each key that has one.
    pub(super) fn postpone_deadlines(&mut self, postpone: &PostponeDeadlines) -> Result<(), IndexError> {
        let postponed = |deadline_ms: u64| match deadline_ms {
            0 => 0,
            _ => deadline_ms.saturating_add(postpone.delay_ms),
        };
        for key in &postpone.keys {
            self.change_deadline(key, postponed)?;
        }
        Ok(())
    }

    /// Deletes the keys that are still due. A client may have changed a deadline since the leader read it.
    pub(super) fn expire_keys(&mut self, expire: &ExpireKeys) -> Result<(), CommandError> {
        alarm::check(&mut self.system, false)?;
        self.read(&expire.keys)?;
        for key in &expire.keys {
            let deadline_ms = self.slot(key)?.meta.map_or(0, |meta| meta.deadline_ms);
            if (1..=expire.time_ms).contains(&deadline_ms) {
                self.change_key(key, None)?;
            }
        }
        Ok(())
    }

    /// Replaces the deadline of a key by the result of `change`. Returns whether the key exists.
    fn change_deadline(&mut self, key: &Bytes, change: impl Fn(u64) -> u64) -> Result<bool, IndexError> {
        let Some(mut entry) = self.entry(key)? else {
            return Ok(false);
        };
        entry.deadline_ms = change(entry.deadline_ms);
        let slot = self.slot(key)?;
        slot.meta = Some(entry.meta());
        slot.entry = Some(entry);
        slot.is_changed = true;
        Ok(true)
    }
}

/// Returns the earliest deadline that `txn` may set; `u64::MAX` if it sets none.
pub(super) fn earliest_deadline_ms(txn: &Txn) -> u64 {
    let operations = txn.success.iter().chain(&txn.failure);
    let deadlines = operations.map(|operation| match &operation.operation {
        Some(Operation::Put(put)) => put.deadline_ms,
        Some(Operation::SetDeadline(set)) => set.deadline_ms,
        Some(Operation::Txn(nested)) => earliest_deadline_ms(nested),
        Some(Operation::DeleteRange(_) | Operation::Range(_)) | None => 0,
    });
    deadlines.filter(|ms| *ms != 0).fold(u64::MAX, u64::min)
}
