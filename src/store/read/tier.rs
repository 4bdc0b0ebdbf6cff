//! Lets one piece of code read both on an async worker, which must not block, and on a blocking thread.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::index::{AppliedState, IndexEntry, IndexError, IndexView, RowVisitor, ScanRange};

/// Maximum number of seeks and index entries in one step of an async worker: a range of 1,024 keys. Each key
/// may cost a system call for its value, however small that is.
const WORKER_ROWS_MAX: usize = 1 + 1024;

/// The slowest storage that a read may use.
#[derive(Clone, Copy)]
pub enum ReadTier<'a> {
    /// Fails with `WouldBlock` instead of waiting for the disk or working for long.
    Memory,
    /// Blocks, until the function returns true because the caller no longer waits.
    Disk(&'a dyn Fn() -> bool),
}

impl<'a> ReadTier<'a> {
    /// Blocks, and is never canceled.
    pub const DISK: Self = Self::Disk(&|| false);

    /// Call it before anything that may block. Errors: `WouldBlock`.
    pub fn allow_blocking(self) -> Result<(), IndexError> {
        match self {
            Self::Memory => Err(IndexError::WouldBlock),
            Self::Disk(_) => Ok(()),
        }
    }

    /// Returns the function that tells whether the caller no longer waits.
    pub fn is_canceled(self) -> &'a dyn Fn() -> bool {
        match self {
            Self::Memory => &|| false,
            Self::Disk(is_canceled) => is_canceled,
        }
    }

    /// Runs `read` on the part of `view` that this tier may use.
    pub(crate) fn with_view<T>(self, view: &dyn IndexView, read: impl FnOnce(&dyn IndexView) -> T) -> T {
        match self {
            Self::Memory => read(&CachedView {
                view,
                rows: AtomicUsize::new(0),
            }),
            Self::Disk(_) => read(view),
        }
    }
}

/// The current keys of a view, as far as they are in memory and few.
struct CachedView<'a> {
    view: &'a dyn IndexView,
    rows: AtomicUsize,
}

impl CachedView<'_> {
    fn count_row(&self) -> Result<(), IndexError> {
        if self.rows.fetch_add(1, Ordering::Relaxed) >= WORKER_ROWS_MAX {
            return Err(IndexError::WouldBlock);
        }
        Ok(())
    }
}

impl IndexView for CachedView<'_> {
    fn state(&self) -> &AppliedState {
        self.view.state()
    }

    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        self.count_row()?;
        self.view.get_nonblocking(key)
    }

    fn scan(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        // An empty range costs a seek too.
        self.count_row()?;
        let mut counted = Ok(());
        self.view.scan_nonblocking(range, &mut |key, entry| {
            counted = self.count_row();
            if counted.is_err() {
                return ControlFlow::Break(());
            }
            visit(key, entry)
        })?;
        counted
    }

    fn system_row(&self, _: &[u8]) -> Result<Option<Bytes>, IndexError> {
        Err(IndexError::WouldBlock)
    }

    fn scan_system(&self, _: &[u8], _: &[u8], _: &mut RowVisitor<'_>) -> Result<(), IndexError> {
        Err(IndexError::WouldBlock)
    }

    fn seek_history(&self, _: u64, _: &[u8], _: bool) -> Result<Option<(Bytes, Bytes)>, IndexError> {
        Err(IndexError::WouldBlock)
    }

    fn dir(&self) -> &Path {
        self.view.dir()
    }
}
