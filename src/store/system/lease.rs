//! Leases, and the keys that belong to them. `tasks/lease_expiry/` decides when they expire.
#![allow(clippy::big_endian_bytes, reason = "rows are in the order of their ids")]

use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_api::log::{LeaseCheckpoint, LeaseGrant, LeaseRevoke};

use super::alarm;
use super::row::{self, SystemBatch, SystemRow};
use crate::index::{Index, IndexError, IndexView};
use crate::txn::{CommandError, Refusal};

/// A lease, which deletes its keys when it ends. The key of the row is its id, big-endian.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Lease {
    /// Granted time to live in seconds.
    #[prost(int64, tag = "1")]
    pub ttl: i64,
    /// Raft log index of the grant. It distinguishes leases that had the same id one after the other.
    #[prost(uint64, tag = "2")]
    pub grant_index: u64,
    /// Remaining time in seconds at the last checkpoint; 0: the whole TTL.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
    /// Number of keys that are attached to the lease.
    #[prost(uint64, tag = "4")]
    pub keys: u64,
    /// Sum of the lengths of its keys in bytes.
    #[prost(uint64, tag = "5")]
    pub key_bytes: u64,
    /// Id of the user that has requested the lease; 0 if authentication was off.
    #[prost(uint64, tag = "6")]
    pub user_id: u64,
    /// The last user that has passed the check for attaching a key, and so may write all keys.
    #[prost(uint64, tag = "7")]
    pub writer_id: u64,
    /// Revision of users and roles at this check.
    #[prost(uint64, tag = "8")]
    pub writer_revision: u64,
}

impl SystemRow for Lease {
    const TABLE: u8 = 2;
    const NAME: &str = "leases";

    fn describe_key(key: &[u8]) -> Option<String> {
        Some(format!("{:x}", decode_id(key)?))
    }
}

/// States that a key belongs to a lease. The key of the row is the id of the lease, followed by this key.
#[derive(Clone, Copy, prost::Message)]
pub(super) struct LeaseKey {}

impl SystemRow for LeaseKey {
    const TABLE: u8 = 3;
    const NAME: &str = "lease-keys";

    fn describe_key(key: &[u8]) -> Option<String> {
        let (id, key) = key.split_at_checked(size_of::<i64>())?;
        Some(format!("{:x} \"{}\"", decode_id(id)?, key.escape_ascii()))
    }
}

fn decode_id(key: &[u8]) -> Option<i64> {
    key.try_into().ok().map(i64::from_be_bytes)
}

impl dyn Index + '_ {
    /// Returns the lease with this id. Blocking.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>, IndexError> {
        row::get(&id.to_be_bytes(), |key| self.system_row(key))
    }
}

impl dyn IndexView + '_ {
    /// Returns the lease with this id.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>, IndexError> {
        row::get(&id.to_be_bytes(), |key| self.system_row(key))
    }

    /// Returns all leases with their ids.
    pub fn leases(&self) -> Result<Vec<(i64, Lease)>, IndexError> {
        row::list(self, b"", |id, lease| Some((decode_id(id)?, lease)))
    }

    /// Visits all leases in the order of their unsigned ids, until `visit` breaks.
    pub fn scan_leases(
        &self,
        visit: &mut dyn FnMut(i64, Lease) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        row::scan(self, b"", |id, lease| Some(visit(decode_id(id)?, lease)))
    }

    /// Returns the keys of a lease, in ascending order.
    pub fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>, IndexError> {
        let key = |key: &[u8], _: LeaseKey| Some(Bytes::copy_from_slice(key));
        row::list(self, &id.to_be_bytes(), key)
    }
}

