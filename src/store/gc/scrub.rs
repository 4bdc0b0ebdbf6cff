//! The scrub, which finds corruption before a read does. It verifies the checksums of all files in an open
//! store, using the same functions as `kvd check`.

use std::sync::Arc;

use nezha_vlog::inspect::{Item, walk_segment};
use nezha_vlog::{SegmentId, record_len};

use super::repair::is_in_use;
use crate::data_dir::{Peers, io_error};
use crate::marks::{ScrubPosition, position_key};
use crate::read::super_version::unreadable_as_corruption;
use crate::{Store, StoreError, SuperVersion};

/// Verifies the files that exist at the call from `position` on, and returns the number of corrupt ones.
/// Marks segments and files of the index, and writes corrupt or missing small files again.
///
/// Calls `on_read` after each record or row, with a position at which a later call can continue; it may
/// sleep. Pins no segments, so that GC continues to free space.
/// Errors: the first one that is not a corruption, after all other files are verified. Blocking.
pub fn scrub(
    store: &Store,
    peers: &Peers,
    position: ScrubPosition,
    on_read: &mut dyn FnMut(&ScrubPosition),
) -> Result<u64, StoreError> {
    let mut pass = Pass {
        position,
        error: None,
        on_read,
    };
    pass.add_result(repair_small_files(store, peers));
    if pass.position.segment.is_none() {
        pass.verify_index(store);
    }
    pass.verify_segments(store);
    pass.error.map_or(Ok(pass.position.corrupt_files), Err)
}

struct Pass<'a> {
    position: ScrubPosition,
    /// The first error. The position stays before it, so that a restart does not hide an unverified file.
    error: Option<StoreError>,
    on_read: &'a mut dyn FnMut(&ScrubPosition),
}

impl Pass<'_> {
    fn verify_index(&mut self, store: &Store) {
        let (index, marks) = {
            let super_version = store.reader().super_version();
            (super_version.index.clone(), super_version.marks.clone())
        };
        let start = self.position.index_key.clone();
        let mut on_row = |key: &[u8], bytes: u64| {
            // The scrub keeps obsolete index files, and all files of a replaced store. If their space is
            // needed, the rest is read without pauses.
            if Arc::ptr_eq(&index, &store.reader().index())
                && !store.disk_usage().disk_budget().disk().is_short()
            {
                position_key(key).clone_into(&mut self.position.index_key);
                self.add_bytes(bytes);
            }
        };
        let verified = index.verify(&start, &mut on_row).map_err(StoreError::from);
        self.position.index_key.clear();
        self.add_result(count_corrupt(
            verified.inspect_err(|error| marks.record(None, error)),
        ));
    }

    fn verify_segments(&mut self, store: &Store) {
        let mut ids = Vec::from_iter(store.log().segments().iter().map(|segment| segment.id));
        let values = store.reader().super_version().values().segments();
        ids.extend(values.into_iter().map(|segment| segment.summary().id));
        ids.retain(|id| self.position.segment.is_none_or(|next| id.get() <= next));
        ids.sort_unstable();
        // In descending order, so that the segments written between restarts cannot prolong a scrub for ever.
        for id in ids.into_iter().rev() {
            if self.error.is_none() {
                self.position.segment = Some(id.get());
            }
            // A copy pins no segments. GC may delete this one, which is then no longer in use.
            let super_version = SuperVersion::clone(&store.reader().super_version());
            let verified = verify_segment(store, &super_version, id, &mut |bytes| self.add_bytes(bytes));
            if let Err(error) = verified
                && is_in_use(store, &super_version, id)
            {
                let error = unreadable_as_corruption(error);
                super_version.marks().record(Some(id), &error);
                self.add_result(count_corrupt(Err(error)));
            }
        }
    }

    fn add_bytes(&mut self, bytes: u64) {
        self.position.verified_bytes += bytes;
        (self.on_read)(&self.position);
    }

    fn add_result(&mut self, corrupt_files: Result<u64, StoreError>) {
        if self.error.is_none() {
            match corrupt_files {
                Ok(count) => self.position.corrupt_files += count,
                Err(error) => self.error = Some(error),
            }
        }
    }
}

/// Returns the number of files that were corrupt or missing.
fn repair_small_files(store: &Store, peers: &Peers) -> Result<u64, StoreError> {
    let data = store.data();
    let log_dir = store.data().log_dir();
    // A wiped directory must not regain its identity: the member would start without its votes and its log.
    data.fs().list(&log_dir).map_err(io_error("list", &log_dir))?;
    let current = {
        // An install also writes CURRENT.
        let _commits = store.commits();
        data.repair_current(store.reader().super_version().number())?
    };
    Ok(u64::from(current) + u64::from(data.repair_identity()?) + u64::from(peers.repair()?))
}

fn count_corrupt(verified: Result<(), StoreError>) -> Result<u64, StoreError> {
    match verified {
        Err(StoreError::Corruption { .. }) => Ok(1),
        other => other.map(|()| 0),
    }
}

/// Returns the first corruption of a segment, unless GC has deleted it.
fn verify_segment(
    store: &Store,
    super_version: &SuperVersion,
    id: SegmentId,
    on_read: &mut dyn FnMut(u64),
) -> Result<(), StoreError> {
    let fs = store.data().fs().as_ref();
    let values = super_version.values();
    let log_dir = &super_version.log_dir;
    if let Some(segment) = values.get(id) {
        let walked = segment.reopen_uncached().and_then(|segment| {
            segment.walk(&mut |_, record| {
                on_read(record_len(record.key.len(), record.value.stored_bytes().len()))
            })
        });
        return walked.map_err(|error| StoreError::values(values.dir(), error));
    }
    let Some(segment) = store.log().segment(id) else {
        return Ok(());
    };
    let mut first = Ok(());
    let walked = walk_segment(fs, log_dir, &segment, &mut |item| match item {
        Item::Group(group) => on_read(group.len),
        Item::Corruption {
            segment,
            offset,
            reason,
        } if first.is_ok() => {
            first = Err(nezha_vlog::Error::Corruption {
                segment,
                offset,
                reason,
            });
        }
        _ => on_read(0),
    });
    first.and(walked).map_err(|error| StoreError::log(log_dir, error))
}
