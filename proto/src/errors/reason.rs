use std::fmt;

use tonic::Code;

/// Reason of an error: `google.rpc.ErrorInfo.reason`. Stable after the first release: names are added, never
/// changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// This member is not the leader; the error names the leader. Not proposed.
    NotLeader,
    /// No known leader: an election is running, or the majority is lost. Not proposed.
    NoLeader,
    /// The write was proposed, and the server does not know whether it takes effect.
    OutcomeUnknown,
    /// The deadline passed before the command was proposed or the read was confirmed.
    TimedOut,
    /// The member is still replaying its Raft log after a start, or its keys differ from those of the
    /// majority.
    NotReady,
    /// The member is shutting down. Not proposed.
    Stopping,
    /// The address leads to another member or cluster than the request states. Not proposed.
    WrongMember,
    /// Too many requests or bytes are in flight; retry after the stated delay. Not proposed.
    Overloaded,
    /// Writes are stalled until gc has freed space: log and values have nearly reached their space limit. Not
    /// proposed.
    WriteStalled,
    /// The key is empty.
    KeyEmpty,
    /// The key is longer than the limit.
    KeyTooLarge,
    /// The value is longer than the limit.
    ValueTooLarge,
    /// The range cannot contain a key, or the resume key is outside of it.
    InvalidRange,
    /// Any other invalid field.
    InvalidRequest,
    /// No member has this name or id.
    MemberNotFound,
    /// A member already has this name or address.
    MemberExists,
    /// The member or the cluster is in the wrong state for this request.
    InvalidState,
    /// Stored data failed its checksum; it was not served.
    DataCorrupt,
    /// The disk of a member is almost full, or the alarm NOSPACE is active. Nothing was changed.
    NoSpace,
    /// The alarm CORRUPT is active: all writes are rejected. Nothing was changed.
    CorruptCluster,
    /// The scan has exceeded its maximum lifetime.
    ScanExpired,
    /// A put shall keep the value or the lease of a key that does not exist.
    KeyNotFound,
    /// No lease has this id.
    LeaseNotFound,
    /// A lease already has this id.
    LeaseExists,
    /// The store no longer has the requested revision.
    RevisionCompacted,
    /// The requested revision does not exist yet.
    RevisionInFuture,
    /// The request or its response exceeds another limit, which the error states.
    LimitExceeded,
    /// A bug or a failed disk on the server.
    Internal,
}

/// Reason, its name on the wire, its gRPC code, and whether a retry may succeed.
const TABLE: [(Reason, &str, Code, bool); 28] = [
    (Reason::NotLeader, "NOT_LEADER", Code::Unavailable, true),
    (Reason::NoLeader, "NO_LEADER", Code::Unavailable, true),
    (
        Reason::OutcomeUnknown,
        "OUTCOME_UNKNOWN",
        Code::DeadlineExceeded,
        false,
    ),
    (Reason::TimedOut, "TIMED_OUT", Code::Unavailable, true),
    (Reason::NotReady, "NOT_READY", Code::Unavailable, true),
    (Reason::Stopping, "STOPPING", Code::Unavailable, true),
    (Reason::WrongMember, "WRONG_MEMBER", Code::Unavailable, true),
    (Reason::Overloaded, "OVERLOADED", Code::ResourceExhausted, true),
    (
        Reason::WriteStalled,
        "WRITE_STALLED",
        Code::ResourceExhausted,
        true,
    ),
    (Reason::KeyEmpty, "KEY_EMPTY", Code::InvalidArgument, false),
    (Reason::KeyTooLarge, "KEY_TOO_LARGE", Code::InvalidArgument, false),
    (
        Reason::ValueTooLarge,
        "VALUE_TOO_LARGE",
        Code::InvalidArgument,
        false,
    ),
    (
        Reason::InvalidRange,
        "INVALID_RANGE",
        Code::InvalidArgument,
        false,
    ),
    (
        Reason::InvalidRequest,
        "INVALID_REQUEST",
        Code::InvalidArgument,
        false,
    ),
    (Reason::MemberNotFound, "MEMBER_NOT_FOUND", Code::NotFound, false),
    (Reason::MemberExists, "MEMBER_EXISTS", Code::AlreadyExists, false),
    (
        Reason::InvalidState,
        "INVALID_STATE",
        Code::FailedPrecondition,
        false,
    ),
    (Reason::DataCorrupt, "DATA_CORRUPT", Code::DataLoss, false),
    (Reason::NoSpace, "NO_SPACE", Code::ResourceExhausted, false),
    (Reason::CorruptCluster, "CORRUPT_CLUSTER", Code::DataLoss, false),
    (Reason::ScanExpired, "SCAN_EXPIRED", Code::Aborted, false),
    (Reason::KeyNotFound, "KEY_NOT_FOUND", Code::NotFound, false),
    (Reason::LeaseNotFound, "LEASE_NOT_FOUND", Code::NotFound, false),
    (Reason::LeaseExists, "LEASE_EXISTS", Code::AlreadyExists, false),
    (
        Reason::RevisionCompacted,
        "REVISION_COMPACTED",
        Code::OutOfRange,
        false,
    ),
    (
        Reason::RevisionInFuture,
        "REVISION_IN_FUTURE",
        Code::OutOfRange,
        false,
    ),
    (
        Reason::LimitExceeded,
        "LIMIT_EXCEEDED",
        Code::InvalidArgument,
        false,
    ),
    (Reason::Internal, "INTERNAL", Code::Internal, false),
];

