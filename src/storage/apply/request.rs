//! Applies requests: transactions, leases and alarms.

use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::{AlarmMember, AlarmRequest, DeleteRangeRequest, RangeRequest};
use nezha_api::log::request::Request as Kind;
use nezha_api::log::{LeaseCheckpoint, LeaseGrant, LeaseRevoke, Put, Request, Txn, operation};
use nezha_vlog::OpMeta;
use tokio::sync::oneshot;

use super::batch::Batch;
use super::check_alarms;
use crate::storage::index::{IndexEntryMeta, IndexError, Lease, ScanItem, ScanRange};
use crate::storage::planted_bugs::{Bug, choose_after_write, planted};
use crate::txn::{
    Branch, OperationResult, Overlay, RangeError, RangeMemory, RangeRead, RangeResult, Refusal,
    RequestResult, Step, TxnResult, TxnState, Visitor, check_revision, key_range, select,
};

/// Limits of one delete: the keys of a lease or of a range are deleted at one revision, in one write of the index. They belong to
/// the format of the log, because all replicas must refuse the same requests.
const DELETED_KEYS_MAX: u64 = 1_000_000;
const DELETED_KEY_BYTES_MAX: u64 = 128 << 20;
/// Maximum size of the previous values that one request returns.
const PREVIOUS_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of keys that all range reads of a transaction must look up in its own writes: each read has a copy of them.
const OVERLAY_KEYS_MAX: u64 = 1_000_000;

/// Maximum number of active alarms: each commit of the index writes all of them.
const ALARMS_MAX: usize = 100;

/// A range to read at the state before the batch, as changed by `overlay`.
pub struct PendingRange {
    pub(super) request: RangeRequest,
    pub(super) overlay: Overlay,
    pub(super) result: oneshot::Sender<Result<RangeResult, RangeError>>,
}

/// Whether a request must be the only one in its batch, because it reads the index as it is before the batch. `responds`: this member needs the
/// results of reads.
pub(super) fn needs_own_batch(request: &Request, responds: bool) -> bool {
    fn has_range(txn: &Txn, responds: bool) -> bool {
        let mut operations = txn.success.iter().chain(&txn.failure);
        txn.compare
            .iter()
            .any(|compare| compare.compare.as_ref().is_some_and(|c| !c.range_end.is_empty()))
            || operations.any(|operation| match &operation.operation {
                Some(operation::Operation::DeleteRange(delete)) => !delete.range_end.is_empty(),
                // A read at a revision reads the state before the transaction.
                Some(operation::Operation::Range(range)) => {
                    responds && (!range.range_end.is_empty() || range.revision != 0)
                }
                Some(operation::Operation::Txn(nested)) => has_range(nested, responds),
                Some(operation::Operation::Put(_)) | None => false,
            })
    }
    match &request.request {
        Some(Kind::Txn(txn)) => has_range(txn, responds),
        Some(Kind::LeaseRevoke(_)) => true,
        Some(Kind::LeaseGrant(_) | Kind::LeaseCheckpoint(_) | Kind::Alarm(_)) | None => false,
    }
}

/// What the operations of a transaction need in total.
#[derive(Default)]
struct Totals {
    written_keys: u64,
    written_key_bytes: u64,
    range_reads: u64,
    previous_bytes: u64,
}

impl Totals {
    /// Adds a written key, and its previous value if the client requests it.
    fn add(&mut self, key: &Bytes, previous: Option<IndexEntryMeta>) {
        self.written_keys += 1;
        self.written_key_bytes += key.len() as u64;
        self.previous_bytes += previous.map_or(0, |meta| meta.value_len as u64);
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.written_keys > DELETED_KEYS_MAX
            || self.written_key_bytes > DELETED_KEY_BYTES_MAX
            || self.range_reads * self.written_keys > OVERLAY_KEYS_MAX
        {
            Err(Refusal::TooManyKeys)
        } else if self.previous_bytes > PREVIOUS_BYTES_MAX {
            Err(Refusal::ResponseTooLarge)
        } else {
            Ok(())
        }
    }
}

