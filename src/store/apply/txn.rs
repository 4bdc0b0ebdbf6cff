//! Applies a transaction and enforces its size limits. A plain put or delete is a transaction too.

use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_api::etcd::{DeleteRangeRequest, RangeRequest};
use nezha_api::log::operation::Operation;
use nezha_api::log::{Put, SetDeadline, Txn};
use nezha_api::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX};
use nezha_vlog::RecordRef;

use super::batch::Batch;
use super::bulk_delete::continue_if_ok;
use super::change::{AttachedKeys, Lifetime};
use crate::index::{IndexEntryMeta, IndexError, ScanItem, ScanRange};
use crate::system::alarm;
use crate::txn::{
    Branch, CommandError, OperationResult, Overlay, Pair, PendingRange, RangeMemory, RangeRead, Refusal,
    Step, TxnResult, TxnState, Visitor, check_revision, collect_range, key_range,
};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Maximum size of the previous values that one request returns.
const PREVIOUS_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of keys that all range reads of a transaction must look up in its own writes: each read has
/// a copy of them.
const OVERLAY_KEYS_MAX: u64 = 1_000_000;

/// Whether a transaction reads the index as it is before its batch. `responds`: whether this member needs the
/// results of reads.
pub(super) fn reads_committed_index(txn: &Txn, responds: &dyn Fn() -> bool) -> bool {
    let mut compares = txn.compare.iter().flat_map(|compare| &compare.compare);
    let mut operations = txn.success.iter().chain(&txn.failure);
    compares.any(|compare| !compare.range_end.is_empty())
        || operations.any(|operation| match &operation.operation {
            Some(Operation::DeleteRange(delete)) => !delete.range_end.is_empty(),
            Some(Operation::SetDeadline(set)) => !set.range_end.is_empty(),
            // A read at a revision reads the state before the transaction.
            Some(Operation::Range(range)) => {
                (!range.range_end.is_empty() || range.revision != 0) && responds()
            }
            Some(Operation::Txn(nested)) => reads_committed_index(nested, responds),
            Some(Operation::Put(_)) | None => false,
        })
}

/// What the operations of a transaction need in total.
#[derive(Default)]
struct Totals {
    written_keys: u64,
    written_key_bytes: u64,
    range_reads: u64,
    previous_bytes: u64,
    attached: AttachedKeys,
}

