//! Planted bugs: deliberate defects that prove the tests can find real ones.
//!
//! Set the environment variable `NEZHA_PLANTED_BUG` to a name from this list to enable that bug. Searching
//! for the name finds the line where it is planted, and any logic that does not fit on that line is in a
//! `planted_bugs.rs` nearby.

use std::io::Write;
use std::sync::LazyLock;

const NAMES: &[&str] = &[
    // The callbacks of the log run before the sync.
    "ack-before-fsync",
    // Later entries are written before a vote.
    "vote-unordered",
    // The checksum of a value record is not verified.
    "skip-crc",
    // Recovery truncates a corrupt last group like an unfinished write.
    "corrupt-as-torn",
    // Recovery counts the zeros at the end of a prepared segment as a write.
    "prepared-length-trusted",
    // The writer prepares a segment without changing its format version.
    "zeros-without-version",
    // A sealed segment keeps its prepared zeros after the footer.
    "seal-keeps-zeros",
    // GC relocates a key even if a client has overwritten it.
    "relocate-without-compare",
    // The index is not flushed between relocating keys and deleting files.
    "unlink-before-flush",
    // Obsolete files are deleted while readers pin them.
    "unlink-pinned",
    // A repair receives the current value of a key instead of the corrupt version.
    "repair-other-version",
    // CURRENT is deleted before the new one is written.
    "install-not-atomic",
    // A discarded store is read and changed like an empty one.
    "discarded-store-is-used",
    // The comparisons of a transaction see its first write.
    "txn-compares-own-write",
    // Apply uses the leader's comparison of a value even if the key has changed since.
    "compared-value-outdated",
    // An installed snapshot lacks the rows of the history.
    "snapshot-misses-history",
    // A view of the index does not keep the buckets of the history.
    "bucket-dropped-under-reader",
    // The values of a dropped bucket are not subtracted from the live bytes.
    "history-bytes-kept",
    // Entries are applied as soon as they are appended.
    "apply-before-commit",
    // Apply, and thereby the index flush, does not wait for the log's sync.
    "flush-without-log",
    // Building a snapshot does not flush the index, but allows a purge up to the snapshot.
    "purge-past-flushed",
    // A linearizable read does not confirm with a quorum that this node is still the leader.
    "stale-read-deposed",
    // A read that arrives during a round uses the result of the previous round instead of the next one.
    "read-index-reused",
    // A follower reuses a read index that it has requested before the read arrived.
    "follower-reuses-read-index",
    // The target of a leader transfer does not wait for the leader's log, and a write whose entry was
    // replaced by another leader's entry is reported as applied.
    "write-lost-on-transfer",
    // A write counts as without effect while its first copy can still commit.
    "resend-before-fence",
    // A write without a response receives the response to an earlier write of its client.
    "answer-of-other-write",
    // A member whose connection the leader refuses starts an election without asking the others.
    "depose-alone",
    // A candidate drops a vote that arrives late.
    "late-vote-dropped",
    // A leader drops the late response to a heartbeat.
    "late-heartbeat-dropped",
    // A leader whose disk hangs keeps leadership.
    "hung-leader-stays",
    // A snapshot lacks its last batch of values.
    "snapshot-misses-last",
    // A restored cluster continues with the revision of the backup.
    "restore-keeps-revision",
    // A missing log file of a backup is not reported.
    "backup-gap-hidden",
    // A scan uses a new SuperVersion for each chunk.
    "scan-two-revisions",
    // Each member measures the time of all leases from their grant on, and uses it when it becomes the
    // leader. It then ignores the renewals by other leaders.
    "lease-local-clock",
    // The leader sets and judges deadlines by its own wall clock.
    "deadline-local-clock",
    // A new leader does not expire the keys whose deadline passed before its term.
    "expiry-skips-earlier-terms",
    // A progress notification has the revision of the store, even if the watch has unread events.
    "progress-overtakes-event",
    // A watch skips one revision when it has fallen behind and continues in the history.
    "slow-watch-loses-event",
    // The leader publishes a put when it proposes the put.
    "event-before-commit",
    // A watch with a past start revision starts after the current one.
    "watch-misses-start",
    // The leader replaces a member without checking the other ones.
    "replace-two-at-once",
    // The leader treats a member that does not respond as surplus.
    "remove-restarting-member",
    // The permissions of a nested transaction are not checked.
    "nested-branch-unchecked",
    // A watch is checked only when it is created.
    "watch-outlives-permission",
    // A token stays valid after a change of the password.
    "token-outlives-password",
    // An installed snapshot lacks the users.
    "snapshot-misses-users",
];

/// Exit code for an unknown bug name. It differs from that of a failed test, so that a misspelled bug does
/// not count as found.
pub const UNKNOWN_BUG_EXIT_CODE: i32 = 2;

/// Whether the bug `name` is enabled. The first call reads the environment, and exits the process if it names
/// an unknown bug.
pub fn is_enabled(name: &str) -> bool {
    static ENABLED: LazyLock<String> = LazyLock::new(|| {
        let name = std::env::var("NEZHA_PLANTED_BUG").unwrap_or_default();
        if !name.is_empty() && !NAMES.contains(&name.as_str()) {
            let known = NAMES.join(", ");
            let _ = writeln!(
                std::io::stderr(),
                "unknown planted bug {name:?}; known bugs: {known}"
            );
            std::process::exit(UNKNOWN_BUG_EXIT_CODE);
        }
        name
    });
    // `cargo build --release --all-targets` would also set the feature.
    cfg!(debug_assertions) && *ENABLED == name
}
