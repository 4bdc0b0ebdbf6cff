//! Methods of calls and operations.

use super::{Call, LeaseStep, Operation, Outcome};

impl Call {
    /// The key of a call that reads or changes one key; `None` for scans, transactions and leases.
    pub fn key(&self) -> Option<&str> {
        match self {
            Call::Read { key }
            | Call::Write { key, .. }
            | Call::Cas { key, .. }
            | Call::Delete { key, .. }
            | Call::Append { key, .. } => Some(key),
            Call::Scan { .. } | Call::Txn { .. } | Call::Lease { .. } => None,
        }
    }

    /// Whether the call may change data.
    pub fn mutates(&self) -> bool {
        match self {
            Call::Read { .. } | Call::Scan { .. } => false,
            Call::Write { .. } | Call::Cas { .. } | Call::Delete { .. } | Call::Append { .. } => true,
            Call::Txn { keys } => keys.iter().any(|key| key.value.is_some()),
            Call::Lease { step, .. } => *step == LeaseStep::Attach,
        }
    }

    /// The value that a call writes or appends to its only key.
    pub fn value(&self) -> Option<&str> {
        match self {
            Call::Write { value, .. } | Call::Cas { value, .. } | Call::Append { value, .. } => Some(value),
            Call::Read { .. }
            | Call::Delete { .. }
            | Call::Scan { .. }
            | Call::Txn { .. }
            | Call::Lease { .. } => None,
        }
    }
}

impl Operation {
    /// Whether the operation ended before `other` was invoked. Equal times count as concurrent, because a
    /// coarse clock must not cause a false violation.
    pub fn precedes(&self, other: &Operation) -> bool {
        self.ended.is_some_and(|ended| ended < other.invoked)
    }

    /// Whether the outcome is unknown, so that the operation may take effect at any time after its
    /// invocation.
    pub fn is_open(&self) -> bool {
        self.call.mutates()
            && (self.ended.is_none() || matches!(self.outcome, Outcome::Unknown { .. }))
            && !matches!(self.outcome, Outcome::Fail { .. })
    }
}
