use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::{ApiError, Reason};

/// Error of a client call.
///
/// # Reads
///
/// The client retries a read until [`ClientOptions::timeout`](crate::ClientOptions::timeout).
///
/// - [`ClientError::Unavailable`]: no member has served the request in time.
/// - [`ClientError::Refused`]: the server has rejected the request, for example because the user lacks a
///   permission. [`ClientError::reason`] returns the reason, such as `PERMISSION_DENIED`.
/// - [`ClientError::Malformed`]: the response lacks its header. This error indicates a bug in the server.
///
/// # Writes
///
/// A write has the errors of a read, and has had no effect after [`ClientError::Unavailable`] or
/// [`ClientError::Refused`]. After [`ClientError::OutcomeUnknown`], it may still take effect: read the key
/// before you repeat the write, or use [`Client::put_if`](crate::Client::put_if).
///
/// # Calls to one member
///
/// A call with an `endpoint` argument has the errors of a read, but the client does not retry it. It fails
/// with [`ClientError::InvalidEndpoint`] if the argument is not `host:port`. Some calls that change the
/// member can also fail with [`ClientError::OutcomeUnknown`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// An endpoint that is not `host:port`.
    #[error("endpoint {endpoint:?}: {reason}; write it as host:port")]
    InvalidEndpoint {
        /// The text that the caller has passed; empty if the list of endpoints is empty.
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
    /// The write was sent, and no member has reported its outcome in time. It takes effect once, or never.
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
        /// The last failure of each endpoint that was tried, in order of first trial.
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
        /// Whether the history no longer has the revision. Otherwise a new scan may continue at it.
        is_compacted: bool,
        /// The revision and the last returned key, with which a new scan can continue.
        at: Box<ScanPosition>,
    },
    /// Other writes have changed keys that a transaction has read. It had no effect.
    #[error("transaction conflict: other clients kept changing keys that were read; nothing was written")]
    Conflict,
    /// A put of [`Client::put_many`](crate::Client::put_many) has failed.
    #[error("put failed: {cause}; the first {written} pairs were written, and later ones may have been")]
    Incomplete {
        /// Number of pairs at the start of the list that are all written.
        written: usize,
        /// The error of one put.
        cause: Box<ClientError>,
    },
    /// The lease of a session has expired, was revoked, or is no longer renewed.
    #[error("the session is over: its lease has ended, or is no longer renewed")]
    SessionEnded,
    /// A session no longer owns its lock, or no longer waits for it.
    #[error("the key of the lock was deleted, or its lease has ended")]
    LockLost,
    /// The lease of a lock may expire soon.
    #[error("the lease was not renewed for {elapsed:?}, and its TTL is {ttl:?}")]
    LeaseNotRenewed {
        /// Minimum time since the last renewal.
        elapsed: Duration,
        /// Time after its last renewal at which the lease expires, as the server has granted it.
        ttl: Duration,
    },
    /// A session was closed during an outage. Its lease expires after the TTL.
    #[error("no response to the revocation of the lease")]
    LeaseNotRevoked,
    /// Another member than the intended one has responded.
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
    /// Returns the error of the server, if it rejected the request.
    pub fn api_error(&self) -> Option<&ApiError> {
        match self {
            ClientError::Refused { error, .. } => Some(error),
            ClientError::Incomplete { cause, .. } => cause.api_error(),
            _ => None,
        }
    }

    /// Returns the reason of the server, if it rejected the request.
    pub fn reason(&self) -> Option<Reason> {
        self.api_error().and_then(|error| error.reason)
    }
}

/// Progress of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPosition {
    /// Number of rows that the caller has received. Buffered rows do not count.
    pub rows: u64,
    /// Total length of the keys and values of these rows, in bytes.
    pub bytes: u64,
    /// Revision of the state that is read: pass it as `revision` to continue in this state.
    pub revision: u64,
    /// Last returned key: pass it as `resume_key` to continue.
    pub resume_key: Bytes,
}

/// Why one endpoint did not serve a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointFailure {
    /// Address of the endpoint, `host:port` without a scheme.
    pub endpoint: String,
    /// The class of the failure, for programs to match on.
    pub kind: FailureKind,
    /// The error of the server or of the connection, for people to read.
    pub cause: String,
}

/// Kinds of failures of one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// Connecting failed, or the member that relays the call has received no response.
    Unreachable,
    /// No response before the timeout.
    TimedOut,
    /// Not the leader, or no known leader.
    NoLeader,
    /// Temporarily unavailable: starting, stopping or overloaded.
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
