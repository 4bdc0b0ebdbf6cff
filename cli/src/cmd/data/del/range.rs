//! Builds the requests for a key, a prefix or a range.

use nezha_api::etcd::{DeleteRangeRequest, RangeRequest};
use nezha_api::prefix_range;
use nezha_api::v1::ScanRequest;
use prost::bytes::Bytes;

/// Selects `key`, all keys with this prefix, or all keys from `key` up to `end`, exclusive.
pub fn select(key: Vec<u8>, prefix: bool, end: Option<Vec<u8>>) -> RangeRequest {
    // One zero byte is the first possible key, and as an end it sets no limit.
    let bound = |key: Vec<u8>| if key.is_empty() { vec![0] } else { key };
    let (key, range_end) = match end {
        _ if prefix => prefix_range(&key),
        Some(end) => (bound(key).into(), bound(end).into()),
        None => (key.into(), Default::default()),
    };
    RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    }
}

/// Returns the scan of the keys that `request` deletes.
pub fn scan_request(request: &DeleteRangeRequest) -> ScanRequest {
    ScanRequest {
        start: request.key.clone(),
        end: match request.range_end[..] {
            [] => key_after(&request.key),
            [0] => Bytes::new(),
            _ => request.range_end.clone(),
        },
        ..ScanRequest::default()
    }
}

/// Returns the lowest key above `key`.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the request that deletes the keys which `selected` selects.
pub fn delete_request(selected: RangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: selected.key,
        range_end: selected.range_end,
        prev_kv: false,
    }
}