impl Totals {
    /// Adds a written key, and its previous value if the client requests it.
    fn add(&mut self, key: &Bytes, previous: Option<IndexEntryMeta>) {
        self.written_keys += 1;
        self.written_key_bytes += key.len() as u64;
        self.previous_bytes += previous.map_or(0, |meta| meta.original_len as u64);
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

/// Applies one transaction.
pub(super) struct TxnApplier<'b, 'a> {
    pub(super) batch: &'b mut Batch<'a>,
    /// Keys and value locations of the command.
    pub(super) records: &'b [RecordRef],
    /// Whether this member responds to the client.
    pub(super) responds: bool,
}

impl TxnApplier<'_, '_> {
    pub(super) fn apply(mut self, txn: &Txn) -> Result<TxnResult, CommandError> {
        let has_put = self.records.iter().any(|record| !record.is_delete);
        alarm::check(&mut self.batch.system, has_put)?;
        planted!("txn-compares-own-write" => return self.apply_comparing_own_write(txn));
        let branch = Branch::choose(txn, self.batch)?;
        self.check(&branch)?;
        Ok(self.run(&branch)?)
    }

    /// Checks all operations on the state before the transaction, so that it takes effect completely or not
    /// at all.
    fn check(&mut self, branch: &Branch<'_>) -> Result<(), CommandError> {
        let mut totals = Totals::default();
        // Puts come first, as in etcd 3.5, so that a request with several mistakes has the same error.
        for checks_puts in [true, false] {
            branch.try_visit(&mut |step| {
                match step {
                    Step::Put(put) if checks_puts => self.check_put(put, &mut totals)?,
                    Step::Range(range) if !checks_puts => {
                        totals.range_reads += u64::from(!range.range_end.is_empty());
                        check_revision(range.revision, &self.batch.state)?;
                    }
                    Step::DeleteRange(delete) if !checks_puts => self.count_deleted(delete, &mut totals)?,
                    Step::SetDeadline(set) if !checks_puts => self.check_set_deadline(set, &mut totals)?,
                    _ => {}
                }
                totals.check().map_err(CommandError::from)
            })?;
        }
        Ok(())
    }

    fn check_put(&mut self, put: &Put, totals: &mut Totals) -> Result<(), CommandError> {
        let log_index = self.batch.log_index();
        let Some(record) = self.records.get(put.position as usize) else {
            return Err(IndexError::UnknownRequest { log_index }.into());
        };
        let current = self.batch.meta(&record.key)?;
        totals.add(&record.key, current.filter(|_| put.prev_kv));
        if put.ignore_lease || put.value_revision.is_some() {
            let mod_revision = current.ok_or(Refusal::KeyNotFound)?.mod_revision;
            if put.value_revision.is_some_and(|read| read != mod_revision) {
                return Err(Refusal::Conflict.into());
            }
        }
        totals.attached.add(self.batch, put.lease, &record.key)
    }

    /// Adds the keys that `delete` selects to `totals`, until there are too many.
    fn count_deleted(&mut self, delete: &DeleteRangeRequest, totals: &mut Totals) -> Result<(), IndexError> {
        if delete.range_end.is_empty() {
            let current = self.batch.meta(&delete.key)?;
            totals.add(&delete.key, current.filter(|_| delete.prev_kv));
            return Ok(());
        }
        let range = key_range(&delete.key, &delete.range_end);
        self.batch.system.view()?.scan(&range, &mut |key, entry| {
            totals.add(&key, delete.prev_kv.then(|| entry.meta()));
            continue_if_ok(&totals.check())
        })
    }

    /// Adds the keys that `set` selects to `totals`. Refuses a key with a lease, which must keep it.
    fn check_set_deadline(&mut self, set: &SetDeadline, totals: &mut Totals) -> Result<(), CommandError> {
        let mut add = |key: &Bytes, lease: i64| {
            if lease != 0 {
                return Err(Refusal::HasLease);
            }
            totals.add(key, None);
            totals.check()
        };
        if set.range_end.is_empty() {
            let current = self.batch.meta(&set.key)?;
            return Ok(add(&set.key, current.map_or(0, |meta| meta.lease))?);
        }
        let mut result = Ok(());
        let range = key_range(&set.key, &set.range_end);
        self.batch.system.view()?.scan(&range, &mut |key, entry| {
            result = add(&key, entry.lease);
            continue_if_ok(&result)
        })?;
        Ok(result?)
    }

    fn run(&mut self, branch: &Branch<'_>) -> Result<TxnResult, IndexError> {
        let mut result = TxnResult {
            succeeded: branch.succeeded,
            operations: Vec::with_capacity(if self.responds { branch.steps.len() } else { 0 }),
        };
        for step in &branch.steps {
            let done = match step {
                Step::Put(put) => self.put(put)?,
                Step::DeleteRange(delete) => self.delete_range(delete)?,
                Step::SetDeadline(set) => OperationResult::SetDeadline {
                    keys: self.batch.set_deadlines(set)?,
                },
                // The response is the only effect of a read.
                Step::Range(_) if !self.responds => continue,
                Step::Range(range) => self.range(range)?,
                Step::Txn(nested) => OperationResult::Txn(self.run(nested)?),
            };
            if self.responds {
                result.operations.push(done);
            }
        }
        Ok(result)
    }

    /// Returns a key with its current index entry, if the response needs it.
    fn previous(&self, key: &Bytes, prev_kv: bool) -> Result<Option<Pair>, IndexError> {
        if !(prev_kv && self.responds) {
            return Ok(None);
        }
        Ok(self.batch.entry(key)?.map(|entry| (key.clone(), entry)))
    }

    fn put(&mut self, put: &Put) -> Result<OperationResult, IndexError> {
        let record = &self.records[put.position as usize];
        let previous = self.previous(&record.key, put.prev_kv)?;
        let lifetime = if put.ignore_lease || put.keep_deadline {
            let current = self.batch.meta(&record.key)?;
            current.map_or_else(Lifetime::default, |meta| Lifetime {
                lease: meta.lease,
                deadline_ms: meta.deadline_ms,
            })
        } else {
            Lifetime {
                lease: put.lease,
                deadline_ms: put.deadline_ms,
            }
        };
        self.batch.change_key(&record.key, Some((record, lifetime)))?;
        let revision = self.batch.state.revision;
        Ok(OperationResult::Put { revision, previous })
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest) -> Result<OperationResult, IndexError> {
        let keys_before = self.batch.state.keys;
        let mut previous = (delete.prev_kv && self.responds).then(Vec::new);
        if !delete.range_end.is_empty() {
            let range = key_range(&delete.key, &delete.range_end);
            self.batch.delete_range(&range, &mut previous)?;
        } else if self.batch.meta(&delete.key)?.is_some() {
            self.batch.delete_key(&delete.key, &mut previous)?;
        }
        Ok(OperationResult::DeleteRange {
            revision: self.batch.state.revision,
            deleted: keys_before - self.batch.state.keys,
            previous: previous.unwrap_or_default(),
        })
    }

    fn range(&mut self, range: &RangeRequest) -> Result<OperationResult, IndexError> {
        // With a revision, the request reads a state before the transaction.
        let is_earlier = range.revision != 0;
        let read = if range.range_end.is_empty() && !is_earlier {
            let entry = self.batch.entry(&range.key)?;
            let visit = |visitor: &mut Visitor<'_>| {
                if let Some(entry) = entry {
                    // There is no other key.
                    let _ = visitor(range.key.clone(), entry);
                }
                Ok(())
            };
            // One key needs no sorting, and its size is bounded.
            let mut memory = RangeMemory::new(u64::MAX);
            let selected = collect_range(range, &mut memory, visit, &|_| Ok(Bytes::new()), &|| false);
            RangeRead::Done(selected.unwrap_or_default())
        } else {
            let bounds = key_range(&range.key, &range.range_end);
            let overlay = if is_earlier {
                Overlay::new()
            } else {
                self.batch
                    .written()
                    .filter(|(key, _)| bounds.contains(key))
                    .collect()
            };
            let request = range.clone();
            RangeRead::Pending(Box::new(PendingRange { request, overlay }))
        };
        Ok(OperationResult::Range {
            revision: self.batch.state.revision,
            keys_only: range.keys_only,
            read,
        })
    }
}

impl TxnState for Batch<'_> {
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
        Ok(self.slot(key)?.meta)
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
