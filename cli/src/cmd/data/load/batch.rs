//! Writes many keys in few transactions.

use nezha_api::errors::Reason;
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{KeyValue, PutRequest, RequestOp, TxnRequest};
use nezha_client::{Client, ClientError};

/// Maximum size of a transaction with several puts, in bytes.
const TXN_BYTES_MAX: usize = 4 << 20;
/// Number of concurrent requests about leases.
pub const CONCURRENT_LEASES: usize = 64;

/// Returns the size of a key and its value.
pub fn pair_bytes(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len()
}

/// Writes the first pairs in one transaction, and returns their number. Halves the transaction while it is
/// too large or is refused, so that an [`is_key_error`] refers to the first pair.
pub async fn write_first(client: &Client, mut pairs: &[KeyValue]) -> Result<usize, ClientError> {
    loop {
        if pairs.len() == 1 || pairs.iter().map(pair_bytes).sum::<usize>() <= TXN_BYTES_MAX {
            match client.txn(puts(pairs)).await {
                Err(error) if pairs.len() > 1 && is_key_error(&error) => {}
                result => return result.map(|_| pairs.len()),
            }
        }
        pairs = &pairs[..pairs.len() / 2];
    }
}

fn puts(pairs: &[KeyValue]) -> TxnRequest {
    let put = |pair: &KeyValue| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: pair.key.clone(),
            value: pair.value.clone(),
            lease: pair.lease,
            ..PutRequest::default()
        })),
    };
    TxnRequest {
        success: pairs.iter().map(put).collect(),
        ..TxnRequest::default()
    }
}

/// Whether one key of a transaction, or the number of its keys, has caused the error.
pub fn is_key_error(error: &ClientError) -> bool {
    matches!(
        error.reason(),
        Some(
            Reason::LeaseNotFound
                | Reason::KeyTooLarge
                | Reason::ValueTooLarge
                | Reason::InvalidRequest
                | Reason::LimitExceeded
                | Reason::PermissionDenied
        )
    )
}
