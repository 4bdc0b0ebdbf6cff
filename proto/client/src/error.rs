use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::{self, ApiError, Reason};

/// Why a client call failed, and whether it may still have taken effect.
///
/// # Reads
///
/// The client retries a read until [`ClientOptions::timeout`](crate::ClientOptions::timeout), so a read fails
/// in one of three ways:
///
/// - [`ClientError::Unavailable`]: no member served the request in time.
/// - [`ClientError::Refused`]: the server rejected the request, for example because the user lacks a
///   permission. [`ClientError::reason`] returns the reason, such as `PERMISSION_DENIED`, or
///   `WRONG_MEMBER` after a restore, when you need a new client.
/// - [`ClientError::Malformed`]: the response has no header, which indicates a server bug.
///
/// # Writes
///
/// A write can fail in the same ways, and [`ClientError::Unavailable`] and [`ClientError::Refused`] both
/// guarantee that it had no effect. It can also fail with [`ClientError::OutcomeUnknown`], and may then still
/// take effect. In that case, read the key before you repeat the write, or make it conditional with
/// [`Client::put_if`](crate::Client::put_if).
///
/// # Calls to one member
///
/// A call with an `endpoint` argument fails like a read, except that the client does not retry it. It returns
/// [`ClientError::InvalidEndpoint`] if the argument is not `host:port`, and some calls that change the member
/// can also return [`ClientError::OutcomeUnknown`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// An endpoint is not of the form `host:port`.
    #[error("endpoint {endpoint:?}: {reason}; write it as host:port")]
    InvalidEndpoint {
        /// The text that the caller passed; empty if the endpoint list was empty.
        endpoint: String,
        /// The part that is missing or invalid, such as `no port`.
        reason: String,
    },
    /// A certificate file is missing or invalid.
    #[error(transparent)]
    Tls(#[from] nezha_transport::TlsError),
    /// The server rejected the request, which had no effect.
    #[error("{endpoint}: {}", error.message)]
    Refused {
        /// Endpoint that responded, `host:port`.
        endpoint: String,
        /// The decoded gRPC status, with its code and its reason.
        error: Box<ApiError>,
    },
    /// The write was sent, but no member reported its outcome in time. It takes effect at most once.
    #[error(
        "{endpoint}: outcome unknown: {cause}; the write may or may not take effect, read before retrying"
    )]
    OutcomeUnknown {
        /// Endpoint that received the write, `host:port`.
        endpoint: String,
        /// Why there is no definite response.
        cause: String,
    },
    /// No endpoint served the request before the timeout. The request had no effect.
    #[error("no endpoint could serve the request:{}", Causes(failures))]
    Unavailable {
        /// The last failure of each endpoint, in the order in which they were first tried.
        failures: Vec<EndpointFailure>,
    },
    /// A scan failed after it had returned rows, and cannot continue at the same revision.
    #[error(
        "{endpoint}: scan interrupted after {} rows: {cause}; the returned rows are consistent at revision \
         {}; start a new scan from the resume key",
        at.rows, at.revision
    )]
    ScanInterrupted {
        /// Endpoint that served the scan last.
        endpoint: String,
        /// Why the scan failed.
        cause: String,
        /// Whether the revision has been compacted. If not, a new scan can continue at the same revision.
        is_compacted: bool,
        /// The revision and the last returned key, with which a new scan can continue.
        at: Box<ScanPosition>,
    },
    /// Other clients changed keys that the transaction had read. Nothing was written.
    #[error("transaction conflict: other clients kept changing keys that were read; nothing was written")]
    Conflict,
    /// One of the puts in [`Client::put_many`](crate::Client::put_many) failed.
    #[error("put failed: {cause}; the first {written} pairs were written, and later ones may have been")]
    Incomplete {
        /// Number of pairs, counted from the start, that were definitely written.
        written: usize,
        /// The error of one of the failed puts.
        cause: Box<ClientError>,
    },
    /// The session's lease has expired, was revoked, or is no longer being renewed.
    #[error("the session is over: its lease has ended, or is no longer renewed")]
    SessionEnded,
    /// The session lost its lock, or its place in the lock's queue.
    #[error("the key of the lock was deleted, or its lease has ended")]
    LockLost,
    /// The lease behind a lock could not be renewed, and may expire soon.
    #[error("the lease was not renewed for {elapsed:?}, and its TTL is {ttl:?}")]
    LeaseNotRenewed {
        /// At least this much time has passed since the last renewal.
        elapsed: Duration,
        /// The lease's TTL, as granted by the server.
        ttl: Duration,
    },
    /// A session was closed during an outage, so its lease lives on until the TTL expires.
    #[error("no response to the revocation of the lease")]
    LeaseNotRevoked,
    /// The response came from a different member than the intended one.
    #[error(
        "{endpoint}: {found} has responded instead of {expected}; correct --advertise-client of {expected}, \
         or list its address in --endpoints"
    )]
    WrongMember {
        /// Endpoint that responded, `host:port`.
        endpoint: String,
        /// Name of the intended member.
        expected: String,
        /// Name of the member that responded, or a note that it belongs to another cluster.
        found: String,
    },
    /// The response violates the API.
    #[error("{endpoint}: malformed response: {what}")]
    Malformed {
        /// Endpoint that responded, `host:port`.
        endpoint: String,
        /// What is missing or wrong.
        what: String,
    },
}

