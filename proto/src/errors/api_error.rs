use std::time::Duration;

use bytes::Bytes;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use super::{
    DOMAIN, LEADER_ENDPOINT_TRAILER, RESUME_KEY_TRAILER, Reason, field, is_connect_error, translate,
};

/// The leader, as far as the responding member knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderHint {
    /// Member id; 0 when only the address is known.
    pub id: u64,
    /// Client address, `host:port`.
    pub endpoint: String,
}

/// The error of a call within the server. It becomes a [`Status`] when it leaves the server.
#[doc(hidden)]
pub type CallError = Box<ApiError>;

/// An error of the API: the content of a [`Status`]. Errors of proxies and other servers have `reason: None`.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The gRPC status code. Several reasons share one code, so prefer `reason` if it is set.
    pub code: Code,
    /// Reason, if a Nezha server returned the error and this client knows the reason.
    pub reason: Option<Reason>,
    /// What failed and the next step, for people to read.
    pub message: String,
    /// Cause of an unknown outcome, without the next step.
    pub cause: Option<String>,
    /// Member that returned the error; empty if unknown.
    pub node: String,
    /// The leader, if the error names it.
    pub leader: Option<LeaderHint>,
    /// `Some(false)`: a retry is safe. `Some(true)`: the command may take effect. `None`: not stated.
    pub proposed: Option<bool>,
    /// Minimum delay before a retry.
    pub retry_after: Option<Duration>,
    /// For each invalid field of the request: its name, and what is wrong with it.
    pub violations: Vec<(String, String)>,
    /// The exceeded limit in bytes.
    pub limit: Option<u64>,
    /// Raft log entries by which the member lags.
    pub lag: Option<u64>,
    /// Last key that an expired scan returned.
    pub resume_key: Option<Bytes>,
    /// The details that have no field above.
    pub(super) details: Box<ErrorDetails>,
}

impl ApiError {
    /// Decodes `status`. Absent and malformed details are ignored.
    pub fn from_status(status: &Status) -> ApiError {
        let details = status.get_error_details();
        let info = details.error_info().filter(|info| info.domain == DOMAIN);
        let metadata = |name: &str| info.and_then(|info| info.metadata.get(name));
        let number = |name: &str| metadata(name).and_then(|text| text.parse::<u64>().ok());
        let trailer = || {
            let value = status.metadata().get(LEADER_ENDPOINT_TRAILER)?;
            Some(value.to_str().ok()?.to_owned())
        };
        let leader = metadata(field::LEADER_ENDPOINT)
            .cloned()
            .or_else(trailer)
            .filter(|endpoint| !endpoint.is_empty())
            .map(|endpoint| LeaderHint {
                id: number(field::LEADER_ID).unwrap_or(0),
                endpoint,
            });
        let mut violations = Vec::new();
        if let Some(bad) = details.bad_request() {
            for violation in &bad.field_violations {
                violations.push((violation.field.clone(), violation.description.clone()));
            }
        }
        ApiError {
            code: status.code(),
            reason: info.and_then(|info| Reason::parse(&info.reason)),
            message: status.message().to_owned(),
            cause: metadata(field::CAUSE).cloned(),
            node: metadata(field::NODE).cloned().unwrap_or_default(),
            leader,
            proposed: metadata(field::PROPOSED).and_then(|text| text.parse().ok()),
            retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
            violations,
            limit: number(field::LIMIT),
            lag: number(field::LAG),
            resume_key: status
                .metadata()
                .get_bin(RESUME_KEY_TRAILER)
                .and_then(|value| value.to_bytes().ok()),
            details: Box::new(details),
        }
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Box::new(ApiError::from_status(&status))
    }
}

impl From<CallError> for Status {
    fn from(mut error: CallError) -> Self {
        error.message = translate(error.message);
        let Some(reason) = error.reason else {
            return Status::new(error.code, error.message);
        };
        let mut details = *error.details;
        let mut trailers = MetadataMap::new();
        let mut metadata = details
            .error_info()
            .map(|info| info.metadata.clone())
            .unwrap_or_default();
        let (leader_id, leader_endpoint) = error.leader.map(|leader| (leader.id, leader.endpoint)).unzip();
        if let Some(endpoint) = leader_endpoint
            .as_ref()
            .and_then(|endpoint| endpoint.parse().ok())
        {
            trailers.insert(LEADER_ENDPOINT_TRAILER, endpoint);
        }
        if let Some(key) = &error.resume_key {
            trailers.insert_bin(RESUME_KEY_TRAILER, MetadataValue::from_bytes(key));
        }
        for (name, value) in [
            (field::NODE, Some(error.node).filter(|node| !node.is_empty())),
            (field::CAUSE, error.cause),
            (
                field::PROPOSED,
                error.proposed.map(|proposed| proposed.to_string()),
            ),
            (field::LEADER_ID, leader_id.map(|id| id.to_string())),
            (field::LEADER_ENDPOINT, leader_endpoint),
            (field::LIMIT, error.limit.map(|limit| limit.to_string())),
            (field::LAG, error.lag.map(|lag| lag.to_string())),
        ] {
            metadata.extend(value.map(|value| (name.to_owned(), value)));
        }
        details.set_error_info(reason.as_str(), DOMAIN, metadata);
        if error.retry_after.is_some() {
            details.set_retry_info(error.retry_after);
        }
        if !error.violations.is_empty() {
            let violations = error.violations.into_iter();
            details.set_bad_request(Vec::from_iter(
                violations.map(|(name, text)| FieldViolation::new(name, text)),
            ));
        }
        Status::with_error_details_and_metadata(error.code, error.message, details, trailers)
    }
}

