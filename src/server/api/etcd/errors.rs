//! Errors with the codes and texts of etcd, which its clients compare.

use http_body::Frame;
use http_body_util::BodyExt;
use nezha_api::errors::{ApiError, Reason};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::{Code, Status};

use crate::memory::response_writer::trailers;

/// Converts the error in the response to a gRPC call.
pub fn convert_error(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => convert(status).into_http(),
        _ => response,
    }
}

/// Converts the error at the end of a streamed response.
pub fn convert_trailers(body: Body) -> Body {
    Body::new(body.map_frame(|frame: Frame<_>| {
        let status = frame.trailers_ref().and_then(Status::from_header_map);
        let converted = status.and_then(|status| trailers(&convert(status)).ok());
        converted.unwrap_or(frame)
    }))
}

/// Converts an error of the common core. Other errors remain as they are.
pub fn convert(status: Status) -> Status {
    let details = ApiError::from_status(&status);
    let Some(reason) = details.reason else {
        return status;
    };
    // The text of an `AuthError` starts with that of etcd.
    let auth_text = status.message().split(';').next().unwrap_or_default();
    let (code, text) = match reason {
        Reason::UserRequired | Reason::LoginFailed => (Code::InvalidArgument, auth_text),
        Reason::InvalidToken
        | Reason::PermissionDenied
        | Reason::AuthDisabled
        | Reason::InvalidAuthRequest
        | Reason::InvalidAuthState => (status.code(), auth_text),
        Reason::NotLeader | Reason::NoLeader => (Code::Unavailable, "no leader"),
        Reason::OutcomeUnknown | Reason::TimedOut => (Code::Unavailable, "request timed out"),
        Reason::ScanExpired => (
            Code::Unavailable,
            "range stream not received within its deadline or --scan-lifetime; retry, or use `limit`",
        ),
        Reason::Stopping => (Code::Unavailable, "server stopped"),
        Reason::Overloaded => (Code::ResourceExhausted, "too many requests"),
        Reason::WriteStalled | Reason::NoSpace => (Code::ResourceExhausted, "mvcc: database space exceeded"),
        Reason::CorruptCluster => (Code::DataLoss, "corrupt cluster"),
        // etcd's clients repeat a read at another member only after this code.
        Reason::DataCorrupt if details.leader.is_some() => return Status::unavailable(status.message()),
        Reason::KeyEmpty => (Code::InvalidArgument, "key is not provided"),
        Reason::KeyNotFound => (Code::InvalidArgument, "key not found"),
        Reason::LeaseNotFound => (Code::NotFound, "requested lease not found"),
        Reason::LeaseExists => (Code::FailedPrecondition, "lease already exists"),
        Reason::RevisionCompacted => (Code::OutOfRange, "mvcc: required revision has been compacted"),
        Reason::RevisionInFuture => (Code::OutOfRange, "mvcc: required revision is a future revision"),
        Reason::MemberNotFound => (Code::NotFound, "member not found"),
        Reason::KeyTooLarge | Reason::ValueTooLarge => (Code::InvalidArgument, "request is too large"),
        Reason::InvalidRequest => match details.violations.first().map_or("", |(field, _)| field) {
            "ignore_value" => (Code::InvalidArgument, "value is provided"),
            "ignore_lease" => (Code::InvalidArgument, "lease is provided"),
            "operations" => (Code::InvalidArgument, "too many operations in txn request"),
            "request_put" => (Code::InvalidArgument, "duplicate key given in txn request"),
            "request" => (Code::InvalidArgument, "key not found"),
            "sort_order" => (Code::InvalidArgument, "invalid sort option"),
            "TTL" => (Code::OutOfRange, "too large lease TTL"),
            _ => return Status::new(status.code(), status.message()),
        },
        // etcd does not have these limits.
        Reason::LimitExceeded => return error(Code::InvalidArgument, status.message()),
        _ => return Status::new(status.code(), status.message()),
    };
    error(code, text)
}

pub fn error(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

#[cfg(test)]
mod tests {
    use nezha_api::errors::{self, LeaderHint};

    use super::*;

    #[test]
    fn only_the_corruption_of_a_follower_makes_clients_try_another_member() {
        let corrupt = errors::data_corrupt("n2", "index", 9, "CRC differs");
        assert_eq!(convert(corrupt.clone()).code(), Code::DataLoss);
        let endpoint = "n1:7379".to_owned();
        let at_follower = errors::with_leader(corrupt, Some(LeaderHint { id: 1, endpoint }));
        assert_eq!(convert(at_follower).code(), Code::Unavailable);
    }
}
