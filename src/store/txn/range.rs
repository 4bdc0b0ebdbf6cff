//! Selects the keys for a range read, applying its filters, sort order and limit.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use nezha_api::etcd::RangeRequest;
use nezha_api::etcd::range_request::{SortOrder, SortTarget};

use crate::StoreError;
use crate::history::HistoryReader;
use crate::index::KEY_BYTES_MAX;
use crate::index::{IndexEntry, IndexView, ScanRange, ValueLocation};

/// Maximum memory for the ranges of a transaction, in bytes.
pub const RANGES_BYTES_MAX: u64 = 256 << 20;
/// Memory that a selected key takes besides its bytes.
const PAIR_BYTES: u64 = 128;

/// Memory for the keys that a transaction selects, and for the values that it sorts, compares or copies.
pub struct RangeMemory<'a> {
    used: u64,
    /// Limit of the memory, in bytes.
    max: u64,
    grow: &'a dyn Fn(u64) -> u64,
}

impl<'a> RangeMemory<'a> {
    /// Limits the memory to `max` bytes.
    pub fn new(max: u64) -> Self {
        Self {
            used: 0,
            max,
            grow: &|_| 0,
        }
    }

    /// Calls `grow` with the needed bytes whenever they exceed the limit. It returns the new limit.
    pub fn growing(grow: &'a dyn Fn(u64) -> u64) -> Self {
        Self {
            used: 0,
            max: 0,
            grow,
        }
    }

    /// Returns the bytes that are in use.
    pub fn used(&self) -> u64 {
        self.used
    }

    /// Runs `read`, and counts the value of `entry` meanwhile.
    pub(super) fn while_reading<T>(
        &mut self,
        entry: &IndexEntry,
        read: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, RangeError> {
        self.add(entry.read_bytes())?;
        let read = read();
        self.used -= entry.read_bytes();
        Ok(read?)
    }

    pub(super) fn add(&mut self, bytes: u64) -> Result<(), RangeError> {
        self.used += bytes;
        if self.used > self.max {
            self.max = self.max.max((self.grow)(self.used));
        }
        if self.used > self.max {
            return Err(RangeError::TooLarge(self.max));
        }
        Ok(())
    }
}

/// A key and its index entry.
pub type Pair = (Bytes, IndexEntry);

/// Keys that a transaction has written before it reads; `None`: deleted.
pub type Overlay = BTreeMap<Bytes, Option<IndexEntry>>;

/// Result of a range read, without values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The keys to return.
    pub pairs: Vec<Pair>,
    /// Whether more keys exist beyond the limit.
    pub more: bool,
    /// Number of all keys in the range.
    pub count: u64,
}

/// Why a range cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum RangeError {
    /// Too many keys are selected.
    #[error(
        "range too large: its keys, metadata and sorted values exceed {0} bytes; use a smaller range or a \
         smaller `limit`"
    )]
    TooLarge(u64),
    /// The caller no longer waits for the result.
    #[error("the caller has disconnected")]
    Canceled,
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Returns the keys that `key` and `range_end` select in etcd's API.
///
/// Empty `range_end`: only `key`. One zero byte: all keys from `key` on.
pub fn key_range(key: &Bytes, range_end: &Bytes) -> ScanRange {
    let end = match &range_end[..] {
        [] => Bound::Included(key.clone()),
        [0] => Bound::Unbounded,
        _ => Bound::Excluded(range_end.clone()),
    };
    ScanRange {
        start: Bound::Included(key.clone()),
        end,
        reverse: false,
    }
}

/// Receives keys in ascending order, until it breaks.
pub type Visitor<'a> = dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()> + 'a;

