//! Constructors for API errors. Each message names the member, what failed, and what to do next.

use std::time::Duration;

use bytes::Bytes;
use tonic::Code;

use super::{ApiError, CallError, DOMAIN, LeaderHint, Reason, field};

/// Retry delay during an election.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Retry delay while a member starts or stops.
const LIFECYCLE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The advice for a value that exceeds the limit.
pub const STORE_IN_PIECES: &str =
    "store it as a file, with `kvctl file upload` or a client (docs/using/files.md)";

/// This member is not the leader (`Some`), or knows no leader (`None`). Nothing was proposed.
pub fn not_leader(node: &str, term: u64, leader: Option<LeaderHint>) -> CallError {
    let (reason, retry_delay, text) = match &leader {
        Some(LeaderHint { id, endpoint }) => (
            Reason::NotLeader,
            Duration::ZERO,
            format!("{node} is not the leader; retry at the leader, member {id} at {endpoint}"),
        ),
        None => (
            Reason::NoLeader,
            ELECTION_RETRY_DELAY,
            format!(
                "{node}: no leader: an election is running, or a majority is unreachable; \
                 retry, and check `kvctl status` if this continues"
            ),
        ),
    };
    let mut error = transient(reason, node, text, retry_delay).with(field::TERM, term);
    error.leader = leader;
    error
}

/// The leader in the id of a write will not propose it. `leader` is the current one, which may be this
/// member.
pub fn outdated_write_id(node: &str, leader: Option<LeaderHint>) -> CallError {
    let text = format!("{node}: the id of this write is outdated; nothing was changed, retry with a new id");
    let mut error = transient(Reason::NotLeader, node, text, Duration::ZERO);
    error.leader = leader;
    error
}

/// The write was proposed, and this member does not know whether it takes effect (deadline, lost leadership,
/// lost connection to the leader after forwarding). `cause` completes "outcome unknown: ...".
pub fn outcome_unknown(node: &str, cause: &str) -> CallError {
    let text = format!(
        "{node}: outcome unknown: {cause}; the write may or may not take effect: read before repeating it"
    );
    proposed(Reason::OutcomeUnknown, node, text, cause)
}

/// The write took effect, but its response failed with `error`, which would imply that nothing was changed.
pub fn response_failed(node: &str, error: &ApiError) -> CallError {
    let cause = &error.message;
    let text = format!(
        "{node}: the write took effect, but its response failed: {cause}; read instead of repeating it"
    );
    let reason = match error.reason {
        // Final: asking for the outcome would fail too.
        Some(Reason::LimitExceeded) => Reason::AppliedWithoutResponse,
        _ => Reason::OutcomeUnknown,
    };
    proposed(reason, node, text, cause)
}

/// The deadline passed before anything was proposed (while waiting for admission, a leader, or a read index).
pub fn timed_out(node: &str, waiting_for: &str) -> CallError {
    let text = format!("{node}: timed out waiting for {waiting_for}; nothing was changed, retry");
    transient(Reason::TimedOut, node, text, Duration::ZERO)
}

/// The member is not ready yet. `progress` completes "is starting: ...".
pub fn not_ready(node: &str, progress: &str) -> CallError {
    let text = format!("{node} is starting: {progress}; retry, or use another member");
    transient(Reason::NotReady, node, text, LIFECYCLE_RETRY_DELAY)
}

/// A majority of the members has other keys than this member; nothing was read or proposed.
pub fn in_minority(node: &str) -> CallError {
    let text =
        format!("{node} serves no reads: its keys differ from those of the majority; use another member");
    transient(Reason::NotReady, node, text, LIFECYCLE_RETRY_DELAY)
}

/// The member cannot apply committed entries, for the reason `fault`; nothing was read or proposed.
pub fn unhealthy(node: &str, fault: &str) -> CallError {
    let text = format!("{node} is unhealthy: {fault}; use another member");
    transient(Reason::NotReady, node, text, LIFECYCLE_RETRY_DELAY)
}

