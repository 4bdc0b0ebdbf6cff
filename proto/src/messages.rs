//! Convenience methods on the generated messages, such as constructors for common etcd requests.

use std::ops::Range;

use bytes::Bytes;

use crate::etcd::compare::{CompareTarget, TargetUnion};
use crate::etcd::request_op::Request;
use crate::etcd::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest};
use crate::v1::batch_operation::Operation;
use crate::v1::{BatchWriteRequest, GcLevel, GcStatusResponse, KeyRange, Member};

impl GcLevel {
    /// Returns the bytes of the level's current values, without the history.
    pub fn current_bytes(&self) -> u64 {
        self.live_bytes.saturating_sub(self.history_bytes)
    }
}

impl GcStatusResponse {
    /// Returns the bytes of the current values in log and value files, without the history.
    pub fn current_bytes(&self) -> u64 {
        self.live_bytes.saturating_sub(self.history_bytes())
    }

    /// Returns the bytes that log and value files keep for the history.
    pub fn history_bytes(&self) -> u64 {
        self.history.map_or(0, |history| history.value_bytes)
    }

    /// Returns the bytes that the running GC job has yet to add to `level`; 0 if it writes to another level.
    pub fn incoming_bytes(&self, level: u32) -> u64 {
        if self.job.as_ref().is_none_or(|job| job.output_level != level) {
            return 0;
        }
        let sealed: u64 = self.levels.iter().map(|level| level.bytes).sum();
        self.file_bytes.saturating_sub(sealed + self.active_bytes())
    }
}

impl Member {
    /// Whether the member was added through the etcd API, and has not joined yet. It has no client address.
    pub fn is_unstarted(&self) -> bool {
        !self.voter && self.client_endpoint.is_empty()
    }
}

impl KeyRange {
    /// Returns the range of all keys that start with `prefix`, which must not be empty.
    pub fn prefix(prefix: impl Into<Bytes>) -> KeyRange {
        KeyRange {
            prefix: prefix.into(),
            ..KeyRange::default()
        }
    }

    /// Returns a range such as `"a".."c"`. An empty bound is open, and `"\0"..""` selects all keys.
    pub fn between(keys: Range<impl Into<Bytes>>) -> KeyRange {
        KeyRange {
            prefix: Bytes::new(),
            start: keys.start.into(),
            end: keys.end.into(),
        }
    }
}

impl BatchWriteRequest {
    /// Whether the cluster must have [`DEADLINES_LEVEL`](crate::DEADLINES_LEVEL) for this batch.
    pub fn needs_deadlines(&self) -> bool {
        let mut operations = self.operations.iter().flat_map(|only| &only.operation);
        operations.any(|operation| match operation {
            Operation::Put(put) => put.expiry.is_some(),
            Operation::Delete(_) | Operation::Check(_) => false,
            Operation::SetDeadline(_) | Operation::Count(_) | Operation::DeleteRange(_) => true,
        })
    }
}

impl TxnRequest {
    /// Returns a transaction that runs `success` if all comparisons are true, and otherwise nothing.
    pub fn when(compare: impl Into<Vec<Compare>>, success: impl Into<Vec<RequestOp>>) -> TxnRequest {
        TxnRequest {
            compare: compare.into(),
            success: success.into(),
            failure: Vec::new(),
        }
    }
}

impl Compare {
    /// Returns a comparison that is true if `key` was last written at `revision`; 0: if it does not exist.
    pub fn mod_revision_is(key: impl Into<Bytes>, revision: u64) -> Compare {
        Compare {
            key: key.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision.cast_signed())),
            ..Compare::default()
        }
    }

    /// Returns a comparison that is true if `key` was created at `revision`; 0: if it does not exist.
    pub fn create_revision_is(key: impl Into<Bytes>, revision: u64) -> Compare {
        Compare {
            key: key.into(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(revision.cast_signed())),
            ..Compare::default()
        }
    }
}

impl RequestOp {
    /// Returns an operation that writes a key without a lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
        let request = Some(Request::RequestPut(PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        }));
        RequestOp { request }
    }

    /// Returns an operation that deletes the keys from `start` up to `end`, which is excluded. An empty `end`
    /// selects only `start`, and one zero byte selects all keys from `start` on.
    pub fn delete_range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> RequestOp {
        let request = Some(Request::RequestDeleteRange(DeleteRangeRequest {
            key: start.into(),
            range_end: end.into(),
            prev_kv: false,
        }));
        RequestOp { request }
    }
}

impl WatchCreateRequest {
    /// Returns a request for the changes of all keys with `prefix`, from `start_revision` on; 0: from now on.
    pub fn prefix(prefix: impl AsRef<[u8]>, start_revision: u64) -> WatchCreateRequest {
        let (key, range_end) = prefix_range(prefix.as_ref());
        WatchCreateRequest {
            key,
            range_end,
            start_revision: start_revision.cast_signed(),
            ..WatchCreateRequest::default()
        }
    }
}

/// Returns the `key` and the `range_end` that select all keys with this prefix. An empty prefix selects all
/// keys.
pub fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    // The first possible key; as an end, it means no upper bound.
    let zero = Bytes::from_static(b"\0");
    let key = if prefix.is_empty() {
        zero.clone()
    } else {
        Bytes::copy_from_slice(prefix)
    };
    // The end is the first key after all keys with the prefix.
    let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        }
        None => zero,
    };
    (key, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ranges_end_after_the_last_key_with_the_prefix() {
        let cases: [(&[u8], &[u8], &[u8]); 5] = [
            (b"user/", b"user/", b"user0"),
            (b"a\xff\xff", b"a\xff\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
            (b"\0", b"\0", b"\x01"),
            (b"", b"\0", b"\0"),
        ];
        for (prefix, key, end) in cases {
            let (found_key, found_end) = prefix_range(prefix);
            assert_eq!((&found_key[..], &found_end[..]), (key, end), "{prefix:?}");
        }
    }
}
