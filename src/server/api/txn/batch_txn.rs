//! Translates a batch of `KvService` into one of etcd's transactions, so that both share their validation and
//! their limits. What etcd's messages cannot express is kept beside it, and added to its form in the log.

use bytes::Bytes;
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::compare::{CompareResult, CompareTarget};
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::{self, Compare, RequestOp, TxnRequest};
use nezha_api::log;
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::{BatchWriteRequest, CountCheck, Precondition, PutRequest};
use nezha_raft::TimeBounds;
use nezha_store::SuperVersion;
use nezha_store::txn::{self, PrepareError, PreparedTxn, RangeMemory};

use crate::api::kv::{KvHandler, validate};
use crate::gate::key_ranges::{UNBOUNDED, deadline_range, etcd_range};

/// A batch as a transaction.
#[derive(Default)]
pub(crate) struct BatchTxn {
    /// The preconditions, the puts and the deletes. It is the whole batch, unless that needs deadlines.
    pub(crate) txn: TxnRequest,
    /// The lease or the deadline of each put.
    puts: Vec<log::Put>,
    /// For each comparison, the number of keys that it requires.
    counts: Vec<Option<u64>>,
    deadlines: Vec<log::SetDeadline>,
}

impl BatchTxn {
    /// All TTLs start at `now`. Errors: an operation is invalid.
    pub(super) fn of(
        request: BatchWriteRequest,
        kv: &KvHandler,
        now: Option<TimeBounds>,
    ) -> Result<Self, CallError> {
        let mut batch = Self::default();
        for operation in request.operations {
            match operation.operation {
                Some(Operation::Put(put)) => {
                    batch.puts.push(kv.put_options(&put, now)?);
                    batch.add_put(put)?;
                }
                Some(Operation::Delete(delete)) => {
                    batch.add_precondition(&delete.key, delete.precondition)?;
                    batch
                        .txn
                        .success
                        .push(RequestOp::delete_range(delete.key, Bytes::new()));
                }
                // The default is invalid, so a check without a precondition is refused.
                Some(Operation::Check(check)) => {
                    batch.add_precondition(&check.key, Some(check.precondition.unwrap_or_default()))?;
                }
                Some(Operation::SetDeadline(set)) => {
                    let (key, range_end) = deadline_range(&set)?;
                    if range_end.is_empty() {
                        validate::key(&key)?;
                    }
                    batch.deadlines.push(log::SetDeadline {
                        key,
                        range_end,
                        deadline_ms: kv.deadline_of(set.expiry, now)?,
                    });
                }
                Some(Operation::Count(count)) => batch.add_count(count)?,
                Some(Operation::DeleteRange(range)) => {
                    let (start, end) = etcd_range(&range)?;
                    batch.txn.success.push(RequestOp::delete_range(start, end));
                }
                None => {
                    let text = "is not set, or unknown to this version";
                    return Err(errors::invalid_request("operation", text));
                }
            }
        }
        batch.check_deadlines_alone()?;
        Ok(batch)
    }

    /// Whether the batch has only preconditions.
    pub(super) fn only_reads(&self) -> bool {
        self.txn.success.is_empty() && self.deadlines.is_empty()
    }

    /// Returns the changes of deadlines that select ranges.
    pub(super) fn deadline_ranges(&self) -> Vec<log::SetDeadline> {
        let ranges = self.deadlines.iter().filter(|set| !set.range_end.is_empty());
        ranges.cloned().collect()
    }

    /// Returns the whole batch in the form of the log. Reads nothing from `state`.
    pub(super) fn prepare(self, state: &SuperVersion) -> Result<PreparedTxn, PrepareError> {
        let mut prepared = txn::prepare(self.txn, state, &mut RangeMemory::new(0), &|| false)?;
        let log::Txn { compare, success, .. } = &mut prepared.txn;
        for (compare, keys) in compare.iter_mut().zip(self.counts) {
            compare.keys = keys;
        }
        for operation in success.iter_mut() {
            if let Some(log::operation::Operation::Put(put)) = &mut operation.operation {
                *put = log::Put {
                    position: put.position,
                    ..self.puts[put.position as usize]
                };
            }
        }
        success.extend(self.deadlines.into_iter().map(|set| log::Operation {
            operation: Some(log::operation::Operation::SetDeadline(set)),
        }));
        Ok(prepared)
    }

    fn add_put(&mut self, put: PutRequest) -> Result<(), CallError> {
        self.add_precondition(&put.key, put.precondition)?;
        let request = Some(TxnOperation::RequestPut(etcd::PutRequest {
            key: put.key,
            value: put.value,
            lease: put.lease,
            ..etcd::PutRequest::default()
        }));
        self.txn.success.push(RequestOp { request });
        Ok(())
    }

    fn add_precondition(&mut self, key: &Bytes, precondition: Option<Precondition>) -> Result<(), CallError> {
        validate::key(key)?;
        if let Some(revision) = validate::precondition(precondition.as_ref())? {
            self.txn
                .compare
                .push(Compare::mod_revision_is(key.clone(), revision));
            self.counts.push(None);
        }
        Ok(())
    }

    fn add_count(&mut self, count: CountCheck) -> Result<(), CallError> {
        let (key, range_end) = etcd_range(&count.range.unwrap_or_default())?;
        // Each key has a version above 0, so only the number decides.
        self.txn.compare.push(Compare {
            key,
            range_end,
            target: CompareTarget::Version.into(),
            result: CompareResult::Greater.into(),
            target_union: None,
        });
        self.counts.push(Some(count.keys));
        Ok(())
    }

    /// Checks that no other operation changes a key whose deadline is set. Apply relies on this.
    fn check_deadlines_alone(&self) -> Result<(), CallError> {
        if self.deadlines.is_empty() {
            return Ok(());
        }
        let written = self
            .txn
            .success
            .iter()
            .filter_map(|only| match only.request.as_ref()? {
                TxnOperation::RequestPut(put) => Some((&put.key, &[][..], false)),
                TxnOperation::RequestDeleteRange(delete) => Some((&delete.key, &delete.range_end[..], false)),
                TxnOperation::RequestRange(_) | TxnOperation::RequestTxn(_) => None,
            });
        let deadlines = self
            .deadlines
            .iter()
            .map(|set| (&set.key, &set.range_end[..], true));
        let mut ranges = Vec::from_iter(written.chain(deadlines));
        ranges.sort_unstable();
        // How far the earlier ranges reach: all of them, and those of deadlines.
        let mut end_of_all = End::Before(Vec::new());
        let mut end_of_deadlines = End::Before(Vec::new());
        for (key, range_end, sets_deadline) in ranges {
            let other_end = if sets_deadline {
                &end_of_all
            } else {
                &end_of_deadlines
            };
            if End::Before(key.to_vec()) < *other_end {
                let text = "selects a key that another operation of the batch changes";
                return Err(errors::invalid_request("set_deadline", text));
            }
            let end = End::of(key, range_end);
            if sets_deadline {
                end_of_deadlines = end.clone();
            }
            end_of_all = end_of_all.max(end);
        }
        Ok(())
    }
}

/// The end of a range, in the order of keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Vec<u8>),
    Unbounded,
}

impl End {
    /// `key` and `range_end` are as in etcd's requests.
    fn of(key: &[u8], range_end: &[u8]) -> End {
        if range_end.is_empty() {
            End::Before([key, &[0]].concat())
        } else if range_end == UNBOUNDED {
            End::Unbounded
        } else {
            End::Before(range_end.to_vec())
        }
    }
}
