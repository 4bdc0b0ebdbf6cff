//! Validates requests. Errors name the field, its value and the limit.

use std::ops::Bound;

use bytes::Bytes;
use nezha_api::errors;
use nezha_api::v1::{Consistency, GetRequest, Precondition, ScanRequest, precondition};
use tonic::Status;

use nezha_store::KEY_BYTES_MAX;
use nezha_store::index::ScanRange;

/// Checks the length of a key: 1 byte to [`KEY_BYTES_MAX`].
pub fn key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() {
        return Err(errors::key_empty());
    }
    if key.len() as u64 > KEY_BYTES_MAX {
        return Err(errors::key_too_large(key.len(), KEY_BYTES_MAX as usize));
    }
    Ok(())
}

/// Checks the length of a value.
pub fn value(value: &[u8], value_bytes_max: u64) -> Result<(), Status> {
    if value.len() as u64 > value_bytes_max {
        return Err(errors::value_too_large(value.len(), value_bytes_max as usize));
    }
    Ok(())
}

/// Returns the `mod_revision` that a precondition requires; 0 if the key must not exist.
pub fn precondition(wire: Option<&Precondition>) -> Result<Option<u64>, Status> {
    let Some(wire) = wire else {
        return Ok(None);
    };
    match wire.condition {
        Some(precondition::Condition::Absent(true)) => Ok(Some(0)),
        Some(precondition::Condition::Absent(false)) => Err(errors::invalid_request(
            "precondition.absent",
            "must be true; omit the precondition, or set mod_revision",
        )),
        Some(precondition::Condition::ModRevision(0)) => Err(errors::invalid_request(
            "precondition.mod_revision",
            "must be above 0; set absent to require that the key does not exist",
        )),
        Some(precondition::Condition::ModRevision(revision)) => Ok(Some(revision)),
        None => Err(errors::invalid_request(
            "precondition",
            "is empty; set absent or mod_revision",
        )),
    }
}

/// Returns whether a consistency level allows stale reads.
pub fn is_stale(consistency: i32) -> Result<bool, Status> {
    match Consistency::try_from(consistency) {
        Ok(Consistency::Unspecified | Consistency::Linearizable) => Ok(false),
        Ok(Consistency::Stale) => Ok(true),
        Err(_) => Err(errors::invalid_request(
            "consistency",
            &format!("unknown value {consistency}"),
        )),
    }
}

/// Validates a Get, and returns whether it allows stale reads.
pub fn get(request: &GetRequest) -> Result<bool, Status> {
    key(&request.key)?;
    is_stale(request.consistency)
}

/// Converts prefix, bounds and resume key of a Scan to the remaining range.
pub fn range(request: &ScanRequest) -> Result<ScanRange, Status> {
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

#[cfg(test)]
#[path = "validate_test.rs"]
mod tests;
