//! Planted bugs, which the tests must detect. They exist only in builds with debug assertions.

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
    /// `snapshot-misses-history`: an installed snapshot lacks the rows of the history.
    SnapshotMissesHistory,
    /// `bucket-dropped-under-reader`: a view of the index does not keep the buckets of the history.
    BucketDroppedUnderReader,
    /// `history-bytes-kept`: the values of a dropped bucket are not subtracted from the live bytes.
    HistoryBytesKept,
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
        Ok("snapshot-misses-history") => Some(Bug::SnapshotMissesHistory),
        Ok("bucket-dropped-under-reader") => Some(Bug::BucketDroppedUnderReader),
        Ok("history-bytes-kept") => Some(Bug::HistoryBytesKept),
        _ => None,
    });
    *enabled == Some(bug)
}

/// Release builds have no planted bugs.
#[cfg(not(debug_assertions))]
pub(super) const fn planted(_: Bug) -> bool {
    false
}