/// Applies one request.
pub(super) struct RequestApplier<'b, 'a> {
    pub(super) batch: &'b mut Batch<'a>,
    pub(super) log_index: u64,
    /// Values of the request.
    pub(super) values: Vec<OpMeta>,
    /// Whether this member responds to the client.
    pub(super) responds: bool,
    pub(super) pending_ranges: &'b mut Vec<PendingRange>,
}

type Applied = Result<Result<RequestResult, Refusal>, IndexError>;

impl RequestApplier<'_, '_> {
    pub(super) fn apply(&mut self, request: &Request) -> Applied {
        let allowed = match &request.request {
            Some(Kind::Txn(_)) => check_alarms(&self.batch.state, !self.values.is_empty()),
            Some(Kind::LeaseGrant(_)) => check_alarms(&self.batch.state, true),
            Some(Kind::LeaseRevoke(_)) => check_alarms(&self.batch.state, false),
            Some(Kind::LeaseCheckpoint(_) | Kind::Alarm(_)) | None => Ok(()),
        };
        if let Err(refusal) = allowed {
            return Ok(Err(refusal));
        }
        match &request.request {
            Some(Kind::Txn(txn)) => self.txn(txn),
            Some(Kind::LeaseGrant(grant)) => self.grant(grant),
            Some(Kind::LeaseRevoke(revoke)) => self.revoke(revoke),
            Some(Kind::LeaseCheckpoint(checkpoint)) => self.checkpoint(checkpoint),
            Some(Kind::Alarm(alarm)) => self.alarm(alarm),
            None => Err(IndexError::UnknownRequest {
                log_index: self.log_index,
            }),
        }
    }

    fn done(&self, txn: TxnResult) -> Applied {
        Ok(Ok(RequestResult {
            revision: self.batch.state.revision,
            log_index: self.log_index,
            txn,
            super_version: None,
        }))
    }

    fn grant(&mut self, grant: &LeaseGrant) -> Applied {
        if self.batch.lease(grant.id)?.is_some() {
            return Ok(Err(Refusal::LeaseExists));
        }
        let lease = Lease {
            ttl: grant.ttl,
            grant_index: self.log_index,
            remaining_ttl: 0,
            keys: 0,
            key_bytes: 0,
        };
        self.batch.set_lease(grant.id, Some(lease));
        self.done(TxnResult::default())
    }

    fn revoke(&mut self, revoke: &LeaseRevoke) -> Applied {
        let lease = self.batch.lease(revoke.id)?;
        if lease.is_none_or(|lease| ![0, lease.grant_index].contains(&revoke.grant_index)) {
            return Ok(Err(Refusal::LeaseNotFound));
        }
        let mut keys = Ok(Vec::new());
        self.batch
            .index
            .view(&mut |view| keys = view.lease_keys(revoke.id))?;
        let keys = keys?;
        if !keys.is_empty() {
            self.batch.state.revision += 1;
        }
        for key in keys {
            let slot = self.batch.slot(&key)?;
            self.batch.set(slot, None)?;
        }
        self.batch.set_lease(revoke.id, None);
        self.done(TxnResult::default())
    }

