//! Evaluates a transaction's comparisons, and chooses which branch to run.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::{self, DeleteRangeRequest, RangeRequest};
use nezha_api::log::operation::Operation;
use nezha_api::log::{Compare, ComparedValues, Put, SetDeadline, Txn};

use super::{CommandError, RangeError, RangeMemory, Refusal, key_range};
use crate::index::{IndexEntryMeta, IndexError, ScanItem, ScanRange};
use crate::{StoreError, SuperVersion};

/// Maximum number of keys that the comparisons of a transaction read. Belongs to the format of the log,
/// because all replicas must refuse the same requests.
const COMPARED_KEYS_MAX: u64 = 1_000_000;

/// State of the keys before a transaction.
pub trait TxnState {
    /// Returns the metadata of a key.
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError>;

    /// Visits the metadata of all keys in `range`, until `visit` returns false.
    fn visit(
        &mut self,
        range: &ScanRange,
        visit: &mut dyn FnMut(IndexEntryMeta) -> bool,
    ) -> Result<(), IndexError>;
}

/// The operations of a transaction that run.
#[derive(Debug)]
pub struct Branch<'a> {
    /// Whether all comparisons hold.
    pub succeeded: bool,
    /// The operations in order.
    pub steps: Vec<Step<'a>>,
}

