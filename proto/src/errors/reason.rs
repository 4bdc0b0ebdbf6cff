use std::fmt;

use tonic::Code;

/// The properties of one reason.
struct Row {
    reason: Reason,
    /// The value of `google.rpc.ErrorInfo.reason`.
    name: &'static str,
    code: Code,
    is_transient: bool,
}

/// Defines [`Reason`] and [`TABLE`], in the same order.
macro_rules! reasons {
    ($($(#[$doc:meta])* $reason:ident: $name:literal, $code:ident, $is_transient:literal;)*) => {
        /// Reason of an error: `google.rpc.ErrorInfo.reason`. Names are added, never changed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])* $reason,)*
        }

        const TABLE: &[Row] = &[$(Row {
            reason: Reason::$reason,
            name: $name,
            code: Code::$code,
            is_transient: $is_transient,
        }),*];
    };
}

// Reason: its name on the wire, its gRPC code, and whether a retry may succeed.
reasons! {
    /// This member is not the leader; the error names the leader. Not proposed.
    NotLeader: "NOT_LEADER", Unavailable, true;
    /// No known leader: an election is running, or the majority is lost. Not proposed.
    NoLeader: "NO_LEADER", Unavailable, true;
    /// The write was proposed, and the server does not know whether it takes effect.
    OutcomeUnknown: "OUTCOME_UNKNOWN", DeadlineExceeded, false;
    /// The write took effect, but its response exceeds a limit.
    AppliedWithoutResponse: "APPLIED_WITHOUT_RESPONSE", Unknown, false;
    /// The deadline passed before the command was proposed or the read was confirmed.
    TimedOut: "TIMED_OUT", Unavailable, true;
    /// The member is still catching up after a start, cannot apply committed entries, or has other
    /// keys than the majority.
    NotReady: "NOT_READY", Unavailable, true;
    /// The member is shutting down. Not proposed.
    Stopping: "STOPPING", Unavailable, true;
    /// The address leads to another member or cluster than the request states. Not proposed.
    WrongMember: "WRONG_MEMBER", Unavailable, true;
    /// The request names another member, which has not responded to this one.
    MemberUnreachable: "MEMBER_UNREACHABLE", Unavailable, true;
    /// Too many requests or bytes are in flight; retry after the stated delay. Not proposed.
    Overloaded: "OVERLOADED", ResourceExhausted, true;
    /// The key is empty.
    KeyEmpty: "KEY_EMPTY", InvalidArgument, false;
    /// The key is longer than the limit.
    KeyTooLarge: "KEY_TOO_LARGE", InvalidArgument, false;
    /// The value is longer than the limit.
    ValueTooLarge: "VALUE_TOO_LARGE", InvalidArgument, false;
    /// The range cannot contain a key, or the resume key is outside of it.
    InvalidRange: "INVALID_RANGE", InvalidArgument, false;
    /// Any other invalid field.
    InvalidRequest: "INVALID_REQUEST", InvalidArgument, false;
    /// No member has this name or id.
    MemberNotFound: "MEMBER_NOT_FOUND", NotFound, false;
    /// A member already has this name or address.
    MemberExists: "MEMBER_EXISTS", AlreadyExists, false;
    /// The member or the cluster is in the wrong state for this request.
    InvalidState: "INVALID_STATE", FailedPrecondition, false;
    /// Stored data failed its checksum; it was not served.
    DataCorrupt: "DATA_CORRUPT", DataLoss, false;
    /// The disk of a member is almost full, or the alarm NOSPACE is active. Nothing was changed.
    NoSpace: "NO_SPACE", ResourceExhausted, false;
    /// The alarm CORRUPT is active: all writes are rejected. Nothing was changed.
    CorruptCluster: "CORRUPT_CLUSTER", DataLoss, false;
    /// An import is unfinished: reads and writes are rejected. Nothing was changed.
    Importing: "IMPORTING", Unavailable, false;
    /// The scan has exceeded its maximum lifetime.
    ScanExpired: "SCAN_EXPIRED", Aborted, false;
    /// A put shall keep the value or the lease of a key that does not exist.
    KeyNotFound: "KEY_NOT_FOUND", NotFound, false;
    /// No lease has this id.
    LeaseNotFound: "LEASE_NOT_FOUND", NotFound, false;
    /// A lease already has this id.
    LeaseExists: "LEASE_EXISTS", AlreadyExists, false;
    /// The store no longer has the requested revision.
    RevisionCompacted: "REVISION_COMPACTED", OutOfRange, false;
    /// The requested revision does not exist yet.
    RevisionInFuture: "REVISION_IN_FUTURE", OutOfRange, false;
    /// The request or its response exceeds another limit, which the error states. Nothing was changed.
    LimitExceeded: "LIMIT_EXCEEDED", InvalidArgument, false;
    /// Authentication is on, and the call has neither a token nor the certificate of a user.
    UserRequired: "USER_REQUIRED", Unauthenticated, false;
    /// The token has expired or is no longer valid. The client must log in again.
    InvalidToken: "INVALID_TOKEN", Unauthenticated, false;
    /// The user name or the password is wrong.
    LoginFailed: "LOGIN_FAILED", Unauthenticated, false;
    /// The roles of the user do not allow the call. Nothing was changed.
    PermissionDenied: "PERMISSION_DENIED", PermissionDenied, false;
    /// A login is not possible, because authentication is off.
    AuthDisabled: "AUTH_DISABLED", FailedPrecondition, false;
    /// A name, a password or a permission is invalid, or the change would lock root out.
    InvalidAuthRequest: "INVALID_AUTH_REQUEST", InvalidArgument, false;
    /// A user, a role or a permission does not exist, or already exists.
    InvalidAuthState: "INVALID_AUTH_STATE", FailedPrecondition, false;
    /// A bug or a failed disk on the server.
    Internal: "INTERNAL", Internal, false;
}

impl Reason {
    /// Returns every reason, for documentation and tests.
    pub fn all() -> impl Iterator<Item = Reason> {
        TABLE.iter().map(|row| row.reason)
    }

    /// Returns the name on the wire, such as `NOT_LEADER`.
    pub fn as_str(self) -> &'static str {
        self.row().name
    }

    /// Returns the gRPC status code of the reason.
    pub fn code(self) -> Code {
        self.row().code
    }

    /// Whether the same request may succeed later or on another member. A write also needs `proposed=false`.
    pub fn is_transient(self) -> bool {
        self.row().is_transient
    }

    /// Returns the reason with this name on the wire.
    pub fn parse(name: &str) -> Option<Reason> {
        TABLE.iter().find(|row| row.name == name).map(|row| row.reason)
    }

    fn row(self) -> &'static Row {
        &TABLE[self as usize]
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
