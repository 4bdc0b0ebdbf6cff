//! Builders of errors. Each text states the member, what failed, and the next step.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic_types::{ErrorDetails, StatusExt};

use super::{ApiError, DOMAIN, LEADER_ENDPOINT_TRAILER, LeaderHint, RESUME_KEY_TRAILER, Reason, field};

/// Retry delay during an election.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Retry delay while a member starts or stops.
const LIFECYCLE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// This member is not the leader (`Some`), or knows no leader (`None`). Nothing was proposed.
pub fn not_leader(node: &str, term: u64, leader: Option<LeaderHint>) -> Status {
    let mut metadata = metadata(node);
    metadata.insert(field::TERM.into(), term.to_string());
    metadata.insert(field::PROPOSED.into(), "false".into());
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
    let mut details = details(reason, metadata);
    details.set_retry_info(Some(retry_delay));
    with_leader(Status::with_error_details(reason.code(), text, details), leader)
}

/// Adds the leader, at which the client can repeat its call, to an error of this module.
///
/// `leader.endpoint` also goes into the trailing metadata [`LEADER_ENDPOINT_TRAILER`].
pub fn with_leader(status: Status, leader: Option<LeaderHint>) -> Status {
    let mut details = status.get_error_details();
    let (Some(leader), Some(mut info)) = (leader, details.error_info().cloned()) else {
        return status;
    };
    let mut trailers = status.metadata().clone();
    if let Ok(value) = MetadataValue::try_from(leader.endpoint.as_str()) {
        trailers.insert(LEADER_ENDPOINT_TRAILER, value);
    }
    info.metadata
        .insert(field::LEADER_ID.into(), leader.id.to_string());
    info.metadata
        .insert(field::LEADER_ENDPOINT.into(), leader.endpoint);
    details.set_error_info(info.reason, info.domain, info.metadata);
    Status::with_error_details_and_metadata(status.code(), status.message(), details, trailers)
}

/// The write was proposed, and this member does not know whether it takes effect (deadline, lost leadership,
/// lost connection to the leader after forwarding). `cause` completes "outcome unknown: ...".
pub fn outcome_unknown(node: &str, cause: &str) -> Status {
    let mut metadata = metadata(node);
    metadata.insert(field::PROPOSED.into(), "true".into());
    metadata.insert(field::CAUSE.into(), cause.into());
    let text = format!(
        "{node}: outcome unknown: {cause}; the write may or may not take effect: read before repeating it"
    );
    let reason = Reason::OutcomeUnknown;
    Status::with_error_details(reason.code(), text, details(reason, metadata))
}

/// The write took effect, but its response failed with `error`.
pub fn response_failed(node: &str, error: &Status) -> Status {
    let cause = error.message();
    let mut metadata = metadata(node);
    metadata.insert(field::PROPOSED.into(), "true".into());
    metadata.insert(field::CAUSE.into(), cause.into());
    let text = format!(
        "{node}: the write took effect, but its response failed: {cause}; read instead of repeating it"
    );
    let reason = match ApiError::from_status(error).reason {
        // Final: a retry would fail too.
        Some(Reason::LimitExceeded) => Reason::LimitExceeded,
        _ => Reason::OutcomeUnknown,
    };
    Status::with_error_details(reason.code(), text, details(reason, metadata))
}

/// The deadline passed before anything was proposed (while waiting for admission, a leader, or a read index).
pub fn timed_out(node: &str, waiting_for: &str) -> Status {
    let text = format!("{node}: timed out waiting for {waiting_for}; nothing was changed, retry");
    transient(Reason::TimedOut, node, text, false, Some(Duration::ZERO))
}

/// The member is still replaying its Raft log. `progress` completes "is starting: ...".
pub fn not_ready(node: &str, progress: &str) -> Status {
    let text = format!("{node} is starting: {progress}; retry, or use another member");
    transient(Reason::NotReady, node, text, false, Some(LIFECYCLE_RETRY_DELAY))
}

/// A majority of the members has other keys than this member; nothing was read or proposed.
pub fn in_minority(node: &str) -> Status {
    let text =
        format!("{node} serves no reads: its keys differ from those of the majority; use another member");
    transient(Reason::NotReady, node, text, false, Some(LIFECYCLE_RETRY_DELAY))
}

