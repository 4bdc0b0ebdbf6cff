//! Records changes in the history, compacts it, and keeps it within its size limit.
//!
//! Apply enforces the limit after every entry, rather than leaving it to a background task, so that it holds
//! under any load and every replica drops the same revisions (I11, I14).

use std::collections::BTreeSet;

use nezha_api::log::SetHistoryLimit;

use super::batch::Batch;
use crate::history::{HistoryReader, HistoryWriter, PastChange, undo_bytes};
use crate::index::{Bucket, HistoryWrites, IndexEntry, IndexError, PackedList};
use crate::system::alarm;
use crate::txn::{CommandError, Refusal, check_revision};

/// Number of buckets in a history that has reached its limit.
const BUCKETS: u64 = 10;
/// Size of a revision, in bytes, above which a compaction at this revision frees the values that it has
/// replaced. Also the size above which a partly compacted bucket is trimmed.
const KEPT_BYTES_MAX: u64 = 1 << 20;
/// Number of changes above which a large current revision stays in its bucket. A compaction leaves it to
/// [`Batch::trim_history`], and a lower limit drops it with the bucket.
const SPLIT_CHANGES_MAX: usize = 1024;

impl Batch<'_> {
    /// Moves the changes of the current log entry to the history, or discards them if it is off.
    pub(super) fn record_changes(&mut self) {
        let Some(changes) = self.changes.as_mut().filter(|changes| !changes.is_empty()) else {
            return;
        };
        let history = &mut self.state.history;
        if !history.is_on() {
            *changes = PackedList::default();
            return;
        }
        let mut bytes = 0;
        let mut shrunk_bytes = 0;
        for (change, position) in changes.drain().zip(0..) {
            let size = |entry: Option<&IndexEntry>| entry.map_or(0, |entry| undo_bytes(&change.key, entry));
            shrunk_bytes += size(change.old.as_ref()).cast_signed() - size(change.new.as_ref()).cast_signed();
            let change = PastChange {
                revision: change.revision,
                key: change.key,
                position,
                time_ms: history.time_ms,
                is_delete: change.new.is_none(),
                old: change.old,
            };
            bytes += change.bytes();
            self.past_changes.push(change);
        }
        history.add_shrinkage(shrunk_bytes);
        let limit = history.limit_bytes();
        // A bucket with compacted revisions must not grow, or it could never be dropped. A bucket above the
        // limit would be dropped with a revision that fits.
        let is_complete = |last: &Bucket| {
            last.bytes >= limit / BUCKETS || last.first < history.compacted || last.bytes + bytes > limit
        };
        if history.buckets.last().is_none_or(is_complete) {
            history.buckets.push(Bucket {
                first: self.state.revision,
                bytes: 0,
            });
        }
        let bucket = history.buckets.last_mut().expect("added above");
        bucket.bytes += bytes;
        for change in self.past_changes.drain_sorted() {
            self.history.push(bucket.first, change);
        }
        self.shrink_history(limit);
    }

    /// Panics unless the history is within its limit, and starts early enough for a read at the compacted
    /// revision. Both hold after each log entry. (I14)
    pub(super) fn assert_history_bounds(&self) {
        let history = &self.state.history;
        let revision = self.state.revision;
        assert!(
            history.bytes() <= history.limit_bytes(),
            "I14: the history exceeds its limit: {history:?}"
        );
        let oldest = self.state.compacted().max(1);
        assert!(
            oldest <= revision && self.state.oldest_changes() <= oldest + 1,
            "I14: the history cannot serve the revisions from {oldest} to {revision}: {history:?}"
        );
    }

    /// Sets the time of later changes.
    pub(super) fn set_clock(&mut self, clock_ms: u64) {
        self.state.history.set_clock(clock_ms, self.next_revision);
    }

    /// Switches the history on or off, or changes its limit. Needs its own batch.
    pub(super) fn set_history_limit(&mut self, limit: &SetHistoryLimit) -> Result<(), IndexError> {
        self.set_clock(limit.clock_ms);
        let history = &mut self.state.history;
        let revision = self.state.revision;
        if !history.is_on() {
            history.compacted = if revision == 1 { 0 } else { revision };
            history.start_ms = history.time_ms;
        }
        history.bytes_max = limit.bytes_max;
        history.keeps_shrinkage = limit.keeps_shrinkage && history.is_on();
        if !history.keeps_shrinkage {
            history.shrinkage.clear();
        }
        if limit.ages_shrinkage {
            history.age_shrinkage();
        }
        let limit_bytes = history.limit_bytes();
        if history.is_on()
            && history
                .buckets
                .last()
                .is_some_and(|last| last.bytes > limit_bytes)
            && self.is_cheap_to_split(revision)?
        {
            // The current revision alone may fit.
            self.compact_to(revision, true)?;
        }
        self.shrink_history(limit_bytes);
        Ok(())
    }

    /// Makes the revisions below `revision` unreadable, and drops the buckets that contain only such
    /// revisions. Needs its own batch.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), CommandError> {
        alarm::check(&mut self.system, false)?;
        check_revision(revision, &self.state)?;
        let revision = revision.cast_unsigned();
        let compacted = self.state.compacted();
        if revision <= compacted && compacted > 0 {
            return Err(Refusal::Compacted(compacted).into());
        }
        let split = revision == self.state.revision && self.is_cheap_to_split(revision)?;
        Ok(self.compact_to(revision, split)?)
    }

    /// Whether one log entry can rewrite the changes of `revision` without delaying other writes.
    fn is_cheap_to_split(&self, revision: u64) -> Result<bool, IndexError> {
        self.index.with_view(|view| {
            let reader = HistoryReader::new(view);
            let excess = reader.changes(revision..revision + 1).nth(SPLIT_CHANGES_MAX);
            Ok(excess.transpose()?.is_none() || !is_large(&reader, revision)?)
        })?
    }

    /// Compacts at `revision`. With `split`, which requires the current revision, no trimming is needed.
    fn compact_to(&mut self, revision: u64, split: bool) -> Result<(), IndexError> {
        let previous = std::mem::replace(&mut self.state.history.compacted, revision);
        if split {
            self.split_last_bucket()?;
        }
        while self
            .state
            .history
            .buckets
            .get(1)
            .is_some_and(|next| next.first <= revision)
        {
            self.drop_oldest_bucket();
        }
        let history = &mut self.state.history;
        let is_worthwhile = |oldest: &Bucket| oldest.first <= revision && oldest.bytes > KEPT_BYTES_MAX;
        if !split && history.trim_from == 0 && history.buckets.first().is_some_and(is_worthwhile) {
            history.trim_from = previous.max(1);
        }
        Ok(())
    }

    /// Drops the values of compacted revisions from the oldest bucket. Stops at the first key after
    /// `changes_max` changes, because a whole bucket would delay other writes. Needs its own batch.
    pub(super) fn trim_history(&mut self, changes_max: usize) -> Result<(), IndexError> {
        let history = &mut self.state.history;
        let start = std::mem::take(&mut history.trim_from);
        let compacted = history.compacted;
        let key = std::mem::take(&mut history.trim_key);
        let Some(bucket) = history.buckets.first_mut().filter(|_| start > 0) else {
            return Ok(());
        };
        self.index.with_view(|view| {
            let mut reader = HistoryReader::new(view);
            // The compacted revision has its own steps: a watch may start with it, so a small one stays.
            if start < compacted {
                history.trim_from = compacted;
            } else if key.is_empty() && !is_large(&reader, compacted)? {
                return Ok(());
            }
            let mut changes: Vec<PastChange> = Vec::new();
            for change in reader.changes_from(start..compacted.max(start + 1), &key) {
                let change = change?;
                let is_next_key = changes
                    .last()
                    .is_some_and(|last| last.sort_key() < change.sort_key());
                if is_next_key && changes.len() >= changes_max {
                    history.trim_from = change.revision;
                    history.trim_key = change.key.to_vec();
                    break;
                }
                changes.push(change);
            }
            trim(&mut reader, &mut self.history, bucket, &changes, compacted)
        })?
    }

    /// Raises the revision to at least `revision`, and drops the whole history, so that the revisions in the
    /// history stay consecutive. Needs its own batch.
    pub(super) fn force_revision(&mut self, revision: u64) {
        self.state.revision = self.state.revision.max(revision);
        self.shrink_history(0);
        let history = &mut self.state.history;
        history.compacted = self.state.revision;
        history.start_ms = history.time_ms;
    }

    /// Gives the changes of the current revision their own bucket, so that the caller can drop all older
    /// buckets. No read needs these changes, but a watch may start with them. Large ones lose the values of
    /// earlier revisions, as in etcd, to free their space.
    fn split_last_bucket(&mut self) -> Result<(), IndexError> {
        let first = self.state.revision;
        let buckets = &mut self.state.history.buckets;
        let writer = &mut self.history;
        self.index.with_view(|view| {
            let mut reader = HistoryReader::new(view);
            let changes: Vec<PastChange> = reader.changes(first..first + 1).collect::<Result<_, _>>()?;
            let is_large = is_large(&reader, first)?;
            let kept = |change| trimmed(change, if is_large { first } else { 0 });
            let bytes = changes.iter().map(|change| kept(change).bytes()).sum();
            match buckets.last_mut() {
                Some(last) if last.first < first => {
                    buckets.push(Bucket { first, bytes });
                    changes.iter().for_each(|change| writer.push(first, kept(change)));
                }
                Some(last) if is_large => trim(&mut reader, writer, last, &changes, first)?,
                _ => {}
            }
            Ok(())
        })?
    }

    fn shrink_history(&mut self, bytes_max: u64) {
        while self.state.history.bytes() > bytes_max {
            self.drop_oldest_bucket();
        }
    }

    fn drop_oldest_bucket(&mut self) {
        let history = &mut self.state.history;
        self.dropped_buckets.push(history.buckets.remove(0).first);
        history.trim_from = 0;
        history.trim_key = Vec::new();
        match history.buckets.first() {
            Some(next) => history.compacted = history.compacted.max(next.first),
            None => {
                history.compacted = self.state.revision;
                history.start_ms = history.time_ms;
            }
        }
    }

    /// Returns the writes of the history, and subtracts the values of the dropped buckets from the live
    /// bytes. (I15)
    pub(super) fn take_history_writes(&mut self) -> HistoryWrites {
        self.history.end_block();
        let of_keys: i64 = self.live_delta.values().sum();
        let mut writes = self.history.take(&mut self.live_delta);
        self.subtract_dropped_buckets(&mut writes);
        let of_history: i64 = writes.value_delta.values().sum();
        assert_eq!(
            self.live_delta.values().sum::<i64>(),
            of_keys + of_history,
            "I15: the live bytes must change by {of_keys} for the keys and by {of_history} for the history"
        );
        writes
    }

    fn subtract_dropped_buckets(&mut self, writes: &mut HistoryWrites) {
        let (Some(first), Some(last)) = (self.dropped_buckets.first(), self.dropped_buckets.last()) else {
            return;
        };
        writes.dropped = *first..last + 1;
        let rows = writes.rows.drain();
        writes.rows = rows
            .filter(|(bucket, ..)| !writes.dropped.contains(bucket))
            .collect();
        let committed = self.index.history_value_bytes();
        let counted = committed.keys().chain(writes.value_delta.keys()).copied();
        let dropped: BTreeSet<_> = counted
            .filter(|(bucket, _)| writes.dropped.contains(bucket))
            .collect();
        for of @ (_, segment) in dropped {
            let before = committed.get(&of).map_or(0, |bytes| bytes.cast_signed());
            let added = writes.value_delta.insert(of, -before).unwrap_or(0);
            planted!("history-bytes-kept" => continue);
            *self.live_delta.entry(segment).or_default() -= before + added;
        }
    }
}

