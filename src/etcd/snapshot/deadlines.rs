//! Replaces the deadlines of keys by a few leases, because etcd has no other way to make a key expire.

use std::collections::BTreeMap;
use std::io;

use nezha_api::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX};
use nezha_etcd_snapshot::Lease;
use nezha_store::index::{IndexEntry, IndexView};

use super::file::to_io_error;

/// A TTL keeps this many significant bits, so rounding adds at most a sixteenth to it.
const TTL_BITS: u32 = 5;
/// etcd's longest TTL, in seconds.
const TTL_MAX: u64 = 9_000_000_000;

/// The leases that stand for deadlines.
pub(super) struct DeadlineLeases {
    /// The time from which the TTLs count; `None` if this member does not know it yet.
    now_ms: Option<u64>,
    /// By descending id.
    leases: Vec<Lease>,
    /// The newest lease of each TTL.
    open: BTreeMap<i64, OpenLease>,
}

/// A lease stays within the limits of Nezha, so that `kvctl import` accepts the file.
struct OpenLease {
    id: i64,
    keys: u64,
    key_bytes: u64,
}

impl DeadlineLeases {
    pub(super) fn new(now_ms: Option<u64>) -> Self {
        Self {
            now_ms,
            leases: Vec::new(),
            open: BTreeMap::new(),
        }
    }

    /// Replaces the deadline of `entry` by a lease whose id is unused in `view`.
    pub(super) fn convert(
        &mut self,
        view: &dyn IndexView,
        key: &[u8],
        entry: &mut IndexEntry,
    ) -> io::Result<()> {
        if entry.deadline_ms == 0 {
            return Ok(());
        }
        let unknown = || io::Error::other("this member has not read the clocks of a majority yet; try again");
        let ttl = rounded_ttl(entry.deadline_ms.saturating_sub(self.now_ms.ok_or_else(unknown)?));
        let key_bytes = key.len() as u64;
        let has_room = |open: &OpenLease| {
            open.keys < DELETED_KEYS_MAX && open.key_bytes + key_bytes <= DELETED_KEY_BYTES_MAX
        };
        if !self.open.get(&ttl).is_some_and(has_room) {
            let id = self.add_lease(view, ttl)?;
            let open = OpenLease {
                id,
                keys: 0,
                key_bytes: 0,
            };
            self.open.insert(ttl, open);
        }
        let open = self.open.get_mut(&ttl).expect("added above");
        open.keys += 1;
        open.key_bytes += key_bytes;
        entry.lease = open.id;
        entry.deadline_ms = 0;
        Ok(())
    }

    /// Returns the leases by ascending id. All ids are positive.
    pub(super) fn ascending(&self) -> impl Iterator<Item = Lease> {
        self.leases.iter().rev().copied()
    }

    fn add_lease(&mut self, view: &dyn IndexView, ttl: i64) -> io::Result<i64> {
        let mut id = self.leases.last().map_or(i64::MAX, |last| last.id - 1);
        while view.lease(id).map_err(to_io_error)?.is_some() {
            id -= 1;
        }
        self.leases.push(Lease { id, ttl });
        Ok(id)
    }
}

/// Rounds the time left up to whole seconds, and to one of 16 values between two powers of two.
fn rounded_ttl(left_ms: u64) -> i64 {
    let seconds = left_ms.div_ceil(1000).max(1);
    let step = 1 << (seconds.ilog2() + 1).saturating_sub(TTL_BITS);
    seconds.next_multiple_of(step).min(TTL_MAX).cast_signed()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_year_of_deadlines_becomes_few_ttls_that_are_at_most_a_tenth_longer() {
        assert_eq!([0, 1, 1001, 9_999].map(rounded_ttl), [1, 1, 2, 10]);
        let year_ms = 365 * 86_400_000;
        let times = std::iter::successors(Some(10_000), |ms| Some(ms + ms / 997));
        let mut ttls = BTreeSet::new();
        for left_ms in times.take_while(|ms| *ms < year_ms) {
            let ttl_ms = rounded_ttl(left_ms).cast_unsigned() * 1000;
            assert!(
                (left_ms..=left_ms + left_ms / 10).contains(&ttl_ms),
                "{left_ms}: {ttl_ms}"
            );
            ttls.insert(ttl_ms);
        }
        assert!(ttls.len() < 350, "{}", ttls.len());
    }
}