/// The member is shutting down; nothing was proposed.
pub fn stopping(node: &str) -> Status {
    let text = format!("{node} is shutting down; retry at another member");
    transient(Reason::Stopping, node, text, false, Some(LIFECYCLE_RETRY_DELAY))
}

/// The request is for another member or cluster; nothing was proposed. `difference` follows the name of this
/// member.
pub fn wrong_member(node: &str, difference: &str) -> Status {
    let text = format!(
        "wrong member: {node} {difference}; connect again, and check names and addresses if this continues"
    );
    transient(Reason::WrongMember, node, text, false, Some(ELECTION_RETRY_DELAY))
}

/// Too many requests or bytes are in flight; nothing was proposed.
pub fn overloaded(node: &str, what: &str, retry_after: Duration) -> Status {
    let text = format!(
        "{node} is overloaded: {what}; retry after {} ms",
        retry_after.as_millis()
    );
    transient(Reason::Overloaded, node, text, false, Some(retry_after))
}

/// Writes are stalled until gc has freed space; nothing was proposed. `what` has the space used, its limit,
/// and what blocks gc.
pub fn write_stalled(node: &str, what: &str, retry_after: Duration) -> Status {
    let text = format!(
        "{node}: writes are stalled: {what}; retry after {} ms, check `kvctl gc status`, or raise \
         --space-amplification-max",
        retry_after.as_millis()
    );
    transient(Reason::WriteStalled, node, text, false, Some(retry_after))
}

/// The request has no key.
pub fn key_empty() -> Status {
    invalid(
        Reason::KeyEmpty,
        "key",
        "key is empty; it needs at least one byte",
        HashMap::new(),
    )
}

/// The key is longer than `limit` bytes.
pub fn key_too_large(actual: usize, limit: usize) -> Status {
    too_large(Reason::KeyTooLarge, "key", actual, limit)
}

/// The value is longer than `limit` bytes.
pub fn value_too_large(actual: usize, limit: usize) -> Status {
    too_large(Reason::ValueTooLarge, "value", actual, limit)
}

/// The request is so large that its value must exceed the limit. The value was not read, so its exact size is
/// unknown.
pub fn request_too_large(actual: usize, value_limit: usize) -> Status {
    let text = format!(
        "value too large: request of {actual} bytes, value limit {value_limit} bytes (--value-bytes-max)"
    );
    let metadata = HashMap::from([
        (field::LIMIT.to_owned(), value_limit.to_string()),
        (field::ACTUAL.to_owned(), actual.to_string()),
    ]);
    invalid(Reason::ValueTooLarge, "value", &text, metadata)
}

/// An invalid range; `field_name` is the invalid field of the request.
pub fn invalid_range(field_name: &str, description: &str) -> Status {
    invalid(
        Reason::InvalidRange,
        field_name,
        &format!("{field_name}: {description}"),
        HashMap::new(),
    )
}

/// An invalid field `field_name` of the request.
pub fn invalid_request(field_name: &str, description: &str) -> Status {
    invalid(
        Reason::InvalidRequest,
        field_name,
        &format!("{field_name}: {description}"),
        HashMap::new(),
    )
}

/// A request that the state of the store does not allow. Nothing was changed.
pub fn refused(reason: Reason, text: &str) -> Status {
    let metadata = HashMap::from([(field::PROPOSED.to_owned(), "false".to_owned())]);
    Status::with_error_details(reason.code(), text, details(reason, metadata))
}

/// No member has the name or id `who`. `known` lists the existing members.
pub fn member_not_found(who: &str, known: &[&str]) -> Status {
    let text = format!("member {who} not found; members are: {}", known.join(", "));
    let details = details(Reason::MemberNotFound, HashMap::new());
    Status::with_error_details(Reason::MemberNotFound.code(), text, details)
}

/// A member already has the name or address `who`.
pub fn member_exists(who: &str, description: &str) -> Status {
    let text = format!("{who} already exists: {description}");
    let details = details(Reason::MemberExists, HashMap::new());
    Status::with_error_details(Reason::MemberExists.code(), text, details)
}

