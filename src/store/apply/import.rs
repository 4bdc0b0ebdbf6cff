//! Applies the steps of an import, which writes keys with the revisions that they had in another store.
//!
//! The history cannot describe such changes, so each step raises the revision and drops the history. That way
//! the state at a given revision still never changes, and any watch that would miss a key is canceled (I16).

use std::ops::{Bound, ControlFlow};

use nezha_api::log::Import;
use nezha_api::v1::{ImportRequest, ImportStep};
use nezha_vlog::RecordRef;

use super::batch::Batch;
use super::change::{AttachedKeys, location_of};
use crate::index::{IndexEntry, IndexError, ScanRange};
use crate::system::auth::{self, Auth};
use crate::system::{ImportState, Lease, alarm, lease};
use crate::txn::{CommandError, Refusal};

/// Maximum number of keys, and of leases, that one step discards. It belongs to the format of the log.
const DISCARDED_MAX: usize = 10_000;

impl Batch<'_> {
    /// Applies one step. A repeated step changes only the revision. Needs its own batch.
    pub(super) fn import(
        &mut self,
        import: &Import,
        records: &[RecordRef],
        auth: &Auth,
    ) -> Result<(), CommandError> {
        let log_index = self.log_index();
        let unknown = || IndexError::UnknownRequest { log_index };
        let request = import.request.as_ref().ok_or_else(unknown)?;
        alarm::check(&mut self.system, request.step() == ImportStep::Copy)?;
        let mut state = ImportState::read(self.index)?;
        let revision = request.revision.max(self.next_revision);
        self.changes = None;
        let is_finished = request.id == state.id && !state.is_unfinished();
        let check_users = || {
            auth::may_import(&auth.state(), request)
                .then_some(())
                .ok_or(Refusal::HasUsers)
        };
        match request.step() {
            ImportStep::Unspecified => return Err(unknown().into()),
            // A delayed step must not change the data of clients.
            _ if is_finished => return Ok(()),
            ImportStep::Begin if request.id != state.id => {
                state = self.begin(request.id, &state)?;
                check_users()?;
            }
            _ if request.id != state.id => return Err(Refusal::ImportReplaced.into()),
            ImportStep::Begin => {}
            _ if state.is_discarding => return Err(Refusal::ImportReplaced.into()),
            ImportStep::Copy => self.copy(request, records, &mut state)?,
            ImportStep::Revoke => self.revoke(request, &mut state)?,
            ImportStep::Finish => {
                check_users()?;
                if (self.state.keys, state.leases) != (request.key_count, request.lease_count) {
                    return Err(Refusal::ImportIncomplete.into());
                }
                auth::import(
                    &auth.state(),
                    &mut self.system,
                    request,
                    import.token_key.as_ref(),
                );
                state.finish_revision = revision;
            }
        }
        if state.is_discarding {
            self.discard(&mut state)?;
        }
        state.write(&mut self.system);
        self.force_revision(revision);
        Ok(())
    }

    /// Returns the state of a new import. Only the data of an unfinished one may be discarded.
    fn begin(&mut self, id: u64, last: &ImportState) -> Result<ImportState, CommandError> {
        let is_discarding = last.is_unfinished();
        if !is_discarding && (self.state.keys > 0 || !lease::ids(&*self.system.view()?, 0, 1)?.is_empty()) {
            return Err(Refusal::NotEmpty.into());
        }
        Ok(ImportState {
            id,
            is_discarding,
            ..ImportState::default()
        })
    }

    /// Deletes the next keys. Leases follow when no key refers to them.
    fn discard(&mut self, state: &mut ImportState) -> Result<(), IndexError> {
        let view = self.system.view()?;
        let mut pairs = Vec::new();
        let rest = ScanRange {
            start: Bound::Included(state.discarded_key.clone()),
            ..ScanRange::all()
        };
        view.scan(&rest, &mut |key, entry| {
            pairs.push((key, entry.meta()));
            if pairs.len() < DISCARDED_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        for (key, meta) in pairs {
            self.add(&key, Some(meta), None);
            self.set_entry(&key, |_| None)?;
            state.discarded_key = key;
        }
        if self.state.keys == 0 {
            let ids = lease::ids(&*view, state.discarded_lease, DISCARDED_MAX)?;
            state.is_discarding = ids.len() == DISCARDED_MAX;
            for id in ids {
                lease::set(&mut self.system, id, None);
                state.discarded_lease = id;
            }
        }
        Ok(())
    }

    fn copy(
        &mut self,
        request: &ImportRequest,
        records: &[RecordRef],
        state: &mut ImportState,
    ) -> Result<(), CommandError> {
        // A refused step must change nothing.
        let mut attached = AttachedKeys::default();
        for (pair, record) in request.keys.iter().zip(records) {
            if pair.mod_revision.cast_unsigned() > self.state.revision {
                return Err(Refusal::FutureRevision(self.state.revision).into());
            }
            attached.add(self, pair.lease, &record.key)?;
        }
        let log_index = self.log_index();
        for new in &request.leases {
            if lease::get(&mut self.system, new.id)?.is_none() {
                let lease = Lease {
                    ttl: new.ttl,
                    grant_index: log_index,
                    ..Lease::default()
                };
                lease::set(&mut self.system, new.id, Some(lease));
                state.leases += 1;
            }
        }
        for (pair, record) in request.keys.iter().zip(records) {
            if self.slot(&record.key)?.meta.is_none() {
                let entry = IndexEntry {
                    create_revision: pair.create_revision.cast_unsigned(),
                    mod_revision: pair.mod_revision.cast_unsigned(),
                    version: pair.version.cast_unsigned(),
                    lease: pair.lease,
                    deadline_ms: 0,
                    log_index,
                    location: location_of(record),
                };
                self.set_entry(&record.key, |_| Some(entry))?;
            }
        }
        Ok(())
    }

    fn revoke(&mut self, request: &ImportRequest, state: &mut ImportState) -> Result<(), IndexError> {
        for ended in &request.leases {
            if lease::get(&mut self.system, ended.id)?.is_some() {
                lease::set(&mut self.system, ended.id, None);
                state.leases -= 1;
                self.delete_lease_keys(ended.id)?;
            }
        }
        Ok(())
    }
}
