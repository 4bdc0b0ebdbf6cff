//! Reads the history: a sequence of changes, or one key as it was at a past revision.

use std::ops::Range;

use super::format::Block;
use super::{PastChange, SHORTCUT_INTERVAL, format};
use crate::index::{HistoryState, IndexEntry, IndexError, IndexView};

/// Reads the history in a view of the index. The caller has checked that the revisions of its reads are not
/// compacted in this view.
///
/// Errors: `Corruption` if a row is invalid or missing. Blocking: every method.
pub struct HistoryReader<'a> {
    pub(super) view: &'a dyn IndexView,
    pub(super) state: &'a HistoryState,
    /// The last block that was read. The next lookup often needs it again.
    block: Block,
    pub(super) is_canceled: &'a dyn Fn() -> bool,
}

/// The state of a key after one of its changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// Revision of the change.
    pub revision: u64,
    /// As in [`HistoryReader::time_of`]; `None` if the change is older than the history.
    pub time_ms: Option<u64>,
    /// `None` if the key was deleted.
    pub entry: Option<IndexEntry>,
}

/// Returns the lowest row after `block`; `None` if it is empty.
fn row_after(block: &Block) -> Option<Vec<u8>> {
    let (revision, key) = block.last()?;
    Some([format::block_key(revision, key), vec![0]].concat())
}

impl<'a> HistoryReader<'a> {
    /// Creates a reader of `view`.
    pub fn new(view: &'a dyn IndexView) -> Self {
        Self {
            view,
            state: &view.state().history,
            block: Block::default(),
            is_canceled: &|| false,
        }
    }

    /// Lets scans fail with `Canceled` when `is_canceled` returns true. A scan may skip millions of keys
    /// without calling its visitor.
    pub fn cancelable(self, is_canceled: &'a dyn Fn() -> bool) -> Self {
        Self { is_canceled, ..self }
    }

    /// Returns the index entry that `key` had at `revision`.
    pub fn get(&mut self, key: &[u8], revision: u64) -> Result<Option<IndexEntry>, IndexError> {
        let current = self.view.get(key)?;
        if revision >= self.view.state().revision {
            return Ok(current);
        }
        let buckets = self.state.buckets_from(revision + 1).iter();
        self.undo(key, current, revision, buckets.map(|bucket| bucket.first))
    }

    /// Returns up to `limit` versions of `key`, from the one at `revision` back to the one at the compacted
    /// revision.
    pub fn versions(
        &mut self,
        key: &[u8],
        mut revision: u64,
        limit: usize,
    ) -> Result<Vec<KeyVersion>, IndexError> {
        let compacted = self.view.state().compacted();
        let mut versions = Vec::new();
        let mut entry = self.get(key, revision)?;
        while versions.len() < limit && revision >= compacted {
            let changed = match &entry {
                Some(entry) => Some(entry.mod_revision),
                None => self
                    .last_shortcut(key, revision)?
                    .filter(|deleted| *deleted >= compacted),
            };
            let Some(changed) = changed else { break };
            let change = self
                .state
                .bucket_of(changed)
                .map(|_| self.change(changed, key))
                .transpose()?;
            let time_ms = change
                .as_ref()
                .map(|change| self.state.corrected_ms(changed, change.time_ms));
            versions.push(KeyVersion {
                revision: changed,
                time_ms,
                entry,
            });
            revision = changed - 1;
            entry = change.and_then(|change| change.old);
        }
        Ok(versions)
    }

    /// Returns the stored changes of `revisions`, in order. The oldest bucket may have some below the
    /// compacted revision.
    pub fn changes(&self, revisions: Range<u64>) -> impl Iterator<Item = Result<PastChange, IndexError>> {
        self.changes_from(revisions, b"")
    }

    /// Like [`HistoryReader::changes`], without the keys below `key` in the first revision.
    pub fn changes_from(
        &self,
        revisions: Range<u64>,
        key: &[u8],
    ) -> impl Iterator<Item = Result<PastChange, IndexError>> {
        let mut buckets = self.state.buckets_from(revisions.start);
        let mut next_row = format::block_key(revisions.start, key);
        let mut block = Block::default();
        let mut numbers = 0..0;
        std::iter::from_fn(move || {
            loop {
                let bucket = buckets.first()?.first;
                if let Some(number) = numbers.next() {
                    let (revision, _) = block.sort_key(number)?;
                    return (revision < revisions.end).then(|| self.decode(&block, number));
                }
                block = match self.seek_block(bucket, &next_row) {
                    Ok(read) => read,
                    Err(error) => return Some(Err(error)),
                };
                numbers = block.seek((revisions.start, key))..block.len();
                match row_after(&block) {
                    Some(row) => next_row = row,
                    None => buckets = &buckets[1..],
                }
            }
        })
    }