/// The member is shutting down; nothing was proposed.
pub fn stopping(node: &str) -> CallError {
    let text = format!("{node} is shutting down; retry at another member");
    transient(Reason::Stopping, node, text, LIFECYCLE_RETRY_DELAY)
}

/// The request is for another member or cluster; nothing was proposed. `difference` follows the name of this
/// member.
pub fn wrong_member(node: &str, difference: &str) -> CallError {
    let text = format!(
        "wrong member: {node} {difference}; connect again, and check names and addresses if this continues"
    );
    transient(Reason::WrongMember, node, text, ELECTION_RETRY_DELAY)
}

/// This member has relayed a call to `member`, and has received no response.
pub fn member_unreachable(node: &str, member: &str, cause: &str) -> CallError {
    let text = format!("{node} cannot reach {member}: {cause}");
    transient(Reason::MemberUnreachable, node, text, LIFECYCLE_RETRY_DELAY)
}

/// Too many requests or bytes are in flight; nothing was proposed.
pub fn overloaded(node: &str, what: &str, retry_after: Duration) -> CallError {
    let text = format!(
        "{node} is overloaded: {what}; retry after {} ms",
        retry_after.as_millis()
    );
    transient(Reason::Overloaded, node, text, retry_after)
}

/// The request has no key.
pub fn key_empty() -> CallError {
    invalid(
        Reason::KeyEmpty,
        "key",
        "key is empty; it needs at least one byte".to_owned(),
    )
}

/// The key is longer than `limit` bytes.
pub fn key_too_large(actual: usize, limit: usize) -> CallError {
    let text = format!("key too large: {actual} bytes, limit {limit} bytes");
    invalid(Reason::KeyTooLarge, "key", text).with_sizes(actual, limit)
}

/// The value is longer than `limit` bytes.
pub fn value_too_large(actual: usize, limit: usize) -> CallError {
    let text = format!(
        "value too large: {actual} bytes, limit {limit} bytes (--value-bytes-max); {STORE_IN_PIECES}"
    );
    invalid(Reason::ValueTooLarge, "value", text).with_sizes(actual, limit)
}

/// The request is so large that its value must exceed the limit. The value was not read, so its exact size is
/// unknown.
pub fn request_too_large(actual: usize, value_limit: usize) -> CallError {
    let text = format!(
        "value too large: request of {actual} bytes, value limit {value_limit} bytes (--value-bytes-max); \
         {STORE_IN_PIECES}"
    );
    invalid(Reason::ValueTooLarge, "value", text).with_sizes(actual, value_limit)
}

/// An invalid range; `field_name` is the invalid field of the request.
pub fn invalid_range(field_name: &str, description: &str) -> CallError {
    invalid(
        Reason::InvalidRange,
        field_name,
        format!("{field_name}: {description}"),
    )
}

/// An invalid field `field_name` of the request.
pub fn invalid_request(field_name: &str, description: &str) -> CallError {
    invalid(
        Reason::InvalidRequest,
        field_name,
        format!("{field_name}: {description}"),
    )
}

/// A request that the state of the store does not allow. Nothing was changed.
pub fn refused(reason: Reason, text: &str) -> CallError {
    let mut error = of_reason(reason, "", text.to_owned());
    error.proposed = Some(false);
    error
}

/// No member has the name or id `who`. `known` lists the existing members.
pub fn member_not_found(who: &str, known: &[&str]) -> CallError {
    let text = format!("member {who} not found; members are: {}", known.join(", "));
    of_reason(Reason::MemberNotFound, "", text)
}

/// A member already has the name or address `who`.
pub fn member_exists(who: &str, description: &str) -> CallError {
    of_reason(
        Reason::MemberExists,
        "",
        format!("{who} already exists: {description}"),
    )
}

