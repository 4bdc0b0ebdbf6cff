use bytes::Bytes;

use crate::client::call::CallKind;
use crate::client::{Client, ClientError};
use crate::etcd::request_op::Request as Operation;
use crate::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use crate::v1::TxnServiceMethods;

impl Client {
    /// Runs a transaction atomically. Returns when its writes are durable on a majority.
    ///
    /// Errors: as [`Client::put`].
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let mut operations = request.success.iter().chain(&request.failure);
        let only_reads =
            operations.all(|operation| matches!(operation.request, Some(Operation::RequestRange(_))));
        let kind = if only_reads {
            CallKind::Read
        } else {
            CallKind::Write
        };
        self.call_unary(kind, TxnServiceMethods::TXN, request).await
    }

    /// Reads a range of keys; see [`prefix_range`]. For large ranges, use [`Client::scan`].
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        let kind = if request.serializable {
            CallKind::StaleRead
        } else {
            CallKind::Read
        };
        self.call_unary(kind, TxnServiceMethods::RANGE, request).await
    }

    /// Deletes a range of keys atomically; see [`prefix_range`].
    ///
    /// Errors: as [`Client::put`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ClientError> {
        self.call_unary(CallKind::Write, TxnServiceMethods::DELETE_RANGE, request)
            .await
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