/// Whether the changes of `revision` exceed [`KEPT_BYTES_MAX`].
fn is_large(reader: &HistoryReader<'_>, revision: u64) -> Result<bool, IndexError> {
    let mut bytes = 0;
    for change in reader.changes(revision..revision + 1) {
        bytes += change?.bytes();
        if bytes > KEPT_BYTES_MAX {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `change` without its old value, if that was written before the revision `compacted`.
fn trimmed(change: &PastChange, compacted: u64) -> PastChange {
    let mut change = change.clone();
    change.old.take_if(|old| old.mod_revision < compacted);
    change
}

/// Replaces `changes`, which are consecutive in `bucket`, by their [`trimmed`] form.
fn trim(
    reader: &mut HistoryReader<'_>,
    writer: &mut HistoryWriter,
    bucket: &mut Bucket,
    mut changes: &[PastChange],
    compacted: u64,
) -> Result<(), IndexError> {
    while let (Some(next), Some(last)) = (changes.first(), changes.last()) {
        let block = reader.block(next.revision, &next.key)?;
        let mut kept = block.clone();
        // The rest of the block must not change: each replica has its own block boundaries. (I11)
        for change in &mut kept {
            if (next.sort_key()..=last.sort_key()).contains(&change.sort_key()) {
                let new = trimmed(change, compacted);
                bucket.bytes -= change.bytes() - new.bytes();
                *change = new;
                changes = &changes[1..];
            }
        }
        if kept != block {
            writer.replace_block(bucket.first, &block, kept);
        }
    }
    Ok(())
}
