//! Grants and revokes leases, and records their remaining time.

use nezha_api::log::{LeaseCheckpoint, LeaseGrant, LeaseRevoke};

use super::alarm::check_alarms;
use super::batch::Batch;
use crate::index::{IndexError, Lease};
use crate::txn::{CommandError, Refusal};

pub(super) fn grant(batch: &mut Batch<'_>, grant: &LeaseGrant) -> Result<(), CommandError> {
    check_alarms(&batch.state, true)?;
    if batch.lease(grant.id)?.is_some() {
        return Err(Refusal::LeaseExists.into());
    }
    let lease = Lease {
        ttl: grant.ttl,
        grant_index: batch.log_index(),
        remaining_ttl: 0,
        keys: 0,
        key_bytes: 0,
    };
    batch.set_lease(grant.id, Some(lease));
    Ok(())
}

/// Deletes a lease and its keys. Needs its own batch.
pub(super) fn revoke(batch: &mut Batch<'_>, revoke: &LeaseRevoke) -> Result<(), CommandError> {
    check_alarms(&batch.state, false)?;
    let lease = batch.lease(revoke.id)?;
    if lease.is_none_or(|lease| ![0, lease.grant_index].contains(&revoke.grant_index)) {
        return Err(Refusal::LeaseNotFound.into());
    }
    for key in batch.index.with_view(|view| view.lease_keys(revoke.id))?? {
        batch.change_key(&key, None)?;
    }
    batch.set_lease(revoke.id, None);
    Ok(())
}

pub(super) fn checkpoint(batch: &mut Batch<'_>, checkpoint: &LeaseCheckpoint) -> Result<(), IndexError> {
    for changed in &checkpoint.leases {
        let lease = batch.lease(changed.id)?;
        if let Some(mut lease) = lease.filter(|lease| lease.grant_index == changed.grant_index) {
            lease.remaining_ttl = changed.remaining_ttl;
            batch.set_lease(changed.id, Some(lease));
        }
    }
    Ok(())
}