/// An operation that runs.
#[derive(Debug)]
pub enum Step<'a> {
    /// Writes a key.
    Put(&'a Put),
    /// Deletes keys.
    DeleteRange(&'a DeleteRangeRequest),
    /// Changes the deadlines of keys.
    SetDeadline(&'a SetDeadline),
    /// Reads keys.
    Range(&'a RangeRequest),
    /// A nested transaction.
    Txn(Branch<'a>),
}

impl<'a> Branch<'a> {
    /// Evaluates all comparisons on `state`, nested transactions included.
    ///
    /// Refuses with `Conflict` if a key has changed whose value the leader has compared, and with
    /// `TooManyKeys` above `COMPARED_KEYS_MAX`.
    pub fn choose(txn: &'a Txn, state: &mut dyn TxnState) -> Result<Branch<'a>, CommandError> {
        let keys_left = COMPARED_KEYS_MAX;
        Chooser { state, keys_left }.branch(txn)
    }

    /// Visits all operations in order, nested transactions included.
    pub fn try_visit<E>(&self, visit: &mut dyn FnMut(&Step<'a>) -> Result<(), E>) -> Result<(), E> {
        for step in &self.steps {
            match step {
                Step::Txn(nested) => nested.try_visit(visit)?,
                step => visit(step)?,
            }
        }
        Ok(())
    }
}

struct Chooser<'s> {
    state: &'s mut dyn TxnState,
    /// Number of keys that further comparisons may read.
    keys_left: u64,
}

impl Chooser<'_> {
    fn branch<'a>(&mut self, txn: &'a Txn) -> Result<Branch<'a>, CommandError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = self.holds(compare)?;
            if !succeeded {
                break;
            }
        }
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let mut steps = Vec::with_capacity(operations.len());
        for operation in operations {
            steps.push(match &operation.operation {
                Some(Operation::Put(put)) => Step::Put(put),
                Some(Operation::DeleteRange(delete)) => Step::DeleteRange(delete),
                Some(Operation::SetDeadline(set)) => Step::SetDeadline(set),
                Some(Operation::Range(range)) => Step::Range(range),
                Some(Operation::Txn(nested)) => Step::Txn(self.branch(nested)?),
                // The validation refuses this before the leader proposes it.
                None => continue,
            });
        }
        Ok(Branch { succeeded, steps })
    }

    fn holds(&mut self, compare: &Compare) -> Result<bool, CommandError> {
        let Some(request) = &compare.compare else {
            return Ok(true);
        };
        let mut keys = 0;
        let mut mod_revision = 0;
        let mut all_hold = true;
        let keys_left = self.keys_left;
        let mut add = |meta: IndexEntryMeta| {
            keys += 1;
            mod_revision = meta.mod_revision.max(mod_revision);
            all_hold &= number_holds(request, Some(meta));
            // The result of a comparison of values needs all keys.
            (all_hold || compare.values.is_some()) && keys <= keys_left
        };
        if request.range_end.is_empty() {
            if let Some(meta) = self.state.meta(&request.key)? {
                add(meta);
            }
        } else {
            self.state
                .visit(&key_range(&request.key, &request.range_end), &mut add)?;
        }
        let left = keys_left.checked_sub(keys);
        self.keys_left = left.ok_or(Refusal::TooManyKeys)?;
        if let Some(values) = &compare.values {
            if (values.keys, values.mod_revision) != (keys, mod_revision)
                && !planted!("compared-value-outdated")
            {
                return Err(Refusal::Conflict.into());
            }
            return Ok(values.holds);
        }
        if let Some(required) = compare.keys {
            return Ok(all_hold && keys == required);
        }
        Ok(if keys == 0 {
            number_holds(request, None)
        } else {
            all_hold
        })
    }
}

/// Compares the values in the range of `compare` with `requested`. The leader does this before it proposes
/// the transaction, and apply checks that the keys have not changed since.
///
/// Blocking: reads values, until `is_canceled` returns true.
pub(super) fn compare_values(
    compare: &etcd::Compare,
    requested: &Bytes,
    state: &SuperVersion,
    memory: &mut RangeMemory,
    is_canceled: &dyn Fn() -> bool,
) -> Result<ComparedValues, RangeError> {
    let mut compared = ComparedValues {
        holds: true,
        keys: 0,
        mod_revision: 0,
    };
    let mut failed = Ok(());
    let range = key_range(&compare.key, &compare.range_end);
    let scanned = state.index().scan(&range, &mut |item| {
        let ScanItem::Row { key, entry } = item else {
            return ControlFlow::Continue(());
        };
        if is_canceled() {
            failed = Err(RangeError::Canceled);
            return ControlFlow::Break(());
        }
        compared.keys += 1;
        if compared.keys > COMPARED_KEYS_MAX {
            // Apply refuses the transaction.
            return ControlFlow::Break(());
        }
        compared.mod_revision = compared.mod_revision.max(entry.mod_revision);
        // After the first difference, keys are only counted.
        if compared.holds {
            match memory.while_reading(&entry, || Ok(state.read(&entry, &key)?.cmp(requested))) {
                Ok(ordering) => compared.holds = result_holds(compare.result, ordering),
                Err(error) => {
                    failed = Err(error);
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(StoreError::from)?;
    failed?;
    compared.holds &= compared.keys > 0;
    Ok(compared)
}

/// Compares a number of one key; all numbers of an absent key are 0. True for a comparison of values.
fn number_holds(compare: &etcd::Compare, meta: Option<IndexEntryMeta>) -> bool {
    let number = |revision: u64| revision.cast_signed();
    let Ok(target) = CompareTarget::try_from(compare.target) else {
        // As in etcd.
        return result_holds(compare.result, Ordering::Equal);
    };
    let (actual, requested) = match target {
        CompareTarget::Version => (
            meta.map_or(0, |meta| number(meta.version)),
            match compare.target_union {
                Some(TargetUnion::Version(version)) => version,
                _ => 0,
            },
        ),
        CompareTarget::Create => (
            meta.map_or(0, |meta| number(meta.create_revision)),
            match compare.target_union {
                Some(TargetUnion::CreateRevision(revision)) => revision,
                _ => 0,
            },
        ),
        CompareTarget::Mod => (
            meta.map_or(0, |meta| number(meta.mod_revision)),
            match compare.target_union {
                Some(TargetUnion::ModRevision(revision)) => revision,
                _ => 0,
            },
        ),
        CompareTarget::Lease => (
            meta.map_or(0, |meta| meta.lease),
            match compare.target_union {
                Some(TargetUnion::Lease(lease)) => lease,
                _ => 0,
            },
        ),
        CompareTarget::Value => return true,
    };
    result_holds(compare.result, actual.cmp(&requested))
}

/// Whether `ordering` of the actual and the requested value satisfies a comparison. As in etcd, an unknown
/// `result` always holds.
fn result_holds(result: i32, ordering: Ordering) -> bool {
    match CompareResult::try_from(result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state in which every range has this number of keys.
    struct Keys(u64);

    impl TxnState for Keys {
        fn meta(&mut self, _: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
            Ok(None)
        }

        fn visit(
            &mut self,
            _: &ScanRange,
            visit: &mut dyn FnMut(IndexEntryMeta) -> bool,
        ) -> Result<(), IndexError> {
            let meta = IndexEntryMeta {
                create_revision: 2,
                mod_revision: 2,
                version: 1,
                lease: 0,
                deadline_ms: 0,
                original_len: 0,
                stored_len: 0,
                segment: None,
            };
            let _ = (0..self.0).all(|_| visit(meta));
            Ok(())
        }
    }

    /// Regression: a transaction could compare any number of keys, and delayed all other writes until then.
    #[test]
    fn the_number_of_compared_keys_is_limited() {
        let compare = Compare {
            compare: Some(etcd::Compare {
                result: CompareResult::Greater.into(),
                range_end: Bytes::from_static(&[0]),
                ..etcd::Compare::default()
            }),
            ..Compare::default()
        };
        let txn = Txn {
            compare: vec![compare; 2],
            ..Txn::default()
        };
        let refusal = |keys| {
            Branch::choose(&txn, &mut Keys(keys))
                .err()
                .map(|error| error.into_refusal().unwrap())
        };
        assert_eq!(refusal(COMPARED_KEYS_MAX / 2), None);
        assert_eq!(refusal(COMPARED_KEYS_MAX / 2 + 1), Some(Refusal::TooManyKeys));
    }
}
