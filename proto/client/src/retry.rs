//! Decides whether a failed attempt of a call may be retried.

use std::time::Duration;

use nezha_api::errors::{
    ApiError, LeaderHint, Reason, describe_status, is_connect_error, is_timeout, is_transport_error,
};
use tonic::{Code, Status};

use super::endpoint::Endpoint;
use super::{ClientError, FailureKind};

/// How a call is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Retried only if it can no longer take effect.
    Write,
    /// Always retried, first at the leader.
    Read,
    /// Always retried, at the configured endpoints.
    StaleRead,
    /// Always retried, first at the configured endpoints, then at the discovered ones.
    Watch,
}

/// Error of one attempt of a call.
pub(crate) enum AttemptError {
    /// The call fails.
    Final(ClientError),
    /// Another attempt may succeed.
    Retryable {
        kind: FailureKind,
        reason: Option<Reason>,
        cause: String,
        leader: Option<LeaderHint>,
        pause: Duration,
    },
}

impl AttemptError {
    pub(crate) fn is(&self, failure: FailureKind) -> bool {
        matches!(self, AttemptError::Retryable { kind, .. } if *kind == failure)
    }

    pub(crate) fn retryable(kind: FailureKind, cause: String) -> AttemptError {
        AttemptError::Retryable {
            kind,
            reason: None,
            cause,
            leader: None,
            pause: Duration::ZERO,
        }
    }
}

/// What a call does after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Retry(FailureKind),
    /// Retries with the leader and the pause that the server has named.
    RetryAsAdvised(FailureKind),
    /// The write may have taken effect, so it is not sent again.
    OutcomeUnknown,
    Refused,
}

/// Decides whether a request is sent again. A write is sent again only if it has had no effect (I10).
///
/// `error` has the details of `status`. `is_verified`: whether the endpoint is known to be a member.
fn decide(kind: CallKind, status: &Status, error: &ApiError, is_verified: bool) -> Decision {
    if is_connect_error(status) {
        return Decision::Retry(FailureKind::Unreachable);
    }
    match error.reason {
        Some(reason) => decide_by_reason(kind, error, reason),
        None => decide_by_code(kind, status, error, is_verified),
    }
}

/// Decides after an error of a Nezha server.
fn decide_by_reason(kind: CallKind, error: &ApiError, reason: Reason) -> Decision {
    let is_safe_to_retry = kind != CallKind::Write || error.proposed == Some(false);
    if reason.is_transient() && is_safe_to_retry || is_redirected_read(kind, error) {
        return Decision::RetryAsAdvised(match reason {
            Reason::NotLeader | Reason::NoLeader => FailureKind::NoLeader,
            Reason::TimedOut => FailureKind::TimedOut,
            Reason::MemberUnreachable => FailureKind::Unreachable,
            Reason::WrongMember => FailureKind::WrongMember,
            _ => FailureKind::NotServing,
        });
    }
    let may_take_effect = match error.proposed {
        Some(proposed) => proposed,
        None => reason.is_transient() || matches!(reason, Reason::OutcomeUnknown | Reason::Internal),
    };
    if kind == CallKind::Write && may_take_effect {
        Decision::OutcomeUnknown
    } else if kind != CallKind::Write && reason == Reason::OutcomeUnknown {
        Decision::Retry(FailureKind::TimedOut)
    } else {
        Decision::Refused
    }
}

/// Decides after an error of the transport, a proxy or the gRPC library, or with a reason that is newer than
/// this client.
fn decide_by_code(kind: CallKind, status: &Status, error: &ApiError, is_verified: bool) -> Decision {
    let is_refusal = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated
            | Code::DataLoss
    );
    match kind {
        _ if is_refusal && is_verified => Decision::Refused,
        // On this machine, an advertised address may belong to another program.
        _ if is_refusal => Decision::Retry(FailureKind::WrongMember),
        CallKind::Write if error.proposed == Some(false) => Decision::Retry(FailureKind::NotServing),
        CallKind::Write => Decision::OutcomeUnknown,
        _ if is_timeout(status) => Decision::Retry(FailureKind::TimedOut),
        CallKind::Read | CallKind::StaleRead | CallKind::Watch => Decision::Retry(FailureKind::Broken),
    }
}

