//! Counts an encoded request's fields without decoding it, so that an expensive one can be recognized first.
//!
//! Decoding costs grow with the number of fields, and one megabyte can hold half a million of them. Any
//! message can be inflated like this, because protobuf allows unknown and repeated fields.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use std::any::TypeId;
use std::fmt;

use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::{etcd, v1};

/// The submessages whose fields count as well, by their field numbers.
pub struct Nesting(&'static [(u32, &'static Nesting)]);

/// How to count a request with lists, such as a transaction or a batch.
pub struct Lists {
    /// Counts the items of its lists, but not their fields.
    pub items: &'static Nesting,
    /// Counts all of its fields.
    pub fields: &'static Nesting,
}

impl Lists {
    /// Returns how to count `message`; `None` unless it is a large request with lists.
    pub fn of(message: TypeId) -> Option<&'static Lists> {
        let requests = [
            (TypeId::of::<etcd::TxnRequest>(), &TXN),
            (TypeId::of::<v1::ImportRequest>(), &TXN),
            (TypeId::of::<v1::BatchGetRequest>(), &BATCH_GET),
            (TypeId::of::<v1::BatchWriteRequest>(), &BATCH_WRITE),
        ];
        requests
            .into_iter()
            .find_map(|(request, lists)| (request == message).then_some(lists))
    }
}

impl fmt::Debug for Lists {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A transaction's nesting is a cycle.
        f.debug_struct("Lists").finish_non_exhaustive()
    }
}

/// The lists of a transaction, or of an import.
pub static TXN: Lists = Lists {
    items: &TXN_SUBMESSAGES,
    fields: &TXN_FIELDS,
};
static BATCH_GET: Lists = Lists {
    items: &FLAT,
    fields: &FLAT,
};
static BATCH_WRITE: Lists = Lists {
    items: &FLAT,
    fields: &Nesting(&[(1, &BATCH_OPERATION)]),
};
/// A check and a change of deadlines nest like a delete.
static BATCH_OPERATION: Nesting = Nesting(&[
    (1, &PUT),
    (2, &DELETE),
    (3, &DELETE),
    (4, &DELETE),
    (5, &Nesting(&[(1, &FLAT)])),
    (6, &FLAT),
]);

static FLAT: Nesting = Nesting(&[]);

/// Counts the comparisons and operations of a transaction, but not their fields. The users and roles of an
/// import have the numbers of `success` and `failure`.
static TXN_SUBMESSAGES: Nesting = Nesting(&[(2, &OPERATION_SUBMESSAGES), (3, &OPERATION_SUBMESSAGES)]);
static OPERATION_SUBMESSAGES: Nesting = Nesting(&[(4, &TXN_SUBMESSAGES)]);

/// Counts all fields of a transaction. The numbers 6 and 7 are the keys and leases of an import.
static TXN_FIELDS: Nesting = Nesting(&[
    (1, &FLAT),
    (2, &OPERATION),
    (3, &OPERATION),
    (6, &FLAT),
    (7, &FLAT),
]);
static OPERATION: Nesting = Nesting(&[(1, &FLAT), (2, &FLAT), (3, &FLAT), (4, &TXN_FIELDS)]);

static PUT: Nesting = Nesting(&[(3, &FLAT)]);
static DELETE: Nesting = Nesting(&[(2, &FLAT)]);
static PIPELINE: Nesting = Nesting(&[(3, &PUT), (4, &DELETE), (5, &FLAT), (6, &FLAT)]);
static PROCLAIM: Nesting = Nesting(&[(1, &FLAT)]);

impl Nesting {
    /// Returns the nesting of a request that has no list, but may be as large as a value; `None` for all
    /// other messages.
    pub(crate) fn of_value_request(message: TypeId) -> Option<&'static Nesting> {
        let requests = [
            (TypeId::of::<v1::PutRequest>(), &PUT),
            (TypeId::of::<v1::DeleteRequest>(), &DELETE),
            (TypeId::of::<v1::PipelineRequest>(), &PIPELINE),
            (TypeId::of::<etcd::PutRequest>(), &FLAT),
            (TypeId::of::<etcd::CampaignRequest>(), &FLAT),
            (TypeId::of::<etcd::ProclaimRequest>(), &PROCLAIM),
        ];
        requests
            .into_iter()
            .find_map(|(request, nesting)| (request == message).then_some(nesting))
    }

    /// Counts the fields of `message`. Stops when the count exceeds `limit`. Errors: it is malformed.
    pub fn count(&self, message: &[u8], limit: usize) -> Result<usize, DecodeError> {
        let mut count = 0_usize;
        let mut messages = vec![(message, self)];
        while let Some((mut rest, nesting)) = messages.pop() {
            while !rest.is_empty() && count <= limit {
                let (number, wire_type) = decode_key(&mut rest)?;
                count = count.saturating_add(1);
                if matches!(wire_type, WireType::StartGroup | WireType::EndGroup) {
                    // `skip_field` would visit all fields of the group without counting them.
                    continue;
                }
                let start = rest;
                skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
                let nested = nesting.0.iter().find(|(nested, _)| *nested == number);
                if let (WireType::LengthDelimited, Some((_, inner))) = (wire_type, nested) {
                    let mut content = start
                        .get(..start.len().saturating_sub(rest.len()))
                        .unwrap_or_default();
                    decode_varint(&mut content)?;
                    messages.push((content, inner));
                }
            }
        }
        Ok(count)
    }
}
