//! Encodes and decodes the commands in the Raft log.
//!
//! Every write to keys is a transaction. The common case, a put or delete of one key without a user, a tag
//! or a time, has a compact form without a request. In all other commands, the bytes that the log calls the
//! request consist of:
//!
//! ```text
//! length of the header (varint; 0: none), `nezha.log.v1.Header`, `nezha.log.v1.Request`
//! ```
//!
//! A plain put with a tag or a time has only the header.

use std::borrow::Cow;
use std::mem::take;
use std::sync::LazyLock;

use bytes::Bytes;
use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::{self, DeleteRangeRequest, RangeRequest};
use nezha_api::log::operation::Operation;
use nezha_api::log::request::Request;
use nezha_api::log::{self, Header, Import, Put, TokenKey, Txn, WriteTag};
use nezha_api::v1::ImportRequest;
use nezha_vlog::{Command, Entry, Payload, RecordRef};
use prost::Message;

use super::index::IndexError;
use super::txn::{CommandResult, OperationResult, RangeRead};
use crate::index::KEY_BYTES_MAX;
use crate::index::feature_level;
use crate::system::auth::{Caller, token_key};

/// The request that the compact form of a put stands for.
static PLAIN_PUT: LazyLock<Request> = LazyLock::new(|| {
    Request::Txn(single_key_txn(
        &Bytes::new(),
        Operation::Put(Put::default()),
        None,
    ))
});

/// The fields of a command's header that depend on its call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Author {
    /// Apply checks the permissions of this caller.
    pub caller: Caller,
    /// Lets members recognize the write when they apply it. Needs [`feature_level::WRITE_IDS`].
    pub tag: Option<WriteTag>,
}

impl From<Caller> for Author {
    fn from(caller: Caller) -> Self {
        Self { caller, tag: None }
    }
}

impl From<&Header> for Author {
    fn from(header: &Header) -> Self {
        let caller = Caller {
            user_id: header.user_id,
            login_revision: header.login_revision,
        };
        Self {
            caller,
            tag: header.tag,
        }
    }
}

/// Returns the command for a request that a member makes itself. Apply does not check its permissions.
pub fn request(request: Request) -> Command {
    request_of(Caller::MEMBER, request)
}

/// Returns the command for a request of `author` without values.
pub fn request_of(author: impl Into<Author>, request: Request) -> Command {
    encode(author.into(), Some(request), &[])
}

/// Returns the command for a transaction, with the key and the value of each of its puts.
pub fn txn(author: impl Into<Author>, txn: Txn, values: &[(Bytes, Bytes)]) -> Command {
    let author = author.into();
    let is_compact = author == Caller::ANONYMOUS.into();
    if let ([], [only], []) = (&*txn.compare, &*txn.success, &*txn.failure) {
        match (&only.operation, values) {
            (Some(Operation::Put(put)), [(key, value)]) if *put == Put::default() => {
                if is_compact {
                    return Command::put(key, value);
                } else if author.tag.is_some() {
                    return encode(author, None, values);
                }
            }
            (Some(only @ Operation::DeleteRange(delete)), [])
                if is_compact
                    && *only == delete_key(&delete.key)
                    && delete.key.len() as u64 <= KEY_BYTES_MAX =>
            {
                return Command::delete(&delete.key);
            }
            _ => {}
        }
    }
    encode(author, Some(Request::Txn(txn)), values)
}

/// Returns the command for a put. `precondition`: the `mod_revision` that the key must have; 0 if it must not
/// exist.
pub fn put(
    author: impl Into<Author>,
    key: Bytes,
    value: Bytes,
    lease: i64,
    precondition: Option<u64>,
) -> Command {
    let put = Put {
        lease,
        ..Put::default()
    };
    put_with(author, key, value, put, precondition)
}

/// Like [`put`], with all options of a put.
pub fn put_with(
    author: impl Into<Author>,
    key: Bytes,
    value: Bytes,
    put: Put,
    precondition: Option<u64>,
) -> Command {
    let only = single_key_txn(&key, Operation::Put(put), precondition);
    txn(author, only, &[(key, value)])
}

/// Returns the command for a delete of one key. `precondition`: as in [`put`].
pub fn delete(author: impl Into<Author>, key: &Bytes, precondition: Option<u64>) -> Command {
    txn(author, single_key_txn(key, delete_key(key), precondition), &[])
}

/// Returns the command for a step of an import. Its keys and values become value records.
pub fn import(caller: Caller, mut request: ImportRequest, token_key: Option<TokenKey>) -> Command {
    let pairs = request.keys.iter_mut();
    let values = Vec::from_iter(pairs.map(|pair| (take(&mut pair.key), take(&mut pair.value))));
    let request = Some(request);
    encode(
        caller.into(),
        Some(Request::Import(Box::new(Import { request, token_key }))),
        &values,
    )
}

