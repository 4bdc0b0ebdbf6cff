//! Reads a large key range piece by piece, for scans, large range requests and `RangeStream`.
//!
//! A cursor occupies a thread only while it reads a piece. Its memory is bounded by [`BATCH_KEYS_MAX`] index
//! entries plus a [`ValueReader`], which reads values ahead, but never beyond the scan's limits.
//!
//! A short scan needs no thread at all if [`Cursor::try_load`] finds its rows in memory.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::etcd::KeyValue;

use super::super_version::SuperVersion;
use super::value_reader::{SHORT_ROWS_MAX, ValueReader};
use crate::error::StoreError;
use crate::history::HistoryReader;
use crate::index::{IndexEntry, IndexError, IndexView, ScanRange, ValueLocation};

/// Maximum number of keys that one seek in the index returns.
const BATCH_KEYS_MAX: usize = 2048;
/// Maximum size of these keys and of their inline values, in bytes.
const BATCH_BYTES_MAX: u64 = 1 << 20;
/// Upper bound of the bytes that a message adds to a key and its value.
const ROW_OVERHEAD_BYTES: u64 = 64;

type Visitor<'a> = dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()> + 'a;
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
    pub fn of(super_version: Arc<SuperVersion>) -> Result<Self, IndexError> {
        Self::try_new(super_version, |super_version| super_version.index().view())
    }

    /// Like [`PinnedView::of`], but fails with `WouldBlock` instead of waiting for the disk.
    pub fn of_nonblocking(super_version: Arc<SuperVersion>) -> Result<Self, IndexError> {
        Self::try_new(super_version, |super_version| {
            super_version.index().view_nonblocking()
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

/// What follows a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rest {
    /// More rows.
    Rows {
        /// Length of the value of the next row.
        value_len: u64,
    },
    /// A limit of the scan is reached, and more rows exist.
    BeyondLimit,
    /// The range has ended.
    Nothing,
}

/// A position in a range of keys.
pub struct Cursor {
    /// Keys whose values were not requested yet.
    keys: VecDeque<(Bytes, IndexEntry)>,
    /// `None` if `keys` has all remaining ones.
    scan: Option<KeyScan>,
    values: Values,
    end: Rest,
}

/// Where a cursor takes its values from.
enum Values {
    /// The rows have no values.
    Omitted,
    /// Keys move to the reader, which returns them with their values.
    Reader(ValueReader),
    /// The value of each remaining key.
    Loaded(std::vec::IntoIter<Bytes>),
}

/// The rows that [`Cursor::try_load`] has found in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loaded {
    /// Upper bound of their encoded size, in bytes.
    pub bytes: u64,
    /// What follows them; never [`Rest::Rows`].
    pub rest: Rest,
}

/// The original lengths of a key and its value.
struct RowLengths {
    key_len: u64,
    /// 0 if the cursor reads no values.
    value_len: u64,
}

impl RowLengths {
    fn of(key: &Bytes, entry: &IndexEntry, has_value: bool) -> Self {
        Self {
            key_len: key.len() as u64,
            value_len: if has_value { entry.original_len() as u64 } else { 0 },
        }
    }

    /// Returns an upper bound of the row's size in a message.
    fn message_bytes(&self) -> u64 {
        self.key_len + self.value_len + ROW_OVERHEAD_BYTES
    }
}

impl Cursor {
    /// Creates a cursor over known keys. It reads their values from `values`, unless this is `None`.
    pub fn over(keys: Vec<(Bytes, IndexEntry)>, values: Option<Arc<SuperVersion>>) -> Self {
        Self {
            keys: keys.into(),
            scan: None,
            values: values
                .map(ValueReader::new)
                .map_or(Values::Omitted, Values::Reader),
            end: Rest::Nothing,
        }
    }

    /// Like [`Cursor::over`], for the gets of a transaction. Their reads do not count as a scan.
    pub fn over_gets(keys: Vec<(Bytes, IndexEntry)>, values: Option<Arc<SuperVersion>>) -> Self {
        Self {
            values: values
                .map(ValueReader::for_gets)
                .map_or(Values::Omitted, Values::Reader),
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

    /// Reads all rows ahead if they are few, in memory and at most `bytes_max` together, so that
    /// [`Cursor::read_piece`] will not block. Otherwise it returns `None`, and keeps the keys that it has
    /// found. Call it only before the first piece.
    ///
    /// Never blocks.
    pub fn try_load(&mut self, bytes_max: u64) -> Result<Option<Loaded>, StoreError> {
        let has_values = self.has_values();
        let row_bytes =
            |key: &Bytes, entry: &IndexEntry| RowLengths::of(key, entry, has_values).message_bytes();
        let taken = self.take_keys(
            SHORT_ROWS_MAX,
            bytes_max,
            row_bytes,
            |view, range, revision, visit| {
                if revision < view.state().revision {
                    return Err(IndexError::WouldBlock);
                }
                view.scan_nonblocking(range, visit)
            },
        );
        match taken {
            Err(IndexError::WouldBlock) => return Ok(None),
            taken => taken?,
        }
        let bytes = self.keys.iter().map(|(key, entry)| row_bytes(key, entry)).sum();
        if !self.has_all_keys() || bytes > bytes_max {
            return Ok(None);
        }
        if let Values::Reader(reader) = &self.values {
            let Some(values) = reader.try_read_all(self.keys.make_contiguous()) else {
                return Ok(None);
            };
            self.values = Values::Loaded(values.into_iter());
        }
        Ok(Some(Loaded {
            bytes,
            rest: self.end,
        }))
    }

    /// Passes the next rows to `add` while they fit into `bytes_max` together, and at least one. `add` also
    /// receives the original length of the value, even if the cursor reads no values.
    ///
    /// Errors: as [`ValueReader::pop_value`]; `Canceled`. Blocking.
    pub fn read_piece(
        &mut self,
        bytes_max: u64,
        is_canceled: &dyn Fn() -> bool,
        mut add: impl FnMut(KeyValue, u64),
    ) -> Result<Rest, StoreError> {
        let mut bytes = 0;
        while let Some(next) = self.peek(is_canceled)? {
            let is_first = bytes == 0;
            bytes += next.message_bytes();
            if bytes > bytes_max && !is_first {
                return Ok(Rest::Rows {
                    value_len: next.value_len,
                });
            }
            let row = match &mut self.values {
                Values::Omitted => self.keys.pop_front().zip(Some(Bytes::new())),
                Values::Loaded(values) => self.keys.pop_front().zip(values.next()),
                Values::Reader(reader) => reader
                    .pop_value()?
                    .map(|(row, value)| ((row.key, row.entry), value)),
            };
            let ((key, entry), value) = row.expect("the row was peeked");
            add(entry.key_value(key, value), entry.original_len() as u64);
        }
        Ok(self.end)
    }

    /// Returns what follows, so that the caller can reserve memory for a long value. Blocking.
    pub fn rest(&mut self, is_canceled: &dyn Fn() -> bool) -> Result<Rest, StoreError> {
        Ok(self
            .peek(is_canceled)?
            .map_or(self.end, |RowLengths { value_len, .. }| Rest::Rows { value_len }))
    }

    /// Returns the lengths of the next key and of its value.
    fn peek(&mut self, is_canceled: &dyn Fn() -> bool) -> Result<Option<RowLengths>, IndexError> {
        let has_values = self.has_values();
        let lengths = |(key, entry): (&Bytes, &IndexEntry)| RowLengths::of(key, entry, has_values);
        loop {
            if let Values::Reader(reader) = &mut self.values
                && let Some(row) = reader.peek()
            {
                return Ok(Some(lengths(row)));
            }
            if self.keys.is_empty() {
                self.read_keys(is_canceled)?;
            }
            let Values::Reader(reader) = &mut self.values else {
                return Ok(self.keys.front().map(|(key, entry)| lengths((key, entry))));
            };
            let Some((key, entry)) = self.keys.pop_front() else {
                reader.submit();
                return Ok(reader.peek().map(lengths));
            };
            reader.push(key, entry);
        }
    }

    /// Whether the cursor has taken all its keys from the index.
    pub fn has_all_keys(&self) -> bool {
        self.scan.is_none()
    }

    fn has_values(&self) -> bool {
        !matches!(self.values, Values::Omitted)
    }

    /// Takes the next batch of keys from the index, without reading their values. Blocking.
    pub fn read_keys(&mut self, is_canceled: &dyn Fn() -> bool) -> Result<(), IndexError> {
        let held_bytes = |key: &Bytes, entry: &IndexEntry| match &entry.location {
            ValueLocation::Inline(value) => (key.len() + value.len()) as u64,
            ValueLocation::At(_) => key.len() as u64,
        };
        self.take_keys(
            BATCH_KEYS_MAX,
            BATCH_BYTES_MAX,
            held_bytes,
            |view, range, revision, visit| {
                HistoryReader::new(view)
                    .cancelable(is_canceled)
                    .scan(range, revision, visit)
            },
        )
    }

    /// Takes keys from `scan_index` until the cursor holds `keys_max` of them, or their `size` adds up to
    /// `bytes_max`. After an error, the scan can continue with the next key.
    fn take_keys(
        &mut self,
        keys_max: usize,
        bytes_max: u64,
        size: impl Fn(&Bytes, &IndexEntry) -> u64,
        scan_index: impl FnOnce(&dyn IndexView, &ScanRange, u64, &mut Visitor<'_>) -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        let Some(mut scan) = self.scan.take() else {
            return Ok(());
        };
        let has_values = self.has_values();
        let mut bytes: u64 = self.keys.iter().map(|(key, entry)| size(key, entry)).sum();
        let mut is_full = false;
        let mut visit = |key: Bytes, entry: IndexEntry| {
            if scan.rows_left == 0 || scan.bytes_left == 0 {
                self.end = Rest::BeyondLimit;
                return ControlFlow::Break(());
            }
            is_full = self.keys.len() >= keys_max || bytes >= bytes_max;
            if is_full {
                return ControlFlow::Break(());
            }
            let RowLengths { key_len, value_len } = RowLengths::of(&key, &entry, has_values);
            scan.rows_left -= 1;
            scan.bytes_left = scan.bytes_left.saturating_sub(key_len + value_len);
            bytes += size(&key, &entry);
            self.keys.push_back((key, entry));
            ControlFlow::Continue(())
        };
        let result = scan_index(scan.view.view(), &scan.range, scan.revision, &mut visit);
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
                view: Arc::new(PinnedView::of(fixture.store.reader().super_version()).unwrap()),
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
            let mut rest = Rest::Rows { value_len: 0 };
            while let Rest::Rows { .. } = rest {
                rest = cursor
                    .read_piece(1000, &|| false, |row, _| values.push(row.value))
                    .unwrap();
            }
            let mut expected = keys.clone();
            if reverse {
                expected.reverse();
            }
            assert!(
                values == expected[..count as usize],
                "{count} rows, reverse: {reverse}"
            );
            assert_eq!(rest, end);
        }
    }
}