/// Converts the status of a failed attempt to its error, which states whether the call may be retried.
pub(crate) fn classify(
    kind: CallKind,
    endpoint: &Endpoint,
    status: &Status,
    timeout: Duration,
) -> AttemptError {
    let error = ApiError::from_status(status);
    let has_reason = error.reason.is_some();
    match decide(kind, status, &error, endpoint.is_verified()) {
        // The timers of the client, the transport and the server expire in any order.
        Decision::Retry(FailureKind::TimedOut) | Decision::OutcomeUnknown
            if !has_reason && is_timeout(status) =>
        {
            timeout_error(kind, endpoint, timeout)
        }
        Decision::Retry(failure) if has_reason => AttemptError::retryable(failure, error.message),
        Decision::Retry(failure) => AttemptError::retryable(failure, describe_status(status)),
        Decision::RetryAsAdvised(failure) => AttemptError::Retryable {
            kind: failure,
            reason: error.reason,
            cause: error.message,
            leader: error.leader,
            pause: error.retry_after.unwrap_or_default(),
        },
        Decision::OutcomeUnknown => AttemptError::Final(ClientError::OutcomeUnknown {
            endpoint: endpoint.address().to_owned(),
            cause: if has_reason {
                error.cause.unwrap_or(error.message)
            } else {
                describe_status(status)
            },
        }),
        Decision::Refused => AttemptError::Final(ClientError::Refused {
            endpoint: endpoint.address().to_owned(),
            error: Box::new(error),
        }),
    }
}

/// Whether a follower cannot serve a linearizable read, for example from a corrupt file, and names the
/// leader.
pub(crate) fn is_redirected_read(kind: CallKind, error: &ApiError) -> bool {
    kind == CallKind::Read && error.leader.is_some()
}

/// Whether a member does not know the method of a call, or of the write that `Resolve` asks about.
pub(crate) fn is_unsupported(error: &ApiError) -> bool {
    error.code == Code::Unimplemented || error.violations.iter().any(|(field, _)| field == "method")
}

/// Returns the error of an attempt without a response.
pub(crate) fn timeout_error(kind: CallKind, endpoint: &Endpoint, timeout: Duration) -> AttemptError {
    let cause = format!("no response within {} ms", timeout.as_millis());
    match kind {
        CallKind::Write => AttemptError::Final(ClientError::OutcomeUnknown {
            endpoint: endpoint.address().to_owned(),
            cause,
        }),
        CallKind::Read | CallKind::StaleRead | CallKind::Watch => {
            AttemptError::retryable(FailureKind::TimedOut, cause)
        }
    }
}

/// Whether the connection has failed, closes soon, or may lead to another server than its name does now. A
/// node that is not ready may have no identity, and may never get one.
pub(crate) fn needs_new_connection(status: &Status) -> bool {
    let reason = ApiError::from_status(status).reason;
    is_transport_error(status)
        || matches!(
            reason,
            Some(Reason::Stopping | Reason::NotReady | Reason::WrongMember)
        )
}

#[cfg(test)]
mod tests {
    use nezha_api::errors;

    use super::Decision::{OutcomeUnknown, Refused, Retry, RetryAsAdvised};
    use super::FailureKind::{Broken, NoLeader, NotServing, TimedOut, WrongMember};
    use super::*;

    #[test]
    fn a_write_is_sent_again_only_if_it_has_had_no_effect() {
        let not_leader = errors::not_leader("n1", 1, None);
        let stopping = errors::stopping("n1");
        let lost_leadership = errors::outcome_unknown("n1", "leadership was lost");
        // The error, and the decisions for a write and for a read.
        let cases: [(Status, _, _); 9] = [
            (
                not_leader.into(),
                RetryAsAdvised(NoLeader),
                RetryAsAdvised(NoLeader),
            ),
            (
                stopping.into(),
                RetryAsAdvised(NotServing),
                RetryAsAdvised(NotServing),
            ),
            (lost_leadership.into(), OutcomeUnknown, Retry(TimedOut)),
            (
                errors::internal("n1", "after the proposal", true).into(),
                OutcomeUnknown,
                Refused,
            ),
            (
                errors::internal("n1", "before the proposal", false).into(),
                Refused,
                Refused,
            ),
            (errors::key_empty().into(), Refused, Refused),
            (
                Status::unavailable("connection reset"),
                OutcomeUnknown,
                Retry(Broken),
            ),
            (
                Status::deadline_exceeded("timeout of a proxy"),
                OutcomeUnknown,
                Retry(TimedOut),
            ),
            (Status::unimplemented("unknown method"), Refused, Refused),
        ];
        for (status, of_write, of_read) in cases {
            let error = ApiError::from_status(&status);
            assert_eq!(
                decide(CallKind::Write, &status, &error, true),
                of_write,
                "{status}"
            );
            assert_eq!(decide(CallKind::Read, &status, &error, true), of_read, "{status}");
        }
    }

    #[test]
    fn the_refusal_of_an_unknown_program_does_not_end_a_call() {
        let status = Status::unimplemented("unknown method");
        let error = ApiError::from_status(&status);
        assert_eq!(
            decide(CallKind::Write, &status, &error, false),
            Retry(WrongMember)
        );
    }
}
