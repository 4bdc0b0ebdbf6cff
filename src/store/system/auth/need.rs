//! The permissions that requests need.

use bytes::Bytes;
use nezha_api::etcd::permission::Type;
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::{DeleteRangeRequest, TxnRequest};
use nezha_api::log::Txn;
use nezha_api::log::operation::Operation;
use nezha_api::log::request::Request;
use nezha_vlog::RecordRef;

use crate::index::ScanRange;
use crate::txn::key_range;

/// The kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Reads, counts, compares or watches them.
    Read,
    /// Puts or deletes them.
    Write,
}

impl Action {
    pub(super) fn is_allowed_by(self, permission: Type) -> bool {
        permission == Type::Readwrite || (permission == Type::Read) == (self == Action::Read)
    }
}

/// A permission that a request needs. A request with an empty list needs any user. The role `root` has all.
#[derive(Debug, Clone)]
pub enum Need {
    /// The request needs no user.
    Nothing,
    /// Like `Nothing`, for the login of this user.
    Login(String),
    /// The role `root`.
    Root,
    /// The caller must be this user.
    User(String),
    /// The caller must have this role.
    Role(String),
    /// All keys of a range, whether they exist or not.
    Keys(Action, ScanRange),
    /// All keys that are attached to a lease.
    Lease(Action, i64),
}

impl Need {
    /// Returns the need of a read. `key` and `range_end` are as in etcd's requests.
    pub fn read(key: &Bytes, range_end: &Bytes) -> Self {
        Need::Keys(Action::Read, key_range(key, range_end))
    }

    /// Returns the needs of a write. `reads`: it also returns or compares the previous state.
    pub fn write(key: &Bytes, range_end: &Bytes, reads: bool) -> Vec<Self> {
        let mut needs = vec![Need::Keys(Action::Write, key_range(key, range_end))];
        needs.extend(reads.then(|| Need::read(key, range_end)));
        needs
    }

    /// Returns the needs of a put; see [`Need::write`].
    pub fn put(key: &Bytes, lease: i64, reads: bool) -> Vec<Self> {
        let mut needs = Need::write(key, &Bytes::new(), reads);
        needs.extend((lease != 0).then_some(Need::Lease(Action::Write, lease)));
        needs
    }

    /// Replaces the keys by copies, so that they do not keep the values of their request in memory.
    pub fn copy_keys(&mut self) {
        if let Need::Keys(_, range) = self {
            for bound in [&mut range.start, &mut range.end] {
                *bound = bound.as_ref().map(|key| Bytes::copy_from_slice(key));
            }
        }
    }

    /// Returns the needs of a delete.
    pub fn delete(delete: &DeleteRangeRequest) -> Vec<Self> {
        Need::write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Returns the needs of all comparisons and both branches of a transaction, at every depth.
    pub fn txn(txn: &TxnRequest) -> Vec<Self> {
        let compares = txn.compare.iter();
        let mut needs = Vec::from_iter(compares.map(|compare| Need::read(&compare.key, &compare.range_end)));
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(TxnOperation::RequestRange(range)) => {
                    needs.push(Need::read(&range.key, &range.range_end))
                }
                Some(TxnOperation::RequestPut(put)) => {
                    needs.extend(Need::put(&put.key, put.lease, put.prev_kv))
                }
                Some(TxnOperation::RequestDeleteRange(delete)) => needs.extend(Need::delete(delete)),
                Some(TxnOperation::RequestTxn(_)) if planted!("nested-branch-unchecked") => {}
                Some(TxnOperation::RequestTxn(nested)) => needs.extend(Need::txn(nested)),
                None => {}
            }
        }
        needs
    }
}

/// Returns the needs of a request in the log. `records` has the keys of its puts.
pub(crate) fn of_request(request: &Request, records: &[RecordRef]) -> Vec<Need> {
    match request {
        Request::Txn(txn) => of_logged_txn(txn, records),
        Request::LeaseGrant(_) => Vec::new(),
        Request::LeaseRevoke(revoke) => vec![Need::Lease(Action::Write, revoke.id)],
        _ => vec![Need::Root],
    }
}

/// Like [`Need::txn`], for the form that apply runs.
fn of_logged_txn(txn: &Txn, records: &[RecordRef]) -> Vec<Need> {
    let compares = txn.compare.iter().flat_map(|compare| &compare.compare);
    let mut needs = Vec::from_iter(compares.map(|compare| Need::read(&compare.key, &compare.range_end)));
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.operation {
            Some(Operation::Range(range)) => needs.push(Need::read(&range.key, &range.range_end)),
            Some(Operation::Put(put)) => {
                // Apply reports a missing record.
                if let Some(record) = records.get(put.position as usize) {
                    needs.extend(Need::put(&record.key, put.lease, put.prev_kv));
                }
            }
            Some(Operation::DeleteRange(delete)) => needs.extend(Need::delete(delete)),
            Some(Operation::Txn(_)) if planted!("nested-branch-unchecked") => {}
            Some(Operation::Txn(nested)) => needs.extend(of_logged_txn(nested, records)),
            None => {}
        }
    }
    needs
}
