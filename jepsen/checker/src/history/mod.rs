//! History of a run: client operations with their results, watches, and injected faults.
//!
//! Workloads record it, and checkers and reports use it. Times are nanoseconds since the start of the run, on
//! one monotonic clock.

mod call;
mod error;
pub mod jsonl;
mod watch;

pub use error::ReadError;
pub use watch::{Canceled, Event, Filter, Update, Watch};

use serde::{Deserialize, Serialize};

/// History of a run: operations and watches in the order of invocation, faults in the order of their start.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// Operations of all clients. A finding refers to them by their positions.
    pub operations: Vec<Operation>,
    /// Watches with their updates.
    pub watches: Vec<Watch>,
    /// Injected faults and unexpected exits.
    pub faults: Vec<Fault>,
}

/// An operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Number of the client, which runs one operation at a time. After an unknown outcome, it continues with
    /// a new number.
    pub process: u64,
    /// Time before the request was sent.
    pub invoked: u64,
    /// Time after the response or the timeout; `None` if the history ended before.
    pub ended: Option<u64>,
    /// The called member; empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub endpoint: String,
    /// The request that the client has sent.
    pub call: Call,
    /// Whether the call succeeded, failed, or has an unknown outcome.
    pub outcome: Outcome,
}

/// A call. Keys are UTF-8. Values are names of values: in histories of this harness, each write has a unique
/// name, which determines the bytes of the value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the names describe the fields")]
pub enum Call {
    /// Reads one key.
    Read { key: String },
    /// Writes one key unconditionally.
    Write { key: String, value: String },
    /// Writes one key if the condition is met.
    Cas {
        key: String,
        expected: Expected,
        value: String,
    },
    /// Deletes one key, if the condition is met.
    Delete { key: String, expected: Option<Expected> },
    /// Appends to the value of one key; an absent key counts as empty. Only in histories of other stores.
    Append { key: String, value: String },
    /// Reads `[start, end)` in key order at one revision; an empty end is the end of the key space.
    Scan {
        start: String,
        end: String,
        reverse: bool,
        limit: u64,
    },
    /// Compares, writes and reads keys in one transaction. No other call changes these keys.
    Txn { keys: Vec<TxnKey> },
    /// One step of a client that keeps a key with a lease. No other call changes this key.
    Lease { key: String, step: LeaseStep },
}

/// A key of a transaction. The transaction reads all its keys at its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnKey {
    /// The whole key, as UTF-8 text.
    pub key: String,
    /// Expected `mod_revision`; 0 if the key must not exist. The transaction writes only if all its keys are
    /// as expected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<u64>,
    /// Name of the new value, if the transaction writes the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// Step of a client that keeps a key with a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeaseStep {
    /// Grants a lease, and writes the key with it. The name of the value starts with the key.
    Attach,
    /// Renews the lease.
    KeepAlive,
    /// Reads the key.
    Read,
}

/// Condition of a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Expected {
    /// The key does not exist.
    Absent,
    /// The key has this `mod_revision`.
    Revision(u64),
    /// The key has this value.
    Value(String),
}

/// Outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "`why` is text for reports")]
pub enum Outcome {
    /// The operation succeeded.
    Ok {
        // Histories on disk have this name.
        #[serde(rename = "answer")]
        response: Response,
    },
    /// The operation failed and will never take effect.
    Fail { why: String },
    /// The operation may have taken effect, or may do so later.
    Unknown { why: String },
}

/// Response to a successful call. Revisions are `None` if the history does not contain them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the names describe the fields")]
pub enum Response {
    /// Response to a read. It reflects all writes up to revision `at`, and possibly newer ones.
    Read { found: Option<Found>, at: Option<u64> },
    /// A write or append took effect at this revision.
    Written { revision: Option<u64> },
    /// A delete took effect at this revision. If the key did not exist, nothing changed, and it is the
    /// revision of an earlier write.
    Deleted { existed: bool, revision: Option<u64> },
    /// The condition was not met at `revision`, and nothing changed. `current` is the revision of the key, 0
    /// if it is absent.
    Refused {
        current: Option<u64>,
        revision: Option<u64>,
    },
    /// Response to a scan: the state at exactly this revision. `more` means that the limit ended the scan.
    Rows {
        rows: Vec<Row>,
        at: Option<u64>,
        more: bool,
    },
    /// Response to a transaction: its keys at its end, and the revision of the store. If it has not
    /// succeeded, it wrote nothing.
    Txn {
        succeeded: bool,
        found: Vec<Option<Found>>,
        revision: u64,
    },
    /// Shortest time for which the key exists after the invocation, in milliseconds; `None` if the key or its
    /// lease has ended.
    Lease { exists_ms: Option<u64> },
}

/// Value of a key in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Name of the value.
    pub value: String,
    /// Revisions and version of the key; `None` if the history does not contain them.
    #[serde(default)]
    pub stamp: Option<Stamp>,
}

/// A row of a scan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The whole key, as UTF-8 text.
    pub key: String,
    /// Name of the value.
    pub value: String,
    /// Revisions and version of the key; `None` if the history does not contain them.
    #[serde(default)]
    pub stamp: Option<Stamp>,
}

/// The revisions and the version of a key, as in etcd's `KeyValue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// `create_revision`: revision of the first write since the key was absent.
    pub created: u64,
    /// `mod_revision`: revision of the last write.
    pub revision: u64,
    /// Number of writes since the creation, from 1.
    pub version: u64,
}

/// An injected fault, or an unexpected exit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Kind, such as `kill` or `partition`: see `nezha-jepsen list`.
    pub kind: String,
    /// Names of the affected members.
    pub members: Vec<String>,
    /// Text for reports, such as the parameters of the fault; may be empty.
    pub detail: String,
    /// Start of the fault, before its first effect.
    pub began: u64,
    /// End of the fault; `None` if it was active until the end of the run.
    pub ended: Option<u64>,
}
