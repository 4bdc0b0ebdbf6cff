//! Planted bugs, which the tests must detect. They exist only in builds with debug assertions.

use bytes::Bytes;
use nezha_api::log::Txn;

use super::index::{IndexEntryMeta, IndexError, ScanRange};
use crate::storage::txn::{Branch, CommandError, TxnState};

/// A bug that the environment variable `NEZHA_PLANTED_BUG` enables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// `relocate-without-compare`: gc relocates a key even if a client has overwritten it.
    RelocateWithoutCompare,
    /// `unlink-before-flush`: the index is not flushed between relocating keys and deleting files.
    UnlinkBeforeFlush,
    /// `unlink-pinned`: obsolete files are deleted while readers pin them.
    UnlinkPinned,
    /// `install-not-atomic`: CURRENT is deleted before the new one is written.
    InstallNotAtomic,
    /// `txn-compares-own-write`: the comparisons of a transaction see its first write.
    TxnComparesOwnWrite,
}

/// Whether `bug` is enabled. Reads the environment once.
#[cfg(debug_assertions)]
pub(super) fn planted(bug: Bug) -> bool {
    use std::sync::OnceLock;
    static ENABLED: OnceLock<Option<Bug>> = OnceLock::new();
    let enabled = ENABLED.get_or_init(|| match std::env::var("NEZHA_PLANTED_BUG").as_deref() {
        Ok("relocate-without-compare") => Some(Bug::RelocateWithoutCompare),
        Ok("unlink-before-flush") => Some(Bug::UnlinkBeforeFlush),
        Ok("unlink-pinned") => Some(Bug::UnlinkPinned),
        Ok("install-not-atomic") => Some(Bug::InstallNotAtomic),
        Ok("txn-compares-own-write") => Some(Bug::TxnComparesOwnWrite),
        _ => None,
    });
    *enabled == Some(bug)
}

/// Release builds have no planted bugs.
#[cfg(not(debug_assertions))]
pub(super) const fn planted(_: Bug) -> bool {
    false
}

/// `txn-compares-own-write`: evaluates a transaction as if it had already written `key` at `revision`.
pub(super) fn choose_after_write<'a>(
    txn: &'a Txn,
    state: &mut dyn TxnState,
    key: Bytes,
    revision: u64,
) -> Result<Branch<'a>, CommandError> {
    Branch::choose(txn, &mut StateAfterWrite { state, key, revision })
}

struct StateAfterWrite<'s> {
    state: &'s mut dyn TxnState,
    key: Bytes,
    revision: u64,
}

impl TxnState for StateAfterWrite<'_> {
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
        let mut meta = self.state.meta(key)?;
        if let Some(written) = meta.as_mut().filter(|_| *key == self.key) {
            written.mod_revision = self.revision;
        }
        Ok(meta)
    }

    fn visit(
        &mut self,
        range: &ScanRange,
        visit: &mut dyn FnMut(IndexEntryMeta) -> bool,
    ) -> Result<(), IndexError> {
        self.state.visit(range, visit)
    }
}
