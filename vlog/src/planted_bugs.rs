//! Planted bugs, which the tests must detect. Only builds with debug assertions contain them.

/// A bug that the environment variable `NEZHA_PLANTED_BUG` enables by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// `ack-before-fsync`: callbacks run before the sync.
    AckBeforeFsync,
    /// `vote-unordered`: later entries are written before a vote.
    VoteUnordered,
    /// `skip-crc`: the checksum of a value record is not verified.
    SkipCrc,
    /// `corrupt-as-torn`: recovery truncates a corrupt last group like an unfinished write.
    CorruptAsTorn,
}

/// Whether `bug` is enabled. Reads the environment once.
#[cfg(debug_assertions)]
pub(crate) fn planted(bug: Bug) -> bool {
    use std::sync::OnceLock;
    static ENABLED: OnceLock<Option<Bug>> = OnceLock::new();
    let enabled = ENABLED.get_or_init(|| match std::env::var("NEZHA_PLANTED_BUG").as_deref() {
        Ok("ack-before-fsync") => Some(Bug::AckBeforeFsync),
        Ok("vote-unordered") => Some(Bug::VoteUnordered),
        Ok("skip-crc") => Some(Bug::SkipCrc),
        Ok("corrupt-as-torn") => Some(Bug::CorruptAsTorn),
        _ => None,
    });
    *enabled == Some(bug)
}

/// Builds without debug assertions have no planted bugs.
#[cfg(not(debug_assertions))]
pub(crate) const fn planted(_: Bug) -> bool {
    false
}