impl ClientError {
    /// Returns a refusal that the client concludes by itself.
    pub(crate) fn refused(endpoint: &str, reason: Reason, text: &str) -> ClientError {
        let status = errors::refused(reason, text).into();
        ClientError::Refused {
            endpoint: endpoint.to_owned(),
            error: Box::new(ApiError::from_status(&status)),
        }
    }

    /// Returns the server's error, if the server rejected the request.
    pub fn api_error(&self) -> Option<&ApiError> {
        match self {
            ClientError::Refused { error, .. } => Some(error),
            ClientError::Incomplete { cause, .. } => cause.api_error(),
            _ => None,
        }
    }

    /// Returns the machine-readable reason, if the server rejected the request.
    pub fn reason(&self) -> Option<Reason> {
        self.api_error().and_then(|error| error.reason)
    }
}

/// How far a scan has got, with everything needed to continue it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPosition {
    /// Number of rows that the caller has received. Buffered rows do not count.
    pub rows: u64,
    /// Total length of the keys and values of these rows, in bytes.
    pub bytes: u64,
    /// The revision being read. Pass it as `revision` to continue in the same state.
    pub revision: u64,
    /// The last key returned. Pass it as `resume_key` to continue after it.
    pub resume_key: Bytes,
}

/// Why one endpoint did not serve a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointFailure {
    /// Address of the endpoint, `host:port` without a scheme.
    pub endpoint: String,
    /// The class of the failure, for programs to match on.
    pub kind: FailureKind,
    /// The reason that the member gave, if it responded.
    pub reason: Option<Reason>,
    /// The server or connection error, as text for people to read.
    pub cause: String,
}

/// The ways in which one endpoint can fail to serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// Connecting failed, or the member that relayed the call got no response.
    Unreachable,
    /// No response before the timeout.
    TimedOut,
    /// The member is not the leader, or does not know of one.
    NoLeader,
    /// The member is temporarily unavailable, because it is starting, stopping or overloaded.
    NotServing,
    /// The connection or the call failed.
    Broken,
    /// The address leads to another member or cluster.
    WrongMember,
}

struct Causes<'a>(&'a [EndpointFailure]);

impl fmt::Display for Causes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return write!(f, " timed out before the first attempt");
        }
        for failure in self.0 {
            write!(f, "\n  {}: {}", failure.endpoint, failure.cause)?;
        }
        Ok(())
    }
}
