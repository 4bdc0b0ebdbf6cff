//! Errors with the codes and texts of etcd, which its clients compare.

use nezha_api::errors::{ApiError, Reason};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::{Code, Status};

/// Converts the error in the response to a gRPC call.
pub fn convert_error(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => convert(status).into_http(),
        _ => response,
    }
}

/// Converts an error of the common core. Other errors remain as they are.
pub fn convert(status: Status) -> Status {
    let details = ApiError::from_status(&status);
    let Some(reason) = details.reason else {
        return status;
    };
    let (code, text) = match reason {
        Reason::NotLeader | Reason::NoLeader => (Code::Unavailable, "no leader"),
        Reason::OutcomeUnknown | Reason::TimedOut => (Code::Unavailable, "request timed out"),
        Reason::Stopping => (Code::Unavailable, "server stopped"),
        Reason::Overloaded => (Code::ResourceExhausted, "too many requests"),
        Reason::WriteStalled | Reason::NoSpace => (Code::ResourceExhausted, "mvcc: database space exceeded"),
        Reason::CorruptCluster => (Code::DataLoss, "corrupt cluster"),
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
