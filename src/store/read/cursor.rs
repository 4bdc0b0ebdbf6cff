//! Reads many keys with their values, for scans, ranges, batch gets and the responses to transactions.
//!
//! A cursor occupies a thread only while it reads a row, and none if the row is in memory. Its own memory is
//! bounded by [`BATCH_KEYS_MAX`] index entries plus a [`ValueReader`], which reads values ahead, but never
//! beyond the scan's limits.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::etcd::KeyValue;
use nezha_api::v1::KeyMetadata;

use super::super_version::SuperVersion;
use super::tier::ReadTier;
use super::value_reader::ValueReader;
use crate::error::StoreError;
use crate::history::HistoryReader;
use crate::index::{IndexEntry, IndexError, IndexView, ScanRange, ValueLocation};

/// Maximum number of keys that one seek in the index returns.
const BATCH_KEYS_MAX: usize = 2048;
/// Maximum size of these keys and of their inline values, in bytes.
const BATCH_BYTES_MAX: u64 = 1 << 20;
/// Upper bound of the bytes that a message adds to a key and its value.
pub const ROW_OVERHEAD_BYTES: u64 = 64;

type BorrowedView<'a> = Box<dyn IndexView + 'a>;

self_cell::self_cell!(
    /// A view of an index together with the SuperVersion that it borrows, so that it can move to another
    /// thread.
    pub struct PinnedView {
        owner: Arc<SuperVersion>,
        #[covariant]
        dependent: BorrowedView,
    }
);

impl PinnedView {
    /// Pins the current state of the index of `super_version`.
    pub fn of(super_version: Arc<SuperVersion>, tier: ReadTier<'_>) -> Result<Self, IndexError> {
        Self::try_new(super_version, |super_version| match tier {
            ReadTier::Memory => super_version.index().view_nonblocking(),
            ReadTier::Disk(_) => super_version.index().view(),
        })
    }

    /// Returns the pinned state of the index, which later commits do not change.
    pub fn view(&self) -> &dyn IndexView {
        self.borrow_dependent().as_ref()
    }

    /// Returns the files of the view.
    pub fn super_version(&self) -> &Arc<SuperVersion> {
        self.borrow_owner()
    }
}

/// The keys that a scan has not taken from the index yet.
pub struct KeyScan {
    /// The state that is read.
    pub view: Arc<PinnedView>,
    /// A revision of this state.
    pub revision: u64,
    /// The remaining range.
    pub range: ScanRange,
    /// Maximum number of further rows.
    pub rows_left: u64,
    /// The scan ends when its further keys and values have reached this size.
    pub bytes_left: u64,
}

/// What follows the rows that a cursor has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rest {
    /// More rows.
    Rows {
        /// Memory for reading the value of the next row.
        value_bytes: u64,
    },
    /// A limit of the scan is reached, and more rows exist.
    BeyondLimit,
    /// The range has ended.
    Nothing,
}

/// A position in a range of keys.
///
/// A call with [`ReadTier::Memory`] may fail with `WouldBlock`. It loses no row, but all further calls must
/// be allowed to block.
pub struct Cursor {
    /// Keys whose values were not requested yet.
    keys: VecDeque<(Bytes, IndexEntry)>,
    /// `None` if `keys` has all remaining ones.
    scan: Option<KeyScan>,
    /// Keys move to the reader, which returns them with their values. `None` if the rows have no values.
    values: Option<ValueReader>,
    /// Upper bound of the encoded size of all rows that the scan has taken from the index.
    scanned_bytes: u64,
    end: Rest,
}

impl Cursor {
    /// Creates a cursor over known keys. It reads their values from `values`, unless this is `None`.
    pub fn over(keys: Vec<(Bytes, IndexEntry)>, values: Option<Arc<SuperVersion>>) -> Self {
        Self {
            keys: keys.into(),
            scan: None,
            values: values.map(ValueReader::new),
            scanned_bytes: 0,
            end: Rest::Nothing,
        }
    }

    /// Like [`Cursor::over`], for the gets of a transaction. Their reads do not count as a scan.
    pub fn over_gets(keys: Vec<(Bytes, IndexEntry)>, values: Option<Arc<SuperVersion>>) -> Self {
        Self {
            values: values.map(ValueReader::for_gets),
            ..Self::over(keys, None)
        }
    }

    /// Creates a cursor that scans the index.
    pub fn scan(scan: KeyScan, keys_only: bool) -> Self {
        let values = (!keys_only).then(|| scan.view.super_version().clone());
        Self {
            scan: Some(scan),
            ..Self::over(Vec::new(), values)
        }
    }

    /// Returns the next row, unless there is none or it may take more than `bytes_max` in a message. Also
    /// returns what etcd's message lacks, such as the length of a value that the cursor does not read.
    ///
    /// Errors: as [`ValueReader::pop_value`]; `Canceled`.
    pub fn next_row(
        &mut self,
        bytes_max: u64,
        tier: ReadTier<'_>,
    ) -> Result<Option<(KeyValue, KeyMetadata)>, StoreError> {
        let has_values = self.values.is_some();
        let fits = |key: &Bytes, entry: &IndexEntry| {
            row_bytes(key, entry, has_values) + ROW_OVERHEAD_BYTES <= bytes_max
        };
        while self.peek(tier, fits)? == Some(true) {
            let row = match &mut self.values {
                None => self.keys.pop_front().zip(Some(Bytes::new())),
                Some(reader) => reader
                    .pop_value_in(tier)?
                    .map(|(row, value)| ((row.key, row.entry), value)),
            };
            // Otherwise the reader needs more keys to prefetch.
            if let Some(((key, entry), value)) = row {
                return Ok(Some((entry.key_value(key, value), entry.key_metadata())));
            }
        }
        Ok(None)
    }

