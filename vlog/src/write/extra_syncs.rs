//! Reports the syncs that make no group durable.
//!
//! A write may wait for several of them, above all when it starts a segment. Without these reports, a slow
//! disk would then look like one that hangs.

use std::fmt;

#[derive(Default)]
pub(super) struct ExtraSyncs {
    pub(super) callback: Option<Box<dyn Fn() + Send>>,
}

impl ExtraSyncs {
    /// Reports a sync that has just ended.
    pub(super) fn report(&self) {
        if let Some(callback) = &self.callback {
            callback();
        }
    }
}

impl fmt::Debug for ExtraSyncs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExtraSyncs").finish_non_exhaustive()
    }
}
