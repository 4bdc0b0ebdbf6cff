//! Feature levels, which keep a cluster from writing log entries that some member could not apply.
//! A leader raises its cluster to [`OLDEST_PEER`] before it serves, and `tasks/upgrade.rs` raises it further.
//!
//! All replicas must apply an entry in the same way. Any new request, any new field in a request or the
//! header, and any change to their effect therefore needs a level that no release has yet. Return that level
//! from [`needed_by`].
//!
//! All changes in one version share one new level, so increment `LEVEL_MAX` only if it is still the level of
//! the last release in `docs/operating/upgrades.md`. The upgrade test checks this.
//!
//! No leader writes below [`OLDEST_PEER`]. Lower levels must still be applied, because data directories and
//! backups contain their entries.

use std::sync::LazyLock;

use nezha_api::log::auth_change::Change;
use nezha_api::log::operation::Operation;
use nezha_api::log::request::Request;
use nezha_api::log::{TokenKey, Txn};

/// Level of an empty store, and of all commands whose header states no level. Lower levels were never
/// released.
pub const FIRST: u32 = 3;
/// First level after that of version 0.2: keys of tokens are private, and backups report their reach.
pub const V0_3: u32 = 4;
/// Commands may have a `WriteTag`, and all members can resolve the outcome of a write.
pub const WRITE_IDS: u32 = 5;
/// Value records may be compressed.
pub const COMPRESSION: u32 = 7;
/// Level of all changes in version 0.6, which docs/operating/upgrades.md lists.
pub const V0_6: u32 = nezha_api::DEADLINES_LEVEL;
/// Highest level that this build can apply.
const LEVEL_MAX: u32 = V0_6;
/// Highest level of 0.5, the oldest release that may share a cluster with this build. Peers that lack it are
/// refused, so a leader raises older data to this level without asking them.
pub const OLDEST_PEER: u32 = COMPRESSION;

/// Data needs a newer build.
#[derive(Debug, thiserror::Error)]
#[error(
    "{what} needs feature level {needed}, but this build of kvd supports only level {}. Next: upgrade kvd \
     on this member",
    supported()
)]
pub struct UnsupportedLevel {
    what: &'static str,
    needed: u32,
}

/// Returns the highest level that this build supports.
pub fn supported() -> u32 {
    LEVEL_MAX + u32::from(has_next_level())
}

/// Checks that this build supports the level that `what` needs.
pub fn check(what: &'static str, needed: u32) -> Result<(), UnsupportedLevel> {
    if needed > supported() {
        return Err(UnsupportedLevel { what, needed });
    }
    Ok(())
}

/// Returns the level that a cluster must have before its leader may propose `request`.
pub fn needed_by(request: &Request) -> u32 {
    match request {
        Request::Alarm(_) if has_next_level() => supported(),
        request if token_key(request).is_some_and(|key| key.is_private) => V0_3,
        Request::Backup(progress) if progress.oldest_restorable_ms > 0 => V0_3,
        Request::SetHistoryLimit(limit) if limit.keeps_shrinkage || limit.ages_shrinkage => V0_6,
        Request::Txn(txn) if has_deadlines_or_counts(txn) => V0_6,
        Request::ExpireKeys(_) | Request::PostponeDeadlines(_) => V0_6,
        Request::Txn(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::Auth(_)
        | Request::ClockMs(_)
        | Request::SetHistoryLimit(_)
        | Request::Compact(_)
        | Request::Import(_)
        | Request::ForceRevision(_)
        | Request::TrimHistory(_)
        | Request::Backup(_)
        | Request::RaiseFeatureLevel(_) => FIRST,
    }
}

fn has_deadlines_or_counts(txn: &Txn) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    txn.compare.iter().any(|compare| compare.keys.is_some())
        || operations.any(|operation| match &operation.operation {
            Some(Operation::Put(put)) => put.deadline_ms != 0 || put.keep_deadline,
            Some(Operation::SetDeadline(_)) => true,
            Some(Operation::Txn(nested)) => has_deadlines_or_counts(nested),
            Some(Operation::DeleteRange(_) | Operation::Range(_)) | None => false,
        })
}

/// Returns the key in `request`, if it has one.
fn token_key(request: &Request) -> Option<&TokenKey> {
    match request {
        Request::Import(import) => import.token_key.as_ref(),
        Request::Auth(auth) => match auth.change.as_ref()? {
            Change::Enable(key) | Change::ReplaceTokenKey(key) => Some(key),
            _ => None,
        },
        _ => None,
    }
}

/// Whether this is a test build of the next release, in which alarms are a new kind of entry. Needs the
/// feature `testing`.
fn has_next_level() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| std::env::var_os("NEZHA_NEXT_FEATURE_LEVEL").is_some());
    cfg!(feature = "testing") && *IS_SET
}