/// The member `subject` is in the wrong state for the request; `lag` is in Raft log entries, if that is the
/// reason.
pub fn invalid_state(subject: &str, description: &str, lag: Option<u64>) -> CallError {
    let mut error = refused(Reason::InvalidState, &format!("{subject}: {description}"));
    error
        .details
        .add_precondition_failure_violation(Reason::InvalidState.as_str(), subject, description);
    error.lag = lag;
    error
}

/// Stored data failed its checksum. A retry on the same member cannot succeed.
pub fn data_corrupt(node: &str, file: &str, offset: u64, reason: &str) -> CallError {
    let text = format!(
        "{node}: {file} is corrupt at offset {offset}: {reason}; \
         run `kvctl status`, and see docs/operating/recovery.md"
    );
    of_reason(Reason::DataCorrupt, node, text)
        .with(field::FILE, file)
        .with(field::OFFSET, offset)
}

/// The disk of `node` is almost full; the write was not proposed. `advice`: what still works, and the next
/// step.
pub fn no_space(node: &str, free: u64, needed: u64, advice: &str) -> CallError {
    let description = format!("{free} bytes free, {needed} needed");
    let text = format!("{node}: disk almost full: {description}; {advice}");
    let mut error = of_reason(Reason::NoSpace, node, text).with(field::FREE, free);
    error
        .details
        .add_quota_failure_violation(format!("disk of {node}"), description);
    error.proposed = Some(false);
    error
}

/// The scan exceeded its maximum lifetime. The client may start a new scan after `resume_key`.
pub fn scan_expired(node: &str, resume_key: &Bytes) -> CallError {
    let text = format!("{node}: scan expired; start a new scan from the resume key");
    let mut error = of_reason(Reason::ScanExpired, node, text);
    error.resume_key = Some(resume_key.clone());
    error
}

/// A bug or a failed disk. `maybe_proposed`: the write may have been proposed.
pub fn internal(node: &str, what: &str, maybe_proposed: bool) -> CallError {
    let mut error = of_reason(Reason::Internal, node, format!("{node}: {what}"));
    error.proposed = Some(maybe_proposed);
    error
}

/// An error with only a code and a text, as etcd has them.
pub fn plain(code: Code, message: impl Into<String>) -> CallError {
    Box::new(ApiError {
        code,
        reason: None,
        message: message.into(),
        cause: None,
        node: String::new(),
        leader: None,
        proposed: None,
        retry_after: None,
        violations: Vec::new(),
        limit: None,
        lag: None,
        resume_key: None,
        details: Box::default(),
    })
}

fn of_reason(reason: Reason, node: &str, text: String) -> CallError {
    let mut error = plain(reason.code(), text);
    error.reason = Some(reason);
    error.node = node.to_owned();
    error
}

fn transient(reason: Reason, node: &str, text: String, retry_after: Duration) -> CallError {
    let mut error = of_reason(reason, node, text);
    error.proposed = Some(false);
    error.retry_after = Some(retry_after);
    error
}

fn proposed(reason: Reason, node: &str, text: String, cause: &str) -> CallError {
    let mut error = of_reason(reason, node, text);
    error.proposed = Some(true);
    error.cause = Some(cause.to_owned());
    error
}

fn invalid(reason: Reason, field_name: &str, text: String) -> CallError {
    let mut error = refused(reason, &text);
    error.violations.push((field_name.to_owned(), text));
    error
}

impl ApiError {
    /// Adds a field of `ErrorInfo.metadata` that this type does not have.
    fn with(mut self: CallError, name: &str, value: impl ToString) -> CallError {
        let info = self.details.error_info();
        let mut metadata = info.map(|info| info.metadata.clone()).unwrap_or_default();
        metadata.insert(name.to_owned(), value.to_string());
        self.details.set_error_info("", DOMAIN, metadata);
        self
    }

    fn with_sizes(mut self: CallError, actual: usize, limit: usize) -> CallError {
        self.limit = Some(limit as u64);
        self.with(field::ACTUAL, actual)
    }
}
