//! Tracks the snapshot that this member is waiting for. The receiver updates this state, and GC and the
//! status read it.
//!
//! A snapshot is staged next to the live store, so it needs extra disk space. If it does not fit, the
//! receiver refuses its header and GC frees space. The leader keeps resending the header, and pins no files
//! in the meantime. If GC cannot free enough, `discard.rs` gives up the live store.

use std::sync::Arc;
use std::time::Duration;

use nezha_store::{DiskBudget, Reservation, ReserveError, SpaceUser, StoreError};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

/// A refusal is forgotten after this long without another header, because its sender may no longer lead.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(30);

/// Why a snapshot is refused. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRefusal {
    /// GC has not finished yet.
    #[error("the snapshot waits until gc has freed disk space for it")]
    WaitsForGc,
    /// GC cannot free enough space.
    #[error(
        "no disk space for a snapshot: {} MiB needed, {} MiB missing; the member makes room by itself once \
         the other voters are healthy and the data fits on its disk; otherwise delete keys or enlarge the \
         disk",
        .needed_bytes.div_ceil(1 << 20),
        .missing_bytes.div_ceil(1 << 20)
    )]
    NoSpace {
        /// The leader's estimate of the size of the staged store.
        needed_bytes: u64,
        /// The part of it that is not free.
        missing_bytes: u64,
    },
}

impl SnapshotRefusal {
    /// Logs the refusal, and returns the status for the leader. The two kinds use different log statements
    /// on both members, so that repeats of the first one do not suppress the second one.
    pub(super) fn report(self) -> Status {
        if self == Self::WaitsForGc {
            tracing::info!("snapshot postponed, collecting garbage to free space for it");
            Status::unavailable(self.to_string())
        } else {
            tracing::warn!(reason = %self, "snapshot refused");
            Status::failed_precondition(self.to_string())
        }
    }
}

/// The step that an incoming snapshot has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotStep {
    /// The transfer has not started.
    Refused(SnapshotRefusal),
    /// Chunks arrive.
    Receiving {
        /// Total length of the chunks that have arrived with a valid checksum.
        bytes: u64,
        /// The leader's estimate of all bytes.
        total_bytes: u64,
        /// When this member began to stage the snapshot. A reconnect does not change it.
        started: Instant,
    },
    /// All chunks are staged.
    Installing,
}

/// The state of the incoming snapshot. Clones share it.
#[derive(Clone, Default)]
pub struct IncomingSnapshot(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    refused: Option<Refused>,
    is_gc_exhausted: bool,
    running: Option<RunningTransfer>,
}

#[derive(Debug, Clone, Copy)]
struct RunningTransfer {
    id: u64,
    step: SnapshotStep,
}

#[derive(Clone, Copy)]
struct Refused {
    reason: SnapshotRefusal,
    needed_bytes: u64,
    at: Instant,
}

impl IncomingSnapshot {
    /// Returns the current step; `None` if this member needs no snapshot.
    pub fn step(&self) -> Option<SnapshotStep> {
        let running = self.0.lock().running.map(|transfer| transfer.step);
        running.or_else(|| Some(SnapshotStep::Refused(self.refused()?.reason)))
    }

    /// Whether a snapshot is being staged or installed.
    pub fn is_running(&self) -> bool {
        self.0.lock().running.is_some()
    }

    /// Whether a snapshot was refused although GC has freed all that it can.
    pub(crate) fn lacks_space(&self) -> bool {
        matches!(
            self.step(),
            Some(SnapshotStep::Refused(SnapshotRefusal::NoSpace { .. }))
        )
    }

    /// Returns the disk space that a refused snapshot needs, in bytes; 0 if there is none.
    pub fn needed_bytes(&self) -> u64 {
        self.refused().map_or(0, |refused| refused.needed_bytes)
    }

    /// Records whether GC has freed all that it can for [`IncomingSnapshot::needed_bytes`].
    pub fn set_gc_exhausted(&self, is_exhausted: bool) {
        self.0.lock().is_gc_exhausted = is_exhausted;
    }

    fn refused(&self) -> Option<Refused> {
        let refused = self.0.lock().refused;
        refused.filter(|refused| refused.at.elapsed() < REFUSAL_LIFETIME)
    }