/// Selects the keys for the response to `request`. `visit` passes all keys in its range to a visitor.
///
/// `memory` counts the bytes that all ranges of a transaction hold. `value` reads a value: a range that is
/// sorted by values returns them inline. Errors: `TooLarge`, `Canceled` as soon as `is_canceled` returns
/// true, or an error of a closure.
pub fn collect_range(
    request: &RangeRequest,
    memory: &mut RangeMemory,
    visit: impl FnOnce(&mut Visitor<'_>) -> Result<(), StoreError>,
    value: &dyn Fn(&Pair) -> Result<Bytes, StoreError>,
    is_canceled: &dyn Fn() -> bool,
) -> Result<RangeResult, RangeError> {
    let (order, target) = (request.sort_order(), request.sort_target());
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let limit = limit.unwrap_or(usize::MAX);
    let in_key_order = target == SortTarget::Key && order != SortOrder::Descend;
    let kept = if request.count_only {
        0
    } else if in_key_order || order == SortOrder::None && !has_filters(request) {
        // As in etcd: without an order, it sorts only the first `limit + 1` keys by the target.
        limit.saturating_add(1)
    } else {
        usize::MAX
    };
    let sorts_values = target == SortTarget::Value && !request.range_end.is_empty();
    let is_descending = order == SortOrder::Descend;
    let mut result = RangeResult::default();
    let mut matching = 0;
    let mut add = |mut pair: Pair| {
        if is_canceled() {
            return Err(RangeError::Canceled);
        }
        result.count += 1;
        if is_filtered(request, &pair.1) {
            return Ok(());
        }
        matching += 1;
        if result.pairs.len() == kept {
            return Ok(());
        }
        if request.keys_only && !sorts_values {
            pair.1.location = ValueLocation::Inline(Bytes::new());
        }
        if sorts_values && inline(&pair.1).is_none() {
            pair.1.location = ValueLocation::Inline(memory.while_reading(&pair.1, || value(&pair))?);
        }
        memory.add(pair_bytes(&pair))?;
        result.pairs.push(pair);
        // Sorts early and drops the keys beyond `limit`, to bound the memory. The sort is stable, so the
        // result stays the same.
        if kept == usize::MAX && result.pairs.len() / 2 >= limit {
            sort(&mut result.pairs, target, is_descending);
            memory.used -= result.pairs[limit..].iter().map(pair_bytes).sum::<u64>();
            result.pairs.truncate(limit);
        }
        Ok(())
    };
    let mut added = Ok(());
    visit(&mut |key, entry| {
        added = add((key, entry));
        if added.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    added?;
    if !in_key_order {
        sort(&mut result.pairs, target, is_descending);
    }
    result.pairs.truncate(limit);
    result.more = !request.count_only && matching > limit;
    Ok(result)
}

/// Returns the memory that a selected key takes, in bytes.
pub fn pair_bytes((key, entry): &Pair) -> u64 {
    PAIR_BYTES + (key.len() + inline(entry).map_or(0, Bytes::len)) as u64
}

/// Returns the most memory that [`collect_range`] can need for `request`, in bytes. Ignores inline values,
/// which are short.
pub fn range_bytes_max(request: &RangeRequest) -> u64 {
    if request.count_only {
        0
    } else if request.limit <= 0 || request.sort_target() == SortTarget::Value {
        RANGES_BYTES_MAX
    } else {
        let bytes = request
            .limit
            .cast_unsigned()
            .saturating_mul(2 * (PAIR_BYTES + KEY_BYTES_MAX));
        bytes.min(RANGES_BYTES_MAX)
    }
}

/// Visits the keys in the range of `request`, at its revision in `view` and changed by `overlay`. The caller
/// has checked the revision.
///
/// Blocking: reads the index.
pub fn visit_range(
    request: &RangeRequest,
    view: &dyn IndexView,
    overlay: &Overlay,
    is_canceled: &dyn Fn() -> bool,
    visit: &mut Visitor<'_>,
) -> Result<(), StoreError> {
    let mut reader = HistoryReader::new(view).cancelable(is_canceled);
    let revision = match request.revision {
        0 => view.state().revision,
        revision => revision.cast_unsigned(),
    };
    if request.range_end.is_empty() {
        let written = overlay.get(&request.key);
        let entry = match written {
            Some(entry) => entry.clone(),
            None => reader.get(&request.key, revision)?,
        };
        if let Some(entry) = entry {
            // There is no other key.
            let _ = visit(request.key.clone(), entry);
        }
        return Ok(());
    }
    let range = key_range(&request.key, &request.range_end);
    if matches!(&range.end, Bound::Excluded(end) if *end <= request.key) {
        return Ok(());
    }
    let mut written = overlay.range((range.start.clone(), range.end.clone())).peekable();
    let mut is_over = false;
    reader.scan(&range, revision, &mut |key, entry| {
        while let Some((other, new)) = written.next_if(|(other, _)| **other < key) {
            if let Some(new) = new
                && visit(other.clone(), new.clone()).is_break()
            {
                is_over = true;
                return ControlFlow::Break(());
            }
        }
        let flow = match written.next_if(|(other, _)| **other == key) {
            Some((_, Some(new))) => visit(key, new.clone()),
            Some((_, None)) => ControlFlow::Continue(()),
            None => visit(key, entry),
        };
        is_over = flow.is_break();
        flow
    })?;
    for (key, new) in written {
        if let Some(new) = new
            && (is_over || visit(key.clone(), new.clone()).is_break())
        {
            break;
        }
    }
    Ok(())
}

/// Whether `request` returns only keys with some revisions.
pub fn has_filters(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds != [0; 4]
}

fn is_filtered(request: &RangeRequest, entry: &IndexEntry) -> bool {
    let is_outside = |revision: u64, min: i64, max: i64| {
        let revision = revision.cast_signed();
        min != 0 && revision < min || max != 0 && revision > max
    };
    is_outside(
        entry.mod_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ) || is_outside(
        entry.create_revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

/// Sorts `pairs`. Equal ones stay in key order.
fn sort(pairs: &mut [Pair], target: SortTarget, descending: bool) {
    let ordering = |ordering: Ordering| {
        if descending { ordering.reverse() } else { ordering }
    };
    pairs.sort_by(|(a_key, a), (b_key, b)| {
        ordering(match target {
            SortTarget::Key => a_key.cmp(b_key),
            SortTarget::Value => inline(a).cmp(&inline(b)),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        })
    });
}

/// Returns the value of an entry if it is inline, as in all ranges that are sorted by values.
fn inline(entry: &IndexEntry) -> Option<&Bytes> {
    match &entry.location {
        ValueLocation::Inline(value) => Some(value),
        ValueLocation::At(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const TARGETS: [SortTarget; 5] = [
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ];

    fn try_select(
        request: &RangeRequest,
        pairs: &[Pair],
        bytes_max: u64,
        is_canceled: bool,
    ) -> Result<RangeResult, RangeError> {
        let visit = |visitor: &mut Visitor<'_>| {
            let mut pairs = pairs.iter().cloned();
            let _ = pairs.try_for_each(|(key, entry)| visitor(key, entry));
            Ok(())
        };
        let value = |_: &Pair| panic!("all values are inline");
        collect_range(request, &mut RangeMemory::new(bytes_max), visit, &value, &|| {
            is_canceled
        })
    }

    /// Returns 500 keys of three bytes, with inline values of one byte.
    fn pairs() -> Vec<Pair> {
        let mut rng = StdRng::seed_from_u64(1);
        (0..500)
            .map(|n| {
                let entry = IndexEntry {
                    version: rng.random_range(1..9),
                    create_revision: rng.random_range(1..99),
                    mod_revision: rng.random_range(1..99),
                    lease: 0,
                    deadline_ms: 0,
                    location: ValueLocation::Inline(vec![rng.random_range(0..9)].into()),
                    log_index: 0,
                };
                (format!("{n:03}").into(), entry)
            })
            .collect()
    }

    #[test]
    fn inline_values_are_counted_or_dropped() {
        for keys_only in [false, true] {
            let request = RangeRequest {
                range_end: "\0".into(),
                keys_only,
                ..RangeRequest::default()
            };
            let selected = try_select(&request, &pairs(), 500 * (PAIR_BYTES + 3), false);
            assert_eq!(selected.is_ok(), keys_only);
        }
    }

    /// Regression: a read continued after its client had disconnected, if a filter excluded all keys.
    #[test]
    fn a_canceled_read_stops() {
        let request = RangeRequest {
            range_end: "\0".into(),
            min_mod_revision: 100,
            ..RangeRequest::default()
        };
        let selected = try_select(&request, &pairs(), u64::MAX, true);
        assert!(matches!(selected, Err(RangeError::Canceled)), "{selected:?}");
    }

    /// Regression: a sorted range held all its keys, so that `limit` 1 failed above 480,000 keys.
    #[test]
    fn a_sorted_range_with_a_limit_keeps_few_keys_in_memory() {
        let pairs = pairs();
        for target in TARGETS {
            for order in [SortOrder::Ascend, SortOrder::Descend] {
                let request = |limit| RangeRequest {
                    range_end: "\0".into(),
                    sort_target: target.into(),
                    sort_order: order.into(),
                    limit,
                    ..RangeRequest::default()
                };
                let all = try_select(&request(0), &pairs, u64::MAX, false).unwrap().pairs;
                for limit in [1, 2, 7, 499, 500, 501] {
                    let bytes_max = 2 * limit as u64 * (PAIR_BYTES + 4);
                    let some = try_select(&request(limit), &pairs, bytes_max, false).unwrap();
                    let limit = usize::try_from(limit).unwrap();
                    assert_eq!(some.pairs, all[..limit.min(500)], "{target:?} {order:?} {limit}");
                    assert_eq!((some.count, some.more), (500, limit < 500));
                }
            }
        }
    }
}