    /// Returns the changes at `revision` from the key `start` on, as long as `is_in_range` accepts their
    /// keys. Reads only the blocks of these keys.
    pub fn changes_in_range(
        &mut self,
        revision: u64,
        start: &[u8],
        is_in_range: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<PastChange>, IndexError> {
        let bucket = self.state.bucket_of(revision);
        let bucket = bucket.ok_or_else(|| self.missing(revision))?;
        let from = (revision, start);
        let bounds = self.block.sort_key(0).zip(self.block.last());
        if !bounds.is_some_and(|(first, last)| (first..=last).contains(&from)) {
            self.block = self.seek_block(bucket, &format::block_key(revision, start))?;
        }
        let mut changes = Vec::new();
        while let Some(next_row) = row_after(&self.block) {
            let mut number = self.block.seek(from);
            while let Some((changed, key)) = self.block.sort_key(number) {
                if changed > revision || !is_in_range(key) {
                    return Ok(changes);
                }
                changes.push(self.decode(&self.block, number)?);
                number += 1;
            }
            self.block = self.seek_block(bucket, &next_row)?;
        }
        Ok(changes)
    }

    /// Returns the time of `revision`, as in [`PastChange`] but corrected for wrong and early times; `None`
    /// if the history does not have its changes.
    pub fn time_of(&self, revision: u64) -> Result<Option<u64>, IndexError> {
        let first = self.changes(revision..revision + 1).next().transpose()?;
        Ok(first.map(|change| self.state.corrected_ms(revision, change.time_ms)))
    }

    /// Returns the earliest time that [`HistoryReader::revision_at`] can convert.
    pub fn start_ms(&self) -> Result<u64, IndexError> {
        let state = self.state;
        Ok(self
            .time_of(state.compacted)?
            .unwrap_or(state.corrected_ms(state.compacted, state.start_ms)))
    }

    /// Returns the revision that the store had at a time, in milliseconds since 1970; `None` if the history
    /// starts later.
    pub fn revision_at(&self, time_ms: u64) -> Result<Option<u64>, IndexError> {
        if !self.state.is_on() || time_ms < self.start_ms()? {
            return Ok(None);
        }
        let (mut low, mut high) = (self.state.compacted.max(1), self.view.state().revision);
        while low < high {
            let middle = high - (high - low) / 2;
            if self.time_of(middle)?.ok_or_else(|| self.missing(middle))? <= time_ms {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        Ok(Some(low))
    }

    /// Checks that `change` has its shortcut, if it needs one.
    pub fn check_shortcut(&self, bucket: u64, change: &PastChange) -> Result<(), IndexError> {
        if change.has_shortcut()
            && self.shortcut(bucket, &change.key, change.revision, false)? != Some(change.revision)
        {
            return Err(self.missing(change.revision));
        }
        Ok(())
    }

    /// Returns the block with the changes of `key` at `revision`.
    pub fn block(&mut self, revision: u64, key: &[u8]) -> Result<Vec<PastChange>, IndexError> {
        self.find(revision, key)?;
        let numbers = 0..self.block.len();
        numbers.map(|number| self.decode(&self.block, number)).collect()
    }

    /// Loads the block with the first change of `key` at `revision`, and returns the number of that change.
    fn find(&mut self, revision: u64, key: &[u8]) -> Result<usize, IndexError> {
        let find_in = |block: &Block| {
            let number = block.seek((revision, key));
            (block.sort_key(number) == Some((revision, key))).then_some(number)
        };
        if let Some(number) = find_in(&self.block) {
            return Ok(number);
        }
        let bucket = self.state.bucket_of(revision);
        let bucket = bucket.ok_or_else(|| self.missing(revision))?;
        self.block = self.seek_block(bucket, &format::block_key(revision, key))?;
        find_in(&self.block).ok_or_else(|| self.missing(revision))
    }

    fn decode(&self, block: &Block, number: usize) -> Result<PastChange, IndexError> {
        let invalid = || self.corruption("invalid change in the history".to_owned());
        block.decode(number).ok_or_else(invalid)
    }

    /// Undoes the changes of `key` after `revision`. `buckets` ascend, and include all that have a later
    /// shortcut of the key.
    pub(super) fn undo(
        &mut self,
        key: &[u8],
        current: Option<IndexEntry>,
        revision: u64,
        buckets: impl Iterator<Item = u64>,
    ) -> Result<Option<IndexEntry>, IndexError> {
        let mut entry = self.chain_start(key, current, revision, buckets)?;
        while let Some(newer) = entry.take_if(|entry| entry.mod_revision > revision) {
            entry = self.change(newer.mod_revision, key)?.old;
        }
        Ok(entry)
    }

    /// Returns the index entry from which [`HistoryReader::undo`] steps back; `None` if `key` did not exist
    /// at `revision`.
    pub(super) fn chain_start(
        &mut self,
        key: &[u8],
        mut entry: Option<IndexEntry>,
        revision: u64,
        buckets: impl Iterator<Item = u64>,
    ) -> Result<Option<IndexEntry>, IndexError> {
        let needs_no_shortcut = entry.as_ref().is_some_and(|entry| {
            entry.mod_revision <= revision
                || entry.create_revision <= revision && entry.version <= SHORTCUT_INTERVAL
        });
        if !needs_no_shortcut {
            for bucket in buckets {
                if let Some(changed) = self.shortcut(bucket, key, revision + 1, false)? {
                    entry = self.change(changed, key)?.old;
                    break;
                }
            }
        }
        // The key was not deleted between `revision` and `entry`, because each delete has a shortcut.
        Ok(entry.filter(|entry| entry.create_revision <= revision))
    }

    /// Returns the shortcut at or after `row`; with `reverse`, at or before it.
    pub(super) fn seek_shortcut(
        &self,
        bucket: u64,
        row: &[u8],
        reverse: bool,
    ) -> Result<Option<format::Shortcut>, IndexError> {
        let found = self.view.seek_history(bucket, row, reverse)?;
        let found = found.filter(|(row, _)| row.first() != Some(&format::BLOCK));
        found
            .map(|(row, _)| format::decode_shortcut(&row).ok_or_else(|| self.invalid(bucket)))
            .transpose()
    }

    /// Returns the first change of `key` at `revision`.
    fn change(&mut self, revision: u64, key: &[u8]) -> Result<PastChange, IndexError> {
        let number = self.find(revision, key)?;
        self.decode(&self.block, number)
    }

    /// Returns the revision of the shortcut of `key` at or after `revision`; with `reverse`, at or before it.
    fn shortcut(
        &self,
        bucket: u64,
        key: &[u8],
        revision: u64,
        reverse: bool,
    ) -> Result<Option<u64>, IndexError> {
        let found = self.seek_shortcut(bucket, &format::shortcut_key(key, revision), reverse)?;
        Ok(found.and_then(|shortcut| (shortcut.key == key).then_some(shortcut.revision)))
    }

    fn last_shortcut(&self, key: &[u8], revision: u64) -> Result<Option<u64>, IndexError> {
        let mut buckets = self
            .state
            .buckets
            .iter()
            .rev()
            .filter(|bucket| bucket.first <= revision);
        buckets
            .find_map(|bucket| self.shortcut(bucket.first, key, revision, true).transpose())
            .transpose()
    }

    /// Returns the block at or after `row`; empty at the end of the bucket.
    fn seek_block(&self, bucket: u64, row: &[u8]) -> Result<Block, IndexError> {
        match self.view.seek_history(bucket, row, false)? {
            Some((row, block)) if row.first() == Some(&format::BLOCK) => {
                Block::parse(block).ok_or_else(|| self.invalid(bucket))
            }
            _ => Ok(Block::default()),
        }
    }

    /// Returns the error for a change that the history should have.
    pub fn missing(&self, revision: u64) -> IndexError {
        self.corruption(format!("the history lacks a row of revision {revision}"))
    }

    fn invalid(&self, bucket: u64) -> IndexError {
        self.corruption(format!("invalid row in bucket {bucket} of the history"))
    }

    fn corruption(&self, reason: String) -> IndexError {
        IndexError::Corruption {
            file: self.view.dir().into(),
            offset: 0,
            reason,
        }
    }
}
