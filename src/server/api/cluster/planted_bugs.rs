//! Planted bugs that the tests must find. They exist only in builds with debug assertions.

/// A bug that the environment variable `NEZHA_PLANTED_BUG` enables by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// `replace-two-at-once`: the leader replaces a member without checking the other ones.
    ReplaceTwoAtOnce,
    /// `remove-restarting-member`: the leader treats a member that does not respond as surplus.
    RemoveRestartingMember,
}

/// Whether `bug` is enabled.
#[cfg(debug_assertions)]
pub(super) fn planted(bug: Bug) -> bool {
    let name = match bug {
        Bug::ReplaceTwoAtOnce => "replace-two-at-once",
        Bug::RemoveRestartingMember => "remove-restarting-member",
    };
    std::env::var("NEZHA_PLANTED_BUG").as_deref() == Ok(name)
}

/// Release builds have no planted bugs.
#[cfg(not(debug_assertions))]
pub(super) const fn planted(_: Bug) -> bool {
    false
}