    /// Returns what follows, so that the caller can reserve memory for a long value.
    pub fn rest(&mut self, tier: ReadTier<'_>) -> Result<Rest, StoreError> {
        let has_values = self.values.is_some();
        let rest = self.peek(tier, |_, entry| Rest::Rows {
            value_bytes: if has_values { entry.read_bytes() } else { 0 },
        });
        Ok(rest?.unwrap_or(self.end))
    }

    /// Returns an upper bound of the encoded size of all rows of a scan, once it has found its last key.
    pub fn total_bytes(&self) -> Option<u64> {
        self.scan.is_none().then_some(self.scanned_bytes)
    }

    /// Passes the next key and its index entry to `inspect`; `None` at the end.
    fn peek<T>(
        &mut self,
        tier: ReadTier<'_>,
        inspect: impl Fn(&Bytes, &IndexEntry) -> T,
    ) -> Result<Option<T>, IndexError> {
        loop {
            if let Some((key, entry)) = self.values.as_mut().and_then(ValueReader::peek) {
                return Ok(Some(inspect(key, entry)));
            }
            if self.keys.is_empty() {
                self.take_keys(tier)?;
            }
            let Some(reader) = &mut self.values else {
                return Ok(self.keys.front().map(|(key, entry)| inspect(key, entry)));
            };
            let Some((key, entry)) = self.keys.pop_front() else {
                reader.submit();
                return Ok(reader.peek().map(|(key, entry)| inspect(key, entry)));
            };
            reader.push(key, entry);
        }
    }

    /// Takes the next batch of keys from the index. After an error, the scan can continue with the next key.
    fn take_keys(&mut self, tier: ReadTier<'_>) -> Result<(), IndexError> {
        let Some(mut scan) = self.scan.take() else {
            return Ok(());
        };
        let mut held_bytes = 0;
        let mut is_full = false;
        let mut visit = |key: Bytes, entry: IndexEntry| {
            if scan.rows_left == 0 || scan.bytes_left == 0 {
                self.end = Rest::BeyondLimit;
                return ControlFlow::Break(());
            }
            is_full = self.keys.len() >= BATCH_KEYS_MAX || held_bytes >= BATCH_BYTES_MAX;
            if is_full {
                return ControlFlow::Break(());
            }
            let bytes = row_bytes(&key, &entry, self.values.is_some());
            scan.rows_left -= 1;
            scan.bytes_left = scan.bytes_left.saturating_sub(bytes);
            self.scanned_bytes += bytes + ROW_OVERHEAD_BYTES;
            held_bytes += row_bytes(&key, &entry, matches!(entry.location, ValueLocation::Inline(_)));
            self.keys.push_back((key, entry));
            ControlFlow::Continue(())
        };
        let result = tier.with_view(scan.view.view(), |view| {
            let mut reader = HistoryReader::new(view).cancelable(tier.is_canceled());
            reader.scan(&scan.range, scan.revision, &mut visit)
        });
        if is_full || result.is_err() {
            if let Some((last, _)) = self.keys.back() {
                let ScanRange { start, end, reverse } = &mut scan.range;
                *(if *reverse { end } else { start }) = Bound::Excluded(last.clone());
            }
            self.scan = Some(scan);
        }
        result
    }
}

/// Returns the size of a key, and of its original value if the row has it.
fn row_bytes(key: &Bytes, entry: &IndexEntry, has_value: bool) -> u64 {
    (key.len() + if has_value { entry.original_len() } else { 0 }) as u64
}

#[cfg(test)]
mod tests {
    use nezha_api::log::SetHistoryLimit;
    use nezha_api::log::request::Request;
    use nezha_vlog::Command;
    use nezha_vlog::fs::CrashFs;

    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn a_scan_of_the_past_continues_across_batches_and_ends_at_its_limits() {
        let mut fixture = Fixture::in_memory(&CrashFs::new(), &Arc::default());
        fixture.request(Request::SetHistoryLimit(SetHistoryLimit {
            bytes_max: 1 << 30,
            clock_ms: 1,
            ..SetHistoryLimit::default()
        }));
        let keys = Vec::from_iter((0..2 * BATCH_KEYS_MAX + 1).map(|n| format!("{n:020}")));
        for key in &keys {
            fixture.command(Command::put(key.as_bytes(), key.as_bytes()));
        }
        fixture.command(Command::delete(keys[BATCH_KEYS_MAX].as_bytes()));
        fixture.apply();
        let all = keys.len() as u64;
        let batch = BATCH_KEYS_MAX as u64;
        let cases = [
            (all, u64::MAX, all, Rest::Nothing),
            (batch, u64::MAX, batch, Rest::BeyondLimit),
            (u64::MAX, 40 * batch + 1, batch + 1, Rest::BeyondLimit),
        ];
        for ((rows_left, bytes_left, count, end), reverse) in
            cases.into_iter().flat_map(|case| [(case, false), (case, true)])
        {
            let scan = KeyScan {
                view: Arc::new(
                    PinnedView::of(fixture.store.reader().super_version(), ReadTier::DISK).unwrap(),
                ),
                revision: all + 1,
                range: ScanRange {
                    reverse,
                    ..ScanRange::all()
                },
                rows_left,
                bytes_left,
            };
            let mut cursor = Cursor::scan(scan, false);
            let mut values = Vec::new();
            while let Some((row, _)) = cursor.next_row(u64::MAX, ReadTier::DISK).unwrap() {
                values.push(row.value);
            }
            let mut expected = keys.clone();
            if reverse {
                expected.reverse();
            }
            assert!(
                values == expected[..count as usize],
                "{count} rows, reverse: {reverse}"
            );
            assert_eq!(cursor.rest(ReadTier::DISK).unwrap(), end);
        }
    }
}
