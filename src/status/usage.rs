//! Sums the pages of [`Client::list_children`](nezha_client::Client::list_children).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::v1::Child;

/// The total size of a prefix, and its largest children. Its memory does not grow with the other children.
#[derive(Debug, Default)]
pub struct Usage {
    /// Number of keys in all added children, including the keys in subtrees.
    pub keys: u64,
    /// Total length of these keys and their values, in bytes.
    pub bytes: u64,
    /// Number of keys and subtrees directly below the prefix. A child that spans pages counts once.
    pub children: u64,
    limit: usize,
    largest: BTreeMap<(Reverse<u64>, Bytes), Child>,
    /// The next page may continue this child.
    last: Option<Child>,
}

impl Usage {
    /// Returns an empty sum that keeps the `limit` largest children.
    pub fn new(limit: usize) -> Usage {
        Usage {
            limit,
            ..Usage::default()
        }
    }

    /// Adds the children of the next page.
    pub fn add(&mut self, page: Vec<Child>) {
        for child in page {
            self.keys += child.keys;
            self.bytes += child.bytes;
            if let Some(last) = self.last.as_mut().filter(|last| last.key == child.key) {
                last.keys += child.keys;
                last.bytes += child.bytes;
            } else {
                self.rank_last();
                self.last = Some(child);
                self.children += 1;
            }
        }
    }

    /// Returns the largest children, by descending size and then by key.
    pub fn into_largest(mut self) -> Vec<Child> {
        self.rank_last();
        self.largest.into_values().collect()
    }

    fn rank_last(&mut self) {
        let Some(mut child) = self.last.take() else { return };
        if self.largest.len() == self.limit {
            match self.largest.last_entry() {
                Some(smallest) if smallest.get().bytes < child.bytes => smallest.remove(),
                _ => return,
            };
        }
        // The key must not keep its whole page in memory.
        child.key = Bytes::copy_from_slice(&child.key);
        self.largest
            .insert((Reverse(child.bytes), child.key.clone()), child);
    }
}
