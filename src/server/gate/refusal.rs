//! Errors for commands that apply refused, and for callers that lack a permission.

use nezha_api::errors::{self, CallError, Reason};
use nezha_api::etcd::AlarmType;
use nezha_raft::CORRUPT_ALARM;
use nezha_store::txn::{AuthError, Refusal};

/// Returns the error for a command that has changed nothing.
pub fn refusal_error(refusal: Refusal) -> CallError {
    let (reason, text) = match refusal {
        Refusal::Auth(error) => return auth_error(error),
        Refusal::Conflict => (
            Reason::Overloaded,
            "the compared values changed too often; nothing was changed, retry",
        ),
        Refusal::LeaseNotFound => (
            Reason::LeaseNotFound,
            "lease not found: it has expired, or was revoked",
        ),
        Refusal::LeaseExists => (
            Reason::LeaseExists,
            "a lease already has this id; choose another one",
        ),
        Refusal::LeaseFull => (
            Reason::LimitExceeded,
            "the lease has too many keys: limit 1,000,000 keys or 128 MiB; use another lease",
        ),
        Refusal::HasLease => (
            Reason::InvalidState,
            "a key has a lease, which decides when it expires; renew the lease, or put the key again with a \
             TTL",
        ),
        Refusal::KeyNotFound => (
            Reason::KeyNotFound,
            "key not found: `ignore_value` and `ignore_lease` need an existing key",
        ),
        Refusal::TooManyKeys => (
            Reason::LimitExceeded,
            "too many keys in one request: limit 1,000,000 keys, or 128 MiB of keys; use smaller ranges, \
             and fewer range reads in a transaction that writes",
        ),
        Refusal::ResponseTooLarge => (
            Reason::LimitExceeded,
            "response too large: limit 64 MiB of previous values; use smaller ranges, or do not request \
             `prev_kv`",
        ),
        Refusal::Compacted(oldest) => {
            let text = format!(
                "revision too old: the history starts at revision {}; to keep more, see --history and \
                 --auto-compaction-retention of kvd",
                oldest.max(1)
            );
            return errors::refused(Reason::RevisionCompacted, &text);
        }
        Refusal::FutureRevision(current) => {
            let text = format!("this revision does not exist yet: the current one is {current}");
            return errors::refused(Reason::RevisionInFuture, &text);
        }
        Refusal::NotEmpty => (
            Reason::InvalidState,
            "the target is not empty: it has keys or leases; import into a new cluster",
        ),
        Refusal::HasUsers => (
            Reason::InvalidState,
            "the source has users or roles, so the target may have only root, and may have authentication on \
             only if the source has; delete the users and roles of one of them, or run `kvctl auth disable`",
        ),
        Refusal::Importing => (
            Reason::Importing,
            "an import is unfinished, so reads and writes are rejected; wait for `kvctl import`, or run it \
             again if it has failed",
        ),
        Refusal::ImportReplaced => (
            Reason::InvalidState,
            "another import has replaced this one; run only one at a time",
        ),
        Refusal::ImportIncomplete => (
            Reason::InvalidState,
            "the number of keys or leases differs from that of the source",
        ),
        Refusal::Alarm(AlarmType::Corrupt) => (Reason::CorruptCluster, CORRUPT_ALARM),
        Refusal::Alarm(_) => (
            Reason::NoSpace,
            "the alarm NOSPACE is active, so only deletes are accepted; free disk space, then run `etcdctl \
             alarm disarm`",
        ),
        Refusal::FeatureLevel(needed) => {
            let text = format!(
                "this call needs feature level {needed}; upgrade and start all members, learners included, \
                 then retry"
            );
            return errors::refused(Reason::InvalidState, &text);
        }
        Refusal::TooManyAlarms => (
            Reason::LimitExceeded,
            "too many active alarms: limit 100; run `etcdctl alarm disarm`",
        ),
    };
    errors::refused(reason, text)
}

/// Returns the error for a refused caller, or for a refused change of users or roles.
pub fn auth_error(error: AuthError) -> CallError {
    let reason = match error {
        AuthError::UserRequired => Reason::UserRequired,
        AuthError::InvalidToken => Reason::InvalidToken,
        AuthError::PermissionDenied => Reason::PermissionDenied,
        AuthError::LoginFailed => Reason::LoginFailed,
        AuthError::Disabled => Reason::AuthDisabled,
        AuthError::Invalid(_) => Reason::InvalidAuthRequest,
        _ => Reason::InvalidAuthState,
    };
    errors::refused(reason, &error.to_string())
}

/// Returns the message of an `auth_error` without its advice. It is the text that etcd has for the error.
pub fn auth_summary(error: &CallError) -> &str {
    error.message.split(';').next().unwrap_or_default()
}
