//! Gives up the live store, so that a snapshot fits in its place (I19).
//!
//! The store is replaced by one without keys, in the same atomic way as by a snapshot. That store keeps the
//! applied log id, the membership and the users, and the log keeps its vote and its later entries. Raft
//! therefore finds the same state as before, also after a crash, and votes as it would have.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_vlog::SegmentId;

use crate::error::StoreError;
use crate::index::{AppliedState, HistoryState, feature_level};
use crate::{Store, system};

impl Store {
    /// Replaces the live store by a discarded one, if its applied index is below `before`, and returns
    /// whether it did. The old files stay until [`Store::delete_discarded_files`].
    ///
    /// Errors: of the disk; `InvalidSnapshot` if an entry is applied meanwhile. The old store is then still
    /// live. Blocking.
    pub fn discard(&self, before: u64) -> Result<bool, StoreError> {
        let index = self.reader.index();
        let view = index.view()?;
        let old = view.state().clone();
        if old.applied.is_none_or(|applied| applied.index >= before) {
            return Ok(false);
        }
        // Without its users, the member would let anybody in.
        let mut rows = Vec::new();
        for (start, end) in system::ROWS_WITHOUT_LEASES {
            view.scan_system(start, end, &mut |key, value| {
                rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                ControlFlow::Continue(())
            })?;
        }
        let mut stager = self.stage()?;
        for (key, value) in rows {
            stager.push_row(key, value)?;
        }
        let staged = stager.finish(AppliedState {
            is_discarded: true,
            history: HistoryState::default(),
            // Older releases would take this store for an empty one.
            feature_level: old.feature_level.max(feature_level::V0_6),
            ..old
        })?;
        self.install(&staged)?;
        Ok(true)
    }

    /// Deletes the old store and the applied part of the log, if the live store is a discarded one. The
    /// caller has durably purged the log up to the applied entry.
    ///
    /// Readers that still pin these files are revoked, and GC deletes the files after them. Blocking.
    pub fn delete_discarded_files(&self) -> Result<(), StoreError> {
        let live = self.reader.super_version();
        if !live.index().is_discarded() {
            return Ok(());
        }
        let pins = self.reader.reader_pins();
        for reader in pins.list() {
            pins.revoke(reader.id);
        }
        let applied = live.index().state().applied.map_or(0, |id| id.index);
        let segments = self.log.segments_up_to(applied);
        let segments: BTreeSet<SegmentId> = segments.iter().map(|segment| segment.id).collect();
        let segments = &segments - &self.obsolete_files().segments();
        if !segments.is_empty() {
            self.mark_obsolete(&live, segments)?;
        }
        drop(live);
        self.delete_obsolete_files().map(drop)
    }
}
