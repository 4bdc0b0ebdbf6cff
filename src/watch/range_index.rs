//! Finds the watched ranges that contain a key.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

/// Keys of a watch, selected as in etcd's API.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeyRange {
    start: Bytes,
    /// Excluded; `None`: no upper bound.
    end: Option<Bytes>,
}

impl KeyRange {
    /// Empty `range_end`: only `key`. One zero byte: all keys from `key` on. Copies both, so that it does not
    /// keep a request in memory.
    pub fn new(key: &[u8], range_end: &[u8]) -> Self {
        let end = match range_end {
            [] => Some([key, &[0]].concat().into()),
            [0] => None,
            _ => Some(Bytes::copy_from_slice(range_end)),
        };
        let start = Bytes::copy_from_slice(key);
        Self { start, end }
    }

    /// Whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Returns the common prefix of both bounds. Each key in the range starts with it.
    fn prefix(&self) -> Bytes {
        let pairs = self.start.iter().zip(self.end.as_deref().unwrap_or_default());
        self.start.slice(..pairs.take_while(|(a, b)| a == b).count())
    }
}

/// Ranges, each with a set of values.
///
/// The ranges are grouped by their prefix, so a search needs one lookup for each length of a prefix. Only
/// ranges with the same prefix are searched linearly; clients watch single keys and prefixes, of which at
/// most 256 have the same one.
pub(super) struct RangeIndex<T> {
    by_prefix: HashMap<Bytes, HashMap<KeyRange, BTreeSet<T>>>,
    /// Number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
}

impl<T> Default for RangeIndex<T> {
    fn default() -> Self {
        Self {
            by_prefix: HashMap::new(),
            lengths: BTreeMap::new(),
        }
    }
}

impl<T: Ord> RangeIndex<T> {
    pub(super) fn insert(&mut self, range: &KeyRange, value: T) {
        let ranges = self.by_prefix.entry(range.prefix()).or_insert_with_key(|prefix| {
            *self.lengths.entry(prefix.len()).or_default() += 1;
            HashMap::new()
        });
        ranges.entry(range.clone()).or_default().insert(value);
    }

    pub(super) fn remove(&mut self, range: &KeyRange, value: &T) {
        let prefix = range.prefix();
        let Some(ranges) = self.by_prefix.get_mut(&prefix) else {
            return;
        };
        if ranges
            .get_mut(range)
            .is_some_and(|values| values.remove(value) && values.is_empty())
        {
            ranges.remove(range);
        }
        if ranges.is_empty() {
            self.by_prefix.remove(&prefix);
            *self.lengths.entry(prefix.len()).or_default() -= 1;
            self.lengths.retain(|_, count| *count > 0);
        }
    }

    /// Returns the ranges that contain `key`, with their values.
    pub(super) fn find(&self, key: &[u8]) -> impl Iterator<Item = (&KeyRange, &BTreeSet<T>)> {
        let lengths = self.lengths.range(..=key.len());
        let groups = lengths.filter_map(|(len, _)| self.by_prefix.get(&key[..*len]));
        groups.flatten().filter(|(range, _)| range.contains(key))
    }

    /// Returns the values of all ranges.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.by_prefix.values().flat_map(HashMap::values).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nezha_store::txn::key_range;

    #[test]
    fn a_search_selects_the_same_keys_as_a_range_request() {
        let keys: [&[u8]; 9] = [b"\0", b"a", b"a\0", b"a/", b"a/x", b"a0", b"a\xff", b"b", b"\xff"];
        let ends = || keys.into_iter().chain([&b""[..]]);
        let bounds: Vec<_> = keys
            .iter()
            .flat_map(|key| ends().map(|end| (*key, end)))
            .collect();
        let mut index = RangeIndex::default();
        for (number, (key, end)) in bounds.iter().enumerate() {
            index.insert(&KeyRange::new(key, end), number);
        }
        for (removed, (key, end)) in bounds.iter().enumerate() {
            for key in keys {
                let contains = |number: &usize| {
                    let (start, end) = bounds[*number];
                    key_range(&start.into(), &end.into()).contains(&key.into())
                };
                let found: BTreeSet<_> = index.find(key).flat_map(|(_, values)| values).copied().collect();
                assert_eq!(found, (removed..bounds.len()).filter(contains).collect());
            }
            index.remove(&KeyRange::new(key, end), &removed);
        }
        assert!(index.by_prefix.is_empty() && index.lengths.is_empty());
    }
}