impl Reason {
    /// Returns every reason, for documentation and tests.
    pub fn all() -> impl Iterator<Item = Reason> {
        TABLE.iter().map(|row| row.0)
    }

    /// Returns the name on the wire, such as `NOT_LEADER`.
    pub fn as_str(self) -> &'static str {
        self.row().1
    }

    /// Returns the gRPC status code of the reason.
    pub fn code(self) -> Code {
        self.row().2
    }

    /// Whether the same request may succeed later or on another member. A write also needs `proposed=false`.
    pub fn is_transient(self) -> bool {
        self.row().3
    }

    /// Returns the reason with this name on the wire.
    pub fn parse(name: &str) -> Option<Reason> {
        TABLE.iter().find(|row| row.1 == name).map(|row| row.0)
    }

    fn row(self) -> &'static (Reason, &'static str, Code, bool) {
        TABLE
            .iter()
            .find(|row| row.0 == self)
            .expect("the table has every reason: see the test")
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: no reason is missing from the table. The match fails to compile when a reason is added; its
    /// count is compared with the table.
    #[test]
    fn table_is_complete() {
        for reason in Reason::all() {
            match reason {
                Reason::NotLeader
                | Reason::NoLeader
                | Reason::OutcomeUnknown
                | Reason::TimedOut
                | Reason::NotReady
                | Reason::Stopping
                | Reason::WrongMember
                | Reason::Overloaded
                | Reason::WriteStalled
                | Reason::KeyEmpty
                | Reason::KeyTooLarge
                | Reason::ValueTooLarge
                | Reason::InvalidRange
                | Reason::InvalidRequest
                | Reason::MemberNotFound
                | Reason::MemberExists
                | Reason::InvalidState
                | Reason::DataCorrupt
                | Reason::NoSpace
                | Reason::CorruptCluster
                | Reason::ScanExpired
                | Reason::KeyNotFound
                | Reason::LeaseNotFound
                | Reason::LeaseExists
                | Reason::RevisionCompacted
                | Reason::RevisionInFuture
                | Reason::LimitExceeded
                | Reason::Internal => {}
            }
            assert_eq!(Reason::parse(reason.as_str()), Some(reason));
        }
        let last = Reason::Internal as usize;
        assert_eq!(Reason::all().count(), last + 1);
        for (at, reason) in Reason::all().enumerate() {
            assert_eq!(reason as usize, at, "table order is declaration order");
        }
    }
}
