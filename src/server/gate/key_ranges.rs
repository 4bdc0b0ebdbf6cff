//! Computes the key ranges that scans, batches, watches and locks cover. Permission checks and handlers share
//! these functions, so they cannot disagree.

use std::ops::Bound;

use bytes::Bytes;
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::WatchCreateRequest;
use nezha_api::v1::{KeyRange, ListChildrenRequest, ScanRequest, SetDeadlineRequest, set_deadline_request};
use nezha_store::KEY_BYTES_MAX;
use nezha_store::index::ScanRange;

/// In etcd's ranges, one zero byte is the first possible key, and as an end it sets no bound.
pub const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

/// Returns `key` and `range_end` of a range that a write selects. Errors: it is invalid, or has no bounds.
pub fn etcd_range(range: &KeyRange) -> Result<(Bytes, Bytes), CallError> {
    if *range == KeyRange::default() {
        let text = "is empty, and so are start and end; to select ALL keys, set start to one zero byte";
        return Err(errors::invalid_range("prefix", text));
    }
    if range.end == UNBOUNDED {
        // The transaction would read this end as no bound at all.
        return Err(errors::invalid_range(
            "end",
            "is the first possible key, so the range is empty",
        ));
    }
    let range = scan_range(&ScanRequest {
        prefix: range.prefix.clone(),
        start: range.start.clone(),
        end: range.end.clone(),
        ..ScanRequest::default()
    })?;
    let bounds = [range.start, range.end].map(|bound| match bound {
        Bound::Included(key) | Bound::Excluded(key) => key,
        Bound::Unbounded => UNBOUNDED,
    });
    Ok(bounds.into())
}

/// Returns `key` and `range_end` of a change of deadlines.
pub fn deadline_range(request: &SetDeadlineRequest) -> Result<(Bytes, Bytes), CallError> {
    match &request.keys {
        Some(set_deadline_request::Keys::Key(key)) => Ok((key.clone(), Bytes::new())),
        Some(set_deadline_request::Keys::Range(range)) => etcd_range(range),
        None => Err(errors::invalid_request("keys", "is not set; set key or range")),
    }
}

/// Returns `key` and `range_end` of a watch. Copies them, so that they do not keep the request in memory.
pub fn watch_range(request: &WatchCreateRequest) -> (Bytes, Bytes) {
    let key: &[u8] = if request.key.is_empty() {
        &[0]
    } else {
        &request.key
    };
    [key, &request.range_end].map(Bytes::copy_from_slice).into()
}

/// Returns the remaining range of a ListChildren.
pub fn children_range(request: &ListChildrenRequest) -> Result<ScanRange, CallError> {
    scan_range(&ScanRequest {
        prefix: request.prefix.clone(),
        start: request.start.clone(),
        ..ScanRequest::default()
    })
}

/// Converts prefix, bounds and resume key of a Scan to the remaining range.
pub fn scan_range(request: &ScanRequest) -> Result<ScanRange, CallError> {
    // One byte more than a key: a range with only the longest key ends at this key and a zero byte.
    let longest = KEY_BYTES_MAX as usize + 1;
    let fields = [
        ("prefix", &request.prefix),
        ("start", &request.start),
        ("end", &request.end),
        ("resume_key", &request.resume_key),
    ];
    for (name, bytes) in fields {
        if bytes.len() > longest {
            return Err(errors::invalid_range(
                name,
                &format!("has {} bytes; a key has at most {KEY_BYTES_MAX}", bytes.len()),
            ));
        }
    }
    if !request.end.is_empty() && request.start >= request.end {
        return Err(errors::invalid_range(
            "end",
            "must be greater than start; the range [start, end) is empty",
        ));
    }
    // An empty bound means no bound. A prefix is the range [prefix, successor of the prefix).
    let start = request.start.clone().max(request.prefix.clone());
    let end = match (&request.end, prefix_end(&request.prefix)) {
        (end, None) => end.clone(),
        (end, Some(prefix_end)) if end.is_empty() => prefix_end,
        (end, Some(prefix_end)) => end.clone().min(prefix_end),
    };
    if !end.is_empty() && start >= end {
        return Err(errors::invalid_range(
            "prefix",
            "does not overlap the range [start, end)",
        ));
    }
    let resume = &request.resume_key;
    if !resume.is_empty() && (*resume < start || (!end.is_empty() && *resume >= end)) {
        return Err(errors::invalid_range(
            "resume_key",
            "is outside of the range; use the resume key with the same range",
        ));
    }
    let mut range = ScanRange {
        start: if start.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Included(start)
        },
        end: if end.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(end)
        },
        reverse: request.reverse,
    };
    if !resume.is_empty() {
        if !request.reverse {
            range.start = Bound::Excluded(resume.clone())
        } else {
            range.end = Bound::Excluded(resume.clone())
        }
    }
    Ok(range)
}

/// Returns the first key after all keys with `prefix`; `None` if there is none.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix.get(..=last)?.to_vec();
    if let Some(byte) = end.last_mut() {
        *byte += 1;
    }
    Some(end.into())
}
