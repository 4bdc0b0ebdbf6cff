//! Encodes and decodes the commands in the Raft log.
//!
//! Each write of keys is a transaction. A transaction that only puts or deletes one key has a compact form without a request.
//! Other commands have a request: the feature level that it needs (u32, little-endian), then a `nezha.log.v1.Request`.

pub mod feature_level;

use std::borrow::Cow;
use std::sync::LazyLock;

use bytes::Bytes;
use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::{self, DeleteRangeRequest, RangeRequest};
use nezha_api::log::operation::Operation;
use nezha_api::log::request::Request;
use nezha_api::log::{self, Put, Txn};
use nezha_vlog::{Command, RecordRef};
use prost::Message;

use super::index::IndexError;
use super::txn::{CommandResult, OperationResult, RangeRead};
use crate::KEY_BYTES_MAX;

/// Length of the feature level at the start of a request.
const LEVEL_BYTES: usize = size_of::<u32>();

/// The request that the compact form of a put stands for.
static PLAIN_PUT: LazyLock<Request> = LazyLock::new(|| {
    Request::Txn(single_key_txn(
        &Bytes::new(),
        Operation::Put(Put::default()),
        None,
    ))
});

/// Returns the command for a request without values.
pub fn request(request: Request) -> Command {
    encode(request, &[])
}

/// Returns the command for a transaction, with the key and the value of each of its puts.
pub fn txn(txn: Txn, values: &[(Bytes, Bytes)]) -> Command {
    if let ([], [only], []) = (&*txn.compare, &*txn.success, &*txn.failure) {
        match (&only.operation, values) {
            (Some(Operation::Put(put)), [(key, value)]) if *put == Put::default() => {
                return Command::put(key, value);
            }
            (Some(only @ Operation::DeleteRange(delete)), [])
                if *only == delete_key(&delete.key) && delete.key.len() as u64 <= KEY_BYTES_MAX =>
            {
                return Command::delete(&delete.key);
            }
            _ => {}
        }
    }
    encode(Request::Txn(txn), values)
}

/// Returns the command for a put. `precondition`: the `mod_revision` that the key must have; 0 if it must not exist.
pub fn put(key: Bytes, value: Bytes, lease: i64, precondition: Option<u64>) -> Command {
    let put = Operation::Put(Put {
        lease,
        ..Put::default()
    });
    txn(single_key_txn(&key, put, precondition), &[(key, value)])
}

/// Returns the command for a delete of one key. `precondition`: as in [`put`].
pub fn delete(key: &Bytes, precondition: Option<u64>) -> Command {
    txn(single_key_txn(key, delete_key(key), precondition), &[])
}

/// Result of a command from [`put`] or [`delete`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteResult {
    /// False if the precondition failed; nothing was written then.
    pub succeeded: bool,
    /// The key existed and was deleted.
    pub deleted: bool,
    /// `mod_revision` of the key after the command; 0 if it does not exist.
    pub mod_revision: u64,
    /// Revision of the store after the command.
    pub revision: u64,
}

impl From<&CommandResult> for WriteResult {
    fn from(result: &CommandResult) -> Self {
        let only = result.txn.operations.first();
        let mod_revision = match only {
            Some(OperationResult::Put { revision, .. }) => *revision,
            Some(OperationResult::Range {
                read: RangeRead::Done(read),
                ..
            }) => read.pairs.first().map_or(0, |(_, entry)| entry.mod_revision),
            _ => 0,
        };
        WriteResult {
            succeeded: result.txn.succeeded,
            deleted: matches!(only, Some(OperationResult::DeleteRange { deleted: 1, .. })),
            mod_revision,
            revision: result.revision,
        }
    }
}

fn delete_key(key: &Bytes) -> Operation {
    Operation::DeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    })
}

/// Returns a transaction that runs `write`. If the precondition fails, it reads the `mod_revision` of `key` instead.
fn single_key_txn(key: &Bytes, write: Operation, precondition: Option<u64>) -> Txn {
    let list = |operation| vec![log::Operation { operation }];
    let mut txn = Txn {
        success: list(Some(write)),
        ..Txn::default()
    };
    if let Some(mod_revision) = precondition {
        let compare = Some(etcd::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(mod_revision.cast_signed())),
            range_end: Bytes::new(),
        });
        txn.compare = vec![log::Compare {
            compare,
            values: None,
        }];
        txn.failure = list(Some(Operation::Range(RangeRequest {
            key: key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        })));
    }
    txn
}

fn encode(request: Request, values: &[(Bytes, Bytes)]) -> Command {
    let mut bytes = Vec::with_capacity(LEVEL_BYTES + request.encoded_len());
    bytes.extend(feature_level::needed_by(&request).to_le_bytes());
    request.encode(&mut bytes);
    Command::with_request(&bytes, values)
}

/// Returns the feature level that a command with this request needs.
pub fn needed_level(request: &[u8]) -> u32 {
    let level = request.first_chunk().copied();
    level.map_or(feature_level::FIRST, u32::from_le_bytes)
}

/// Returns the request of the command at `log_index`. Errors: `UnsupportedLevel`, `UnknownRequest`.
pub(super) fn decode(
    request: &Bytes,
    records: &[RecordRef],
    log_index: u64,
) -> Result<Cow<'static, Request>, IndexError> {
    if let ([], [record]) = (&request[..], records) {
        if !record.is_delete {
            return Ok(Cow::Borrowed(&PLAIN_PUT));
        }
        let delete = single_key_txn(&record.key, delete_key(&record.key), None);
        return Ok(Cow::Owned(Request::Txn(delete)));
    }
    feature_level::check("a log entry", needed_level(request))?;
    let message = request.slice(LEVEL_BYTES.min(request.len())..);
    match log::Request::decode(message.clone()).map(|decoded| decoded.request) {
        // The decoder skips unknown fields, which then makes the request shorter.
        Ok(Some(decoded)) if decoded.encoded_len() == message.len() => Ok(Cow::Owned(decoded)),
        _ => Err(IndexError::UnknownRequest { log_index }),
    }
}