/// Adds the leader's time to an unsealed command, without copying its values. Needs
/// [`feature_level::V0_6`].
pub fn stamp(mut command: Command, time_ms: u64) -> Command {
    if command.request().is_empty() && !command.has_puts() {
        // The compact form of a delete cannot have a header.
        let key = Bytes::copy_from_slice(command.unsealed_keys().next().expect("a delete has a key"));
        let delete = single_key_txn(&key, delete_key(&key), None);
        command = request_of(Caller::ANONYMOUS, Request::Txn(delete));
    }
    let mut request = command.request();
    let mut header = Header::default();
    if !request.is_empty() {
        header = Header::decode_length_delimited(&mut request).expect("this build has encoded it");
    }
    header.feature_level = header.feature_level.max(feature_level::V0_6);
    header.time_ms = time_ms;
    let mut stamped = header.encode_length_delimited_to_vec();
    stamped.extend_from_slice(request);
    command.replace_request(&stamped);
    command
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

/// Returns a transaction that runs `write`. If the precondition fails, it reads the `mod_revision` of `key`
/// instead.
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
            ..log::Compare::default()
        }];
        txn.failure = list(Some(Operation::Range(RangeRequest {
            key: key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        })));
    }
    txn
}

/// `request`: `None` for a plain put with a tag.
fn encode(author: Author, request: Option<Request>, values: &[(Bytes, Bytes)]) -> Command {
    let Author { caller, tag } = author;
    let of_tag = tag.map(|_| feature_level::WRITE_IDS);
    let level = of_tag.max(request.as_ref().map(feature_level::needed_by));
    let header = Header {
        feature_level: level.filter(|level| *level > feature_level::FIRST).unwrap_or(0),
        user_id: caller.user_id,
        login_revision: caller.login_revision,
        tag,
        time_ms: 0,
    };
    Command::with_request(&encode_request(&header, request), values)
}

fn encode_request(header: &Header, request: Option<Request>) -> Vec<u8> {
    let request = log::Request { request };
    let mut bytes = Vec::with_capacity(1 + header.encoded_len() + request.encoded_len());
    header
        .encode_length_delimited(&mut bytes)
        .and_then(|()| request.encode(&mut bytes))
        .expect("a vector grows");
    bytes
}

/// Returns the header in the request of a command; the default if it has no valid one.
fn header_of(request: &[u8]) -> Header {
    // A plain put must not pay for an error of the decoder.
    let header = (!request.is_empty()).then(|| Header::decode_length_delimited(request));
    header.and_then(Result::ok).unwrap_or_default()
}

/// Returns the author of a command with this request.
pub fn author_of(request: &[u8]) -> Author {
    Author::from(&header_of(request))
}

/// Returns the feature level that a command needs. Its header states only the level of its request, because
/// compressed records describe themselves, and older releases refuse to decode them.
pub fn needed_level(command: &Command) -> u32 {
    let of_records = if command.has_compressed_values() {
        feature_level::COMPRESSION
    } else {
        feature_level::FIRST
    };
    header_of(command.request()).feature_level.max(of_records)
}

/// Decodes the request of the command at `log_index`, which is not in the compact form.
///
/// Errors: `UnsupportedLevel`; `UnknownRequest` if header or request have a field that this build does not
/// know.
pub fn decode_request(bytes: &Bytes, log_index: u64) -> Result<(Header, Request), IndexError> {
    decode_parts(bytes, log_index).map(|(header, request)| (header, request.into_owned()))
}

fn decode_parts(bytes: &Bytes, log_index: u64) -> Result<(Header, Cow<'static, Request>), IndexError> {
    let unknown = || IndexError::UnknownRequest { log_index };
    let header = Header::decode_length_delimited(&bytes[..]).map_err(|_| unknown())?;
    feature_level::check("a log entry", header.feature_level)?;
    // The decoder skips unknown fields, which then makes a message shorter.
    let header_len = prost::length_delimiter_len(header.encoded_len()) + header.encoded_len();
    if (header.tag.is_some() || header.time_ms > 0) && header_len == bytes.len() {
        return Ok((header, Cow::Borrowed(&PLAIN_PUT)));
    }
    let mut rest = bytes.clone();
    let request = Header::decode_length_delimited(&mut rest).and_then(|_| log::Request::decode(rest));
    let request = request.ok().and_then(|decoded| decoded.request);
    let request = request.filter(|request| header_len + request.encoded_len() == bytes.len());
    Ok((header, Cow::Owned(request.ok_or_else(unknown)?)))
}