/// Whether the request certainly had no effect, so that a write may be retried: connecting failed, or the
/// server states that nothing was proposed.
pub fn is_safe_to_retry(status: &Status) -> bool {
    is_connect_error(status) || ApiError::from_status(status).proposed == Some(false)
}

#[cfg(test)]
mod tests {
    use super::super::*;
    use super::*;

    fn every_error() -> Vec<(CallError, Reason)> {
        let refusals = [
            Reason::CorruptCluster,
            Reason::Importing,
            Reason::KeyNotFound,
            Reason::LeaseNotFound,
            Reason::LeaseExists,
            Reason::RevisionCompacted,
            Reason::RevisionInFuture,
            Reason::LimitExceeded,
            Reason::UserRequired,
            Reason::InvalidToken,
            Reason::LoginFailed,
            Reason::PermissionDenied,
            Reason::AuthDisabled,
            Reason::InvalidAuthRequest,
            Reason::InvalidAuthState,
        ];
        let hint = LeaderHint {
            id: 2,
            endpoint: "10.0.0.2:7379".into(),
        };
        let mut errors = vec![
            (not_leader("n1", 7, Some(hint)), Reason::NotLeader),
            (not_leader("n1", 7, None), Reason::NoLeader),
            (outcome_unknown("n1", "deadline passed"), Reason::OutcomeUnknown),
            (
                response_failed("n1", &refused(Reason::LimitExceeded, "response too large")),
                Reason::AppliedWithoutResponse,
            ),
            (timed_out("n1", "a leader"), Reason::TimedOut),
            (not_ready("n1", "applied 3 of 9"), Reason::NotReady),
            (stopping("n1"), Reason::Stopping),
            (
                member_unreachable("n1", "n2", "refused"),
                Reason::MemberUnreachable,
            ),
            (
                wrong_member("n1", "is member 1, not member 2"),
                Reason::WrongMember,
            ),
            (
                overloaded("n1", "64 MiB in flight", Duration::from_millis(20)),
                Reason::Overloaded,
            ),
            (key_empty(), Reason::KeyEmpty),
            (key_too_large(9000, 8192), Reason::KeyTooLarge),
            (value_too_large(17, 16), Reason::ValueTooLarge),
            (invalid_range("end", "end is before start"), Reason::InvalidRange),
            (
                invalid_request("precondition", "mod_revision is 0"),
                Reason::InvalidRequest,
            ),
            (member_not_found("n9", &["n1", "n2"]), Reason::MemberNotFound),
            (member_exists("n1", "has id 1"), Reason::MemberExists),
            (invalid_state("n4", "lags", Some(12)), Reason::InvalidState),
            (
                data_corrupt("n1", "vlog/3.log", 4096, "CRC differs"),
                Reason::DataCorrupt,
            ),
            (no_space("n1", 10, 20, "free space"), Reason::NoSpace),
            (
                scan_expired("n1", &Bytes::from_static(b"k\xff")),
                Reason::ScanExpired,
            ),
            (internal("n1", "disk failed", true), Reason::Internal),
        ];
        errors.extend(refusals.map(|reason| (refused(reason, "refused"), reason)));
        errors
    }

    /// Every reason has a builder, and its details survive encoding.
    #[test]
    fn every_reason_round_trips() {
        let errors = every_error();
        assert_eq!(errors.len(), Reason::all().count());
        for (error, reason) in errors {
            let status = Status::from(error);
            let mut response = tonic::codegen::http::Response::new(());
            status.add_header(response.headers_mut()).unwrap();
            let back = Status::from_header_map(response.headers()).unwrap();
            let error = ApiError::from_status(&back);
            assert_eq!(error.reason, Some(reason));
            assert_eq!(error.code, reason.code());
            assert!(!error.message.is_empty());
            if reason.is_transient() {
                assert_eq!(
                    error.proposed,
                    Some(false),
                    "{reason}: transient errors propose nothing"
                );
                assert!(error.retry_after.is_some(), "{reason}");
            }
        }
    }

    #[test]
    fn leader_hint_is_in_details_and_trailer() {
        let hint = LeaderHint {
            id: 2,
            endpoint: "10.0.0.2:7379".into(),
        };
        let status = Status::from(not_leader("n1", 7, Some(hint.clone())));
        assert_eq!(ApiError::from_status(&status).leader, Some(hint));
        let trailer = status.metadata().get(LEADER_ENDPOINT_TRAILER).unwrap();
        assert_eq!(trailer, "10.0.0.2:7379");
        assert_eq!(ApiError::from_status(&status).node, "n1");
    }

    #[test]
    fn limits_lag_and_resume_key_are_read_back() {
        let error = ApiError::from_status(&key_too_large(9000, 8192).into());
        assert_eq!(error.limit, Some(8192));
        assert_eq!(error.violations[0].0, "key");
        assert_eq!(
            ApiError::from_status(&invalid_state("n4", "lags", Some(12)).into()).lag,
            Some(12)
        );
        let expired = ApiError::from_status(&scan_expired("n1", &Bytes::from_static(b"k\xff")).into());
        assert_eq!(expired.resume_key.unwrap().as_ref(), b"k\xff");
    }

    #[test]
    fn only_stated_errors_are_not_proposed() {
        assert!(is_safe_to_retry(&not_leader("n1", 7, None).into()));
        assert!(!is_safe_to_retry(&outcome_unknown("n1", "x").into()));
        assert!(!is_safe_to_retry(&Status::unavailable("connection reset")));
        assert!(!is_safe_to_retry(&Status::cancelled("Timeout expired")));
    }
}