    /// Reserves the space for a snapshot. Once GC has done what it can, the snapshot may use the disk
    /// reserve, because installing it deletes the old store. A discarded store leaves no work for GC.
    /// Blocking.
    pub(super) fn reserve(
        &self,
        budget: &Arc<DiskBudget>,
        needed_bytes: u64,
        is_discarded: bool,
    ) -> Result<Result<Reservation, SnapshotRefusal>, StoreError> {
        let is_gc_exhausted = is_discarded || self.0.lock().is_gc_exhausted;
        let reserved = if !is_gc_exhausted && needed_bytes > budget.spare_bytes(SpaceUser::Put)? {
            Err(SnapshotRefusal::WaitsForGc)
        } else {
            match budget.reserve(needed_bytes) {
                Ok(reservation) => Ok(reservation),
                Err(ReserveError::NoSpace { available, .. }) => Err(SnapshotRefusal::NoSpace {
                    needed_bytes,
                    missing_bytes: needed_bytes - available,
                }),
                Err(error) => return Err(error.into()),
            }
        };
        Ok(reserved)
    }

    /// Records the answer to a snapshot of `needed_bytes`; `None`: it was accepted.
    pub(super) fn set_refusal(&self, reason: Option<SnapshotRefusal>, needed_bytes: u64) {
        let at = Instant::now();
        self.0.lock().refused = reason.map(|reason| Refused {
            reason,
            needed_bytes,
            at,
        });
    }

    /// Records that a leader sends entries, so that this member needs no snapshot after all.
    pub(crate) fn forget_refusal(&self) {
        self.0.lock().refused = None;
    }

    pub(super) fn set_step(&self, transfer_id: u64, step: SnapshotStep) {
        self.0.lock().running = Some(RunningTransfer {
            id: transfer_id,
            step,
        });
    }

    /// Records the end of a transfer, unless another one has replaced it.
    pub(super) fn end(&self, transfer_id: u64) {
        let mut state = self.0.lock();
        if state
            .running
            .take_if(|transfer| transfer.id == transfer_id)
            .is_some()
        {
            // A header that was refused in the meantime has competed with this transfer for space.
            state.refused = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use nezha_vlog::fs::CrashFs;

    use super::*;

    /// Offers a snapshot to a disk whose reserve has 16 bytes.
    fn offer(incoming: &IncomingSnapshot, needed_bytes: u64, free_bytes: u64) -> Option<SnapshotRefusal> {
        let fs = CrashFs::new();
        fs.set_capacity(Some(free_bytes));
        let budget = DiskBudget::new(Arc::new(fs), Path::new("/"), Some(16)).unwrap();
        let refusal = incoming.reserve(&budget, needed_bytes, false).unwrap().err();
        incoming.set_refusal(refusal, needed_bytes);
        refusal
    }

    #[tokio::test(start_paused = true)]
    async fn missing_space_is_reported_only_after_gc() {
        let incoming = IncomingSnapshot::default();
        assert_eq!(offer(&incoming, 100, 116), None);
        assert_eq!(offer(&incoming, 100, 115), Some(SnapshotRefusal::WaitsForGc));
        assert_eq!(incoming.needed_bytes(), 100);

        incoming.set_gc_exhausted(true);
        assert_eq!(offer(&incoming, 100, 102), None, "the reserve suffices");
        assert_eq!(incoming.step(), None);
        let refusal = offer(&incoming, 100 << 20, (70 << 20) + 2).unwrap();
        assert!(refusal.to_string().contains("100 MiB needed, 30 MiB missing"));
        assert_eq!(incoming.step(), Some(SnapshotStep::Refused(refusal)));

        tokio::time::advance(REFUSAL_LIFETIME).await;
        assert_eq!((incoming.step(), incoming.needed_bytes()), (None, 0));
    }

    #[test]
    fn a_refusal_ends_with_the_transfer_that_took_the_space() {
        let incoming = IncomingSnapshot::default();
        incoming.set_step(1, SnapshotStep::Installing);
        offer(&incoming, 100, 50).unwrap();
        incoming.end(1);
        assert_eq!(incoming.step(), None);
    }
}
