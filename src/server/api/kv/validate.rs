//! Validates requests. Errors name the field, its value and the limit.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use nezha_api::errors::{self, CallError};
use nezha_api::v1::{Consistency, GetRequest, Precondition, precondition};
use nezha_store::KEY_BYTES_MAX;

/// Checks the length of a key: 1 byte to [`KEY_BYTES_MAX`].
pub fn key(key: &[u8]) -> Result<(), CallError> {
    if key.is_empty() {
        return Err(errors::key_empty());
    }
    if key.len() as u64 > KEY_BYTES_MAX {
        return Err(errors::key_too_large(key.len(), KEY_BYTES_MAX as usize));
    }
    Ok(())
}

/// Checks that a value has at most `value_bytes_max` bytes. It may be empty.
pub fn value(value: &[u8], value_bytes_max: u64) -> Result<(), CallError> {
    if value.len() as u64 > value_bytes_max {
        return Err(errors::value_too_large(value.len(), value_bytes_max as usize));
    }
    Ok(())
}

/// Returns the `mod_revision` that a precondition requires; 0 if the key must not exist.
pub fn precondition(wire: Option<&Precondition>) -> Result<Option<u64>, CallError> {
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
pub fn is_stale(consistency: i32) -> Result<bool, CallError> {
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
pub fn get(request: &GetRequest) -> Result<bool, CallError> {
    key(&request.key)?;
    is_stale(request.consistency)
}

#[cfg(test)]
mod tests;