/// Returns the ids of up to `limit` leases, in the order of their rows, from the id `start` on. Blocking.
pub(crate) fn ids(view: &dyn IndexView, start: i64, limit: usize) -> Result<Vec<i64>, IndexError> {
    let start = [&[Lease::TABLE], &start.to_be_bytes()[..]].concat();
    let mut ids = Vec::new();
    view.scan_system(&start, &[Lease::TABLE + 1], &mut |key, _| {
        ids.extend(decode_id(&key[1..]));
        if ids.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(ids)
}

/// Visits the keys of a lease in ascending order, until `visit` breaks. Blocking.
pub(crate) fn scan_keys(
    view: &dyn IndexView,
    id: i64,
    mut visit: impl FnMut(Bytes) -> ControlFlow<()>,
) -> Result<(), IndexError> {
    let visit = |key: &[u8], _: LeaseKey| Some(visit(Bytes::copy_from_slice(key)));
    row::scan(view, &id.to_be_bytes(), visit)
}

/// Whether the lease `id` exists, and its revocation would delete `key`. Blocking.
pub(crate) fn is_attached(index: &dyn Index, id: i64, key: &[u8]) -> Result<bool, IndexError> {
    let row = row::get::<LeaseKey>(&[&id.to_be_bytes(), key].concat(), |key| index.system_row(key))?;
    Ok(row.is_some() && index.lease(id)?.is_some())
}

/// Returns the lease with this id, during apply.
pub(crate) fn get(rows: &mut SystemBatch<'_>, id: i64) -> Result<Option<Lease>, IndexError> {
    rows.get(&id.to_be_bytes())
}

/// Returns the first key of a lease from `start` up to but excluding `end`.
pub(super) fn first_key(
    rows: &mut SystemBatch<'_>,
    id: i64,
    start: &[u8],
    end: Option<&[u8]>,
) -> Result<Option<Bytes>, IndexError> {
    rows.first_key::<LeaseKey>(&id.to_be_bytes(), start, end)
}

/// Creates, changes or deletes a lease.
pub(crate) fn set(rows: &mut SystemBatch<'_>, id: i64, lease: Option<Lease>) {
    rows.set(&id.to_be_bytes(), lease);
}

pub(crate) fn grant(
    rows: &mut SystemBatch<'_>,
    grant: &LeaseGrant,
    log_index: u64,
    user_id: u64,
) -> Result<(), CommandError> {
    alarm::check(rows, true)?;
    if get(rows, grant.id)?.is_some() {
        return Err(Refusal::LeaseExists.into());
    }
    let lease = Lease {
        ttl: grant.ttl,
        grant_index: log_index,
        user_id,
        ..Lease::default()
    };
    set(rows, grant.id, Some(lease));
    Ok(())
}

/// Deletes a lease. The caller must delete its keys.
pub(crate) fn revoke(rows: &mut SystemBatch<'_>, revoke: &LeaseRevoke) -> Result<(), CommandError> {
    alarm::check(rows, false)?;
    let lease = get(rows, revoke.id)?;
    if lease.is_none_or(|lease| ![0, lease.grant_index].contains(&revoke.grant_index)) {
        return Err(Refusal::LeaseNotFound.into());
    }
    set(rows, revoke.id, None);
    Ok(())
}

/// Records the remaining time of leases.
pub(crate) fn checkpoint(rows: &mut SystemBatch<'_>, checkpoint: &LeaseCheckpoint) -> Result<(), IndexError> {
    for changed in &checkpoint.leases {
        let lease = get(rows, changed.id)?;
        if let Some(mut lease) = lease.filter(|lease| lease.grant_index == changed.grant_index) {
            lease.remaining_ttl = changed.remaining_ttl;
            set(rows, changed.id, Some(lease));
        }
    }
    Ok(())
}

/// Attaches a key to a lease, or detaches it. Does nothing for the id 0.
pub(crate) fn attach(
    rows: &mut SystemBatch<'_>,
    id: i64,
    key: &[u8],
    attached: bool,
) -> Result<(), IndexError> {
    if id == 0 {
        return Ok(());
    }
    rows.set(
        &[&id.to_be_bytes(), key].concat(),
        attached.then_some(LeaseKey {}),
    );
    count_key(rows, id, key, attached)
}

/// Detaches a key that the batch does not use otherwise, with little memory. Does nothing for the id 0.
pub(crate) fn detach_uncached(rows: &mut SystemBatch<'_>, id: i64, key: &[u8]) -> Result<(), IndexError> {
    if id == 0 {
        return Ok(());
    }
    rows.delete_uncached::<LeaseKey>(&[&id.to_be_bytes(), key].concat());
    count_key(rows, id, key, false)
}

/// Adds a key to the counts of a lease, or subtracts it.
fn count_key(rows: &mut SystemBatch<'_>, id: i64, key: &[u8], attached: bool) -> Result<(), IndexError> {
    // A revoked lease is deleted before its keys.
    let Some(mut lease) = get(rows, id)? else {
        return Ok(());
    };
    let bytes = key.len() as u64;
    if attached {
        lease.keys += 1;
        lease.key_bytes += bytes;
    } else {
        // Wrong counts must not stop each replay of the log. The hashes of the replicas reveal them.
        lease.keys = lease.keys.saturating_sub(1);
        lease.key_bytes = lease.key_bytes.saturating_sub(bytes);
    }
    set(rows, id, Some(lease));
    Ok(())
}