/// The member `subject` is in the wrong state for the request; `lag` is in Raft log entries, if that is the
/// reason.
pub fn invalid_state(subject: &str, description: &str, lag: Option<u64>) -> Status {
    let mut metadata = HashMap::new();
    metadata.insert(field::PROPOSED.to_owned(), "false".to_owned());
    if let Some(lag) = lag {
        metadata.insert(field::LAG.into(), lag.to_string());
    }
    failed_precondition(Reason::InvalidState, subject, description, metadata)
}

/// Stored data failed its checksum. A retry on the same member cannot succeed.
pub fn data_corrupt(node: &str, file: &str, offset: u64, reason: &str) -> Status {
    let mut metadata = metadata(node);
    metadata.insert(field::FILE.into(), file.into());
    metadata.insert(field::OFFSET.into(), offset.to_string());
    let text = format!(
        "{node}: {file} is corrupt at offset {offset}: {reason}; \
         run `kvctl status`, and see docs/operating/recovery.md"
    );
    Status::with_error_details(
        Reason::DataCorrupt.code(),
        text,
        details(Reason::DataCorrupt, metadata),
    )
}

/// The disk of `node` is almost full; the write was not proposed. `advice`: what still works, and the next
/// step.
pub fn no_space(node: &str, free: u64, needed: u64, advice: &str) -> Status {
    let mut metadata = metadata(node);
    metadata.insert(field::FREE.into(), free.to_string());
    metadata.insert(field::PROPOSED.into(), "false".into());
    let description = format!("{free} bytes free, {needed} needed");
    let mut details = details(Reason::NoSpace, metadata);
    details.add_quota_failure_violation(format!("disk of {node}"), description.clone());
    let text = format!("{node}: disk almost full: {description}; {advice}");
    Status::with_error_details(Reason::NoSpace.code(), text, details)
}

/// The scan exceeded its maximum lifetime. The client may start a new scan after `resume_key`.
pub fn scan_expired(node: &str, resume_key: &Bytes) -> Status {
    let mut trailers = MetadataMap::new();
    trailers.insert_bin(RESUME_KEY_TRAILER, MetadataValue::from_bytes(resume_key));
    let text = format!("{node}: scan expired; start a new scan from the resume key");
    let details = details(Reason::ScanExpired, metadata(node));
    Status::with_error_details_and_metadata(Reason::ScanExpired.code(), text, details, trailers)
}

/// A bug or a failed disk. `maybe_proposed`: the write may have been proposed.
pub fn internal(node: &str, what: &str, maybe_proposed: bool) -> Status {
    transient(
        Reason::Internal,
        node,
        format!("{node}: {what}"),
        maybe_proposed,
        None,
    )
}

fn metadata(node: &str) -> HashMap<String, String> {
    HashMap::from([(field::NODE.to_owned(), node.to_owned())])
}

fn details(reason: Reason, metadata: HashMap<String, String>) -> ErrorDetails {
    ErrorDetails::with_error_info(reason.as_str(), DOMAIN, metadata)
}

fn transient(reason: Reason, node: &str, text: String, proposed: bool, retry: Option<Duration>) -> Status {
    let mut metadata = metadata(node);
    metadata.insert(field::PROPOSED.into(), proposed.to_string());
    let mut details = details(reason, metadata);
    if let Some(delay) = retry {
        details.set_retry_info(Some(delay));
    }
    Status::with_error_details(reason.code(), text, details)
}

fn too_large(reason: Reason, name: &str, actual: usize, limit: usize) -> Status {
    let metadata = HashMap::from([
        (field::LIMIT.to_owned(), limit.to_string()),
        (field::ACTUAL.to_owned(), actual.to_string()),
    ]);
    let text = format!("{name} too large: {actual} bytes, limit {limit} bytes");
    invalid(reason, name, &text, metadata)
}

fn invalid(reason: Reason, field_name: &str, text: &str, mut metadata: HashMap<String, String>) -> Status {
    metadata.insert(field::PROPOSED.into(), "false".into());
    let mut details = details(reason, metadata);
    details.add_bad_request_violation(field_name, text);
    Status::with_error_details(reason.code(), text, details)
}

fn failed_precondition(
    reason: Reason,
    subject: &str,
    description: &str,
    metadata: HashMap<String, String>,
) -> Status {
    let mut details = details(reason, metadata);
    details.add_precondition_failure_violation(reason.as_str(), subject, description);
    Status::with_error_details(reason.code(), format!("{subject}: {description}"), details)
}
