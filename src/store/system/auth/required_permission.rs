//! Works out which permissions a request needs.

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

/// A permission that a request requires. An empty list admits any user. The role `root` has all permissions.
#[derive(Debug, Clone)]
pub enum RequiredPermission {
    /// The request needs no user.
    Nothing,
    /// Like `Nothing`, for the login of this user.
    Login(String),
    /// The caller must have the role `root`.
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

impl RequiredPermission {
    /// Returns the permission for a read. `key` and `range_end` are as in etcd's requests.
    pub fn read(key: &Bytes, range_end: &Bytes) -> Self {
        RequiredPermission::Keys(Action::Read, key_range(key, range_end))
    }

    /// Returns the permissions for a write. `reads`: it also returns or compares the previous state.
    pub fn write(key: &Bytes, range_end: &Bytes, reads: bool) -> Vec<Self> {
        let mut required = vec![RequiredPermission::Keys(Action::Write, key_range(key, range_end))];
        required.extend(reads.then(|| RequiredPermission::read(key, range_end)));
        required
    }

    /// Returns the permissions for a put; see [`RequiredPermission::write`].
    pub fn put(key: &Bytes, lease: i64, reads: bool) -> Vec<Self> {
        let mut required = RequiredPermission::write(key, &Bytes::new(), reads);
        required.extend((lease != 0).then_some(RequiredPermission::Lease(Action::Write, lease)));
        required
    }

    /// Replaces the keys by copies, so that they do not keep the values of their request in memory.
    pub fn copy_keys(&mut self) {
        if let RequiredPermission::Keys(_, range) = self {
            for bound in [&mut range.start, &mut range.end] {
                *bound = bound.as_ref().map(|key| Bytes::copy_from_slice(key));
            }
        }
    }

    /// Returns the permissions for a delete. With `prev_kv`, it also reads the keys.
    pub fn delete(delete: &DeleteRangeRequest) -> Vec<Self> {
        RequiredPermission::write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Returns the permissions for all comparisons and both branches of a transaction, at every depth.
    pub fn txn(txn: &TxnRequest) -> Vec<Self> {
        let compares = txn.compare.iter();
        let mut required = Vec::from_iter(
            compares.map(|compare| RequiredPermission::read(&compare.key, &compare.range_end)),
        );
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(TxnOperation::RequestRange(range)) => {
                    required.push(RequiredPermission::read(&range.key, &range.range_end))
                }
                Some(TxnOperation::RequestPut(put)) => {
                    required.extend(RequiredPermission::put(&put.key, put.lease, put.prev_kv))
                }
                Some(TxnOperation::RequestDeleteRange(delete)) => {
                    required.extend(RequiredPermission::delete(delete))
                }
                Some(TxnOperation::RequestTxn(_)) if planted!("nested-branch-unchecked") => {}
                Some(TxnOperation::RequestTxn(nested)) => required.extend(RequiredPermission::txn(nested)),
                None => {}
            }
        }
        required
    }
}

/// Returns the permissions for a request in the log. `records` has the keys of its puts.
pub(crate) fn required_permissions(request: &Request, records: &[RecordRef]) -> Vec<RequiredPermission> {
    match request {
        Request::Txn(txn) => of_logged_txn(txn, records),
        Request::LeaseGrant(_) => Vec::new(),
        Request::LeaseRevoke(revoke) => vec![RequiredPermission::Lease(Action::Write, revoke.id)],
        _ => vec![RequiredPermission::Root],
    }
}

/// Like [`RequiredPermission::txn`], for the form that apply runs.
fn of_logged_txn(txn: &Txn, records: &[RecordRef]) -> Vec<RequiredPermission> {
    let compares = txn.compare.iter().flat_map(|compare| &compare.compare);
    let mut required =
        Vec::from_iter(compares.map(|compare| RequiredPermission::read(&compare.key, &compare.range_end)));
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.operation {
            Some(Operation::Range(range)) => {
                required.push(RequiredPermission::read(&range.key, &range.range_end))
            }
            Some(Operation::Put(put)) => {
                // Apply reports a missing record.
                if let Some(record) = records.get(put.position as usize) {
                    required.extend(RequiredPermission::put(&record.key, put.lease, put.prev_kv));
                }
            }
            Some(Operation::DeleteRange(delete)) => required.extend(RequiredPermission::delete(delete)),
            Some(Operation::SetDeadline(set)) => {
                required.extend(RequiredPermission::write(&set.key, &set.range_end, false));
            }
            Some(Operation::Txn(_)) if planted!("nested-branch-unchecked") => {}
            Some(Operation::Txn(nested)) => required.extend(of_logged_txn(nested, records)),
            None => {}
        }
    }
    required
}
