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
            cause,
            leader: None,
            pause: Duration::ZERO,
        }
    }
}

/// Decides whether a failed attempt may be retried.
pub(crate) fn classify(
    kind: CallKind,
    endpoint: &Endpoint,
    status: &Status,
    timeout: Duration,
) -> AttemptError {
    let error = ApiError::from_status(status);
    if is_connect_error(status) {
        return AttemptError::retryable(FailureKind::Unreachable, describe_status(status));
    }
    let address = || endpoint.address().to_owned();
    if let Some(reason) = error.reason {
        let safe_to_retry = kind != CallKind::Write || error.proposed == Some(false);
        if reason.is_transient() && safe_to_retry || is_redirected_read(kind, &error) {
            return AttemptError::Retryable {
                kind: match reason {
                    Reason::NotLeader | Reason::NoLeader => FailureKind::NoLeader,
                    Reason::TimedOut => FailureKind::TimedOut,
                    Reason::MemberUnreachable => FailureKind::Unreachable,
                    Reason::WrongMember => FailureKind::WrongMember,
                    _ => FailureKind::NotServing,
                },
                cause: error.message,
                leader: error.leader,
                pause: error.retry_after.unwrap_or_default(),
            };
        }
        let may_take_effect = match error.proposed {
            Some(proposed) => proposed,
            None => reason.is_transient() || matches!(reason, Reason::OutcomeUnknown | Reason::Internal),
        };
        if kind == CallKind::Write && may_take_effect {
            let cause = error.cause.unwrap_or(error.message);
            return AttemptError::Final(ClientError::OutcomeUnknown {
                endpoint: address(),
                cause,
            });
        }
        if kind != CallKind::Write && reason == Reason::OutcomeUnknown {
            return AttemptError::retryable(FailureKind::TimedOut, error.message);
        }
        return AttemptError::Final(ClientError::Refused {
            endpoint: address(),
            error: Box::new(error),
        });
    }
    // Not an error of a Nezha server, but of the transport, a proxy, or the gRPC library.
    let refused = matches!(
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
    if refused && !endpoint.is_verified() {
        // On this machine, an advertised address may belong to another program.
        return AttemptError::retryable(FailureKind::WrongMember, describe_status(status));
    }
    if refused {
        return AttemptError::Final(ClientError::Refused {
            endpoint: address(),
            error: Box::new(error),
        });
    }
    let cause = describe_status(status);
    match kind {
        // The reason is newer than this client.
        CallKind::Write if error.proposed == Some(false) => {
            AttemptError::retryable(FailureKind::NotServing, cause)
        }
        // The timers of the client, the transport and the server expire in any order.
        _ if is_timeout(status) => timeout_error(kind, endpoint, timeout),
        CallKind::Write => AttemptError::Final(ClientError::OutcomeUnknown {
            endpoint: address(),
            cause,
        }),
        CallKind::Read | CallKind::StaleRead | CallKind::Watch => {
            AttemptError::retryable(FailureKind::Broken, cause)
        }
    }
}

/// Whether a follower cannot serve a linearizable read, for example from a corrupt file, and names the
/// leader.
pub(crate) fn is_redirected_read(kind: CallKind, error: &ApiError) -> bool {
    kind == CallKind::Read && error.leader.is_some()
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
