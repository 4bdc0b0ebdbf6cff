//! Errors with the codes and texts of etcd, which its clients compare.

use nezha_api::errors::{ApiError, Reason};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::{Code, Status};

use crate::txn::InvalidRequest;

/// Converts the error in the response to a gRPC call.
pub fn convert_error(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => convert(status).into_http(),
        _ => response,
    }
}

/// Converts an error of the common core. Other errors remain as they are.
pub(super) fn convert(status: Status) -> Status {
    let Some(reason) = ApiError::from_status(&status).reason else {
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
        // etcd does not have these limits.
        Reason::LimitExceeded => return error(Code::InvalidArgument, status.message()),
        _ => return Status::new(status.code(), status.message()),
    };
    error(code, text)
}

/// Converts the error of an invalid request.
pub(super) fn invalid(error: InvalidRequest) -> Status {
    let text = match error {
        InvalidRequest::EmptyKey => "key is not provided",
        InvalidRequest::ValueProvided => "value is provided",
        InvalidRequest::LeaseProvided => "lease is provided",
        // etcd has no limit of levels.
        InvalidRequest::TooManyOperations { .. } | InvalidRequest::TooDeep => {
            "too many operations in txn request"
        }
        InvalidRequest::DuplicateKey => "duplicate key given in txn request",
        InvalidRequest::UnknownSort => "invalid sort option",
        InvalidRequest::NoOperation => "key not found",
    };
    self::error(Code::InvalidArgument, text)
}

pub(super) fn error(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}