    fn checkpoint(&mut self, checkpoint: &LeaseCheckpoint) -> Applied {
        for changed in &checkpoint.leases {
            let lease = self.batch.lease(changed.id)?;
            if let Some(lease) = lease.filter(|lease| lease.grant_index == changed.grant_index) {
                let lease = Lease {
                    remaining_ttl: changed.remaining_ttl,
                    ..lease
                };
                self.batch.set_lease(changed.id, Some(lease));
            }
        }
        self.done(TxnResult::default())
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Applied {
        let alarm = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let alarms = &mut self.batch.state.alarms;
        alarms.retain(|active| *active != alarm);
        if request.action() == AlarmAction::Activate {
            if alarms.len() == ALARMS_MAX {
                return Ok(Err(Refusal::TooManyAlarms));
            }
            alarms.push(alarm);
        }
        self.done(TxnResult::default())
    }

    fn txn(&mut self, txn: &Txn) -> Applied {
        let before = self.batch.state.revision;
        let chosen = match self.values.first() {
            Some(put) if planted(Bug::TxnComparesOwnWrite) => {
                choose_after_write(txn, self.batch, put.key.clone(), before + 1)
            }
            _ => Branch::choose(txn, self.batch),
        };
        let branch = match chosen? {
            Ok(branch) => branch,
            Err(refusal) => return Ok(Err(refusal)),
        };
        if let Err(refused) = self.check(&branch)? {
            return Ok(Err(refused));
        }
        // Undone below if nothing changes.
        self.batch.state.revision += 1;
        let mut is_changed = false;
        let result = self.run(&branch, &mut is_changed)?;
        if !is_changed {
            self.batch.state.revision = before;
        }
        self.done(result)
    }

    /// Checks all operations on the state before the transaction, so that it takes effect completely or not at all.
    fn check(&mut self, branch: &Branch<'_>) -> Result<Result<(), Refusal>, IndexError> {
        let (mut totals, mut refused) = (Totals::default(), Ok(()));
        // As in etcd 3.5, so that a request with several mistakes has the same error.
        for puts_first in [true, false] {
            branch.try_visit(&mut |step| {
                if refused.is_err() || matches!(step, Step::Put(_)) != puts_first {
                    return Ok(());
                }
                refused = match step {
                    Step::Put(put) => self.check_put(put, &mut totals)?,
                    Step::Range(range) => {
                        totals.range_reads += u64::from(!range.range_end.is_empty());
                        check_revision(range.revision, self.batch.state.revision)
                    }
                    Step::DeleteRange(delete) => {
                        self.load_deleted(delete, &mut totals)?;
                        Ok(())
                    }
                    Step::Txn(_) => Ok(()),
                };
                refused = refused.and_then(|()| totals.check());
                Ok::<(), IndexError>(())
            })?;
        }
        Ok(refused)
    }

    fn check_put(&mut self, put: &Put, totals: &mut Totals) -> Result<Result<(), Refusal>, IndexError> {
        let Some(key) = self.values.get(put.position as usize).map(|op| op.key.clone()) else {
            return Err(IndexError::UnknownRequest {
                log_index: self.log_index,
            });
        };
        let slot = self.batch.slot(&key)?;
        let current = self.batch.meta_at(slot);
        totals.add(&key, current.filter(|_| put.prev_kv));
        if put.ignore_lease || put.value_revision.is_some() {
            let Some(meta) = current else {
                return Ok(Err(Refusal::KeyNotFound));
            };
            if put
                .value_revision
                .is_some_and(|revision| revision != meta.mod_revision)
            {
                return Ok(Err(Refusal::Conflict));
            }
        }
        if put.lease == 0 {
            return Ok(Ok(()));
        }
        let Some(lease) = self.batch.lease(put.lease)? else {
            return Ok(Err(Refusal::LeaseNotFound));
        };
        if lease.keys < DELETED_KEYS_MAX && lease.key_bytes < DELETED_KEY_BYTES_MAX {
            return Ok(Ok(()));
        }
        let is_attached = current.is_some_and(|meta| meta.lease == put.lease);
        Ok(if is_attached {
            Ok(())
        } else {
            Err(Refusal::LeaseFull)
        })
    }

    /// Reads the keys that `delete` selects into the batch, until there are too many.
    fn load_deleted(&mut self, delete: &DeleteRangeRequest, totals: &mut Totals) -> Result<(), IndexError> {
        if delete.range_end.is_empty() {
            let slot = self.batch.slot(&delete.key)?;
            totals.add(&delete.key, self.batch.meta_at(slot).filter(|_| delete.prev_kv));
            return Ok(());
        }
        let range = key_range(&delete.key, &delete.range_end);
        let index = self.batch.index;
        index.scan(&range, &mut |item| {
            if let ScanItem::Row { key, entry } = item {
                totals.add(&key, Some(entry.meta()).filter(|_| delete.prev_kv));
                self.batch.slot_with(&key, entry.meta());
            }
            if totals.check().is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })
    }

    fn run(&mut self, branch: &Branch<'_>, is_changed: &mut bool) -> Result<TxnResult, IndexError> {
        let mut result = TxnResult {
            succeeded: branch.succeeded,
            operations: Vec::new(),
        };
        for step in &branch.steps {
            let done = match step {
                Step::Put(put) => {
                    *is_changed = true;
                    self.put(put)?
                }
                Step::DeleteRange(delete) => self.delete_range(delete, is_changed)?,
                // The response is the only effect of a read.
                Step::Range(_) if !self.responds => continue,
                Step::Range(range) => self.range(range, *is_changed)?,
                Step::Txn(nested) => OperationResult::Txn(self.run(nested, is_changed)?),
            };
            if self.responds {
                result.operations.push(done);
            }
        }
        Ok(result)
    }

    fn put(&mut self, put: &Put) -> Result<OperationResult, IndexError> {
        let op = self.values[put.position as usize].clone();
        let previous = if put.prev_kv && self.responds {
            self.batch.entry(&op.key)?.map(|entry| (op.key.clone(), entry))
        } else {
            None
        };
        let slot = self.batch.slot(&op.key)?;
        let lease = if put.ignore_lease {
            self.batch.meta_at(slot).map_or(0, |meta| meta.lease)
        } else {
            put.lease
        };
        self.batch.put(slot, op, self.log_index, lease)?;
        Ok(OperationResult::Put(self.batch.state.revision, previous))
    }

    fn delete_range(
        &mut self,
        delete: &DeleteRangeRequest,
        is_changed: &mut bool,
    ) -> Result<OperationResult, IndexError> {
        let range = key_range(&delete.key, &delete.range_end);
        let keys = if delete.range_end.is_empty() {
            let slot = self.batch.slot(&delete.key)?;
            let existing = self.batch.meta_at(slot).map(|_| delete.key.clone());
            existing.into_iter().collect()
        } else {
            self.batch.live_keys(&range)
        };
        let mut previous = Vec::new();
        for key in &keys {
            if delete.prev_kv && self.responds {
                previous.extend(self.batch.entry(key)?.map(|entry| (key.clone(), entry)));
            }
            let slot = self.batch.slot(key)?;
            self.batch.set(slot, None)?;
        }
        *is_changed |= !keys.is_empty();
        let revision = self.revision_now(*is_changed);
        Ok(OperationResult::DeleteRange(
            revision,
            keys.len() as u64,
            previous,
        ))
    }

    fn range(&mut self, range: &RangeRequest, is_changed: bool) -> Result<OperationResult, IndexError> {
        let revision = self.revision_now(is_changed);
        // With a revision, the request reads the state before the transaction.
        let is_earlier = range.revision != 0;
        let read = if range.range_end.is_empty() {
            let entry = if is_earlier {
                self.batch.index.get(&range.key)?
            } else {
                self.batch.entry(&range.key)?
            };
            let visit = |visitor: &mut Visitor<'_>| {
                if let Some(entry) = entry {
                    // There is no other key.
                    let _ = visitor(range.key.clone(), entry);
                }
                Ok(())
            };
            // One key needs no sorting, and its size is bounded.
            let mut memory = RangeMemory::new(u64::MAX);
            let selected = select(range, &mut memory, visit, &|_| Ok(Bytes::new()), &|| false);
            RangeRead::Done(selected.unwrap_or_default())
        } else {
            let bounds = key_range(&range.key, &range.range_end);
            let overlay = if is_earlier {
                Overlay::new()
            } else {
                let written = self.batch.written().filter(|(key, _)| bounds.contains(key));
                written.map(|(key, entry)| (key.clone(), entry.clone())).collect()
            };
            let (result, pending) = oneshot::channel();
            self.pending_ranges.push(PendingRange {
                request: range.clone(),
                overlay,
                result,
            });
            RangeRead::Pending(pending)
        };
        Ok(OperationResult::Range(revision, range.clone(), read))
    }

    /// Revision that the responses inside of a transaction have. `state.revision` is already the next one.
    fn revision_now(&self, is_changed: bool) -> u64 {
        self.batch.state.revision - u64::from(!is_changed)
    }
}

impl TxnState for Batch<'_> {
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
        let slot = self.slot(key)?;
        Ok(self.meta_at(slot))
    }

    /// Only for a request that has its own batch.
    fn visit(
        &mut self,
        range: &ScanRange,
        visit: &mut dyn FnMut(IndexEntryMeta) -> bool,
    ) -> Result<(), IndexError> {
        self.index.scan(range, &mut |item| match item {
            ScanItem::Row { entry, .. } if !visit(entry.meta()) => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        })
    }
}
