//! Writes many keys in few transactions.

use nezha_api::errors::Reason;
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::{BatchOperation, BatchWriteRequest, PutRequest};
use nezha_client::{Client, ClientError};

/// Maximum size of a transaction with several puts, in bytes.
const TXN_BYTES_MAX: usize = 4 << 20;
/// Number of concurrent requests about leases.
pub const CONCURRENT_LEASES: usize = 64;

/// Returns the size of a key and its value.
pub fn pair_bytes(pair: &PutRequest) -> usize {
    pair.key.len() + pair.value.len()
}

/// Writes the first pairs in one transaction, and returns their number. Halves the transaction while it is
/// too large or is refused, so that an [`is_key_error`] refers to the first pair.
pub async fn write_first(client: &Client, mut pairs: &[PutRequest]) -> Result<usize, ClientError> {
    loop {
        if pairs.len() == 1 || pairs.iter().map(pair_bytes).sum::<usize>() <= TXN_BYTES_MAX {
            match client.batch_write_with(puts(pairs)).await {
                Err(error) if pairs.len() > 1 && is_key_error(&error) => {}
                result => return result.map(|_| pairs.len()),
            }
        }
        pairs = &pairs[..pairs.len() / 2];
    }
}

fn puts(pairs: &[PutRequest]) -> BatchWriteRequest {
    let put = |pair: &PutRequest| BatchOperation {
        operation: Some(Operation::Put(pair.clone())),
    };
    BatchWriteRequest {
        operations: pairs.iter().map(put).collect(),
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