/// Removes a private key of tokens from an entry with values, for a backup. Errors: as [`decode_request`].
pub fn redact(entry: &mut Entry) -> Result<(), IndexError> {
    let log_index = entry.log_id.index;
    if let Payload::Command(command) = &mut entry.payload
        && header_of(command.request()).feature_level >= feature_level::V0_3
    {
        let (header, mut request) = decode_request(&Bytes::copy_from_slice(command.request()), log_index)?;
        if token_key::redact_request(&mut request) {
            *command = command.with_other_request(&encode_request(&header, Some(request)));
        }
    }
    Ok(())
}

/// A request with its header.
pub(super) type DecodedCommand = (Header, Cow<'static, Request>);

/// Decodes the command at `log_index`. Errors: `UnsupportedLevel`, `UnknownRequest`.
pub(super) fn decode(
    request: &Bytes,
    records: &[RecordRef],
    log_index: u64,
) -> Result<DecodedCommand, IndexError> {
    if let ([], [record]) = (&request[..], records) {
        if !record.is_delete {
            return Ok((Header::default(), Cow::Borrowed(&PLAIN_PUT)));
        }
        let delete = single_key_txn(&record.key, delete_key(&record.key), None);
        return Ok((Header::default(), Cow::Owned(Request::Txn(delete))));
    }
    decode_parts(request, log_index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_writes_have_neither_header_nor_request() {
        // The counts of the command (6 bytes), the header of the record (24), key and value.
        assert_eq!(
            put(Caller::ANONYMOUS, "key".into(), "value".into(), 0, None).size(),
            6 + 24 + 3 + 5
        );
        assert_eq!(delete(Caller::ANONYMOUS, &"key".into(), None).size(), 6 + 24 + 3);
    }

    #[test]
    fn a_plain_put_with_a_tag_has_only_a_header() {
        let tag = Some(WriteTag {
            client: 7,
            sequence: 1,
            member: 0,
        });
        let author = Author {
            tag,
            ..Author::default()
        };
        let command = put(author, "key".into(), "value".into(), 0, None);
        let request = Bytes::copy_from_slice(command.request());
        assert_eq!(
            (request.len(), needed_level(&command)),
            (16, feature_level::WRITE_IDS)
        );
        assert_eq!(author_of(&request), author);
        assert_eq!(decode_request(&request, 1).unwrap().1, *PLAIN_PUT);
        assert!(
            decode_request(&Bytes::from_static(&[0]), 1).is_err(),
            "without a tag"
        );
    }

    #[test]
    fn only_a_command_with_a_compressed_value_needs_the_level_of_compression() {
        let level = |len| {
            let command = put(Caller::ANONYMOUS, "key".into(), vec![7; len].into(), 0, None);
            needed_level(&command.compress(nezha_vlog::Codec::Lz4))
        };
        assert_eq!(
            (level(10), level(1000)),
            (feature_level::FIRST, feature_level::COMPRESSION)
        );
    }

    #[test]
    fn a_stamp_changes_neither_author_nor_request_nor_values() {
        let key = Bytes::from("key");
        let plain_delete = Request::Txn(single_key_txn(&key, delete_key(&key), None));
        for caller in [Caller::ANONYMOUS, Caller::MEMBER] {
            for (command, expected, values) in [
                (put(caller, key.clone(), "value".into(), 0, None), &*PLAIN_PUT, 1),
                (delete(caller, &key, None), &plain_delete, 0),
            ] {
                let stamped = stamp(command, u64::MAX).seal(1);
                let received = Command::from_bytes(stamped.as_bytes().clone()).unwrap();
                let (header, request) = decode_request(&received.request().to_vec().into(), 1).unwrap();
                assert_eq!((header.time_ms, &request), (u64::MAX, expected));
                assert_eq!(Author::from(&header), caller.into());
                assert_eq!(needed_level(&received), feature_level::V0_6);
                assert_eq!(received.key_value_bytes(), values * 8);
            }
        }
    }

    #[test]
    fn the_header_is_optional() {
        assert_eq!(
            request_of(Caller::ANONYMOUS, Request::Compact(7)).request(),
            [0, 0x48, 7]
        );
        for (bytes, feature_level) in [(&[0, 0x48, 7][..], 0), (&[2, 0x08, 3, 0x48, 7], 3)] {
            let decoded = decode_request(&Bytes::copy_from_slice(bytes), 1).unwrap();
            assert_eq!(
                decoded,
                (
                    Header {
                        feature_level,
                        ..Header::default()
                    },
                    Request::Compact(7)
                )
            );
        }
    }
}
