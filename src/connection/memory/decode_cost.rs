//! Finds the requests that are too expensive to decode on an async worker.
//!
//! The cost of decoding a transaction or a batch depends on how many fields it contains, which is unknown
//! until the whole message has arrived. With few fields, it costs no more than a put of the same size.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use bytes::Bytes;
use nezha_api::field_count::{Lists, Nesting};

/// Size of the prefix of a gRPC message: compression flag and length.
pub const PREFIX_BYTES: usize = 5;
/// Maximum number of submessages in a cheap transaction.
const CHEAP_SUBMESSAGES_MAX: usize = 256;
/// Maximum number of fields in a cheap transaction, including those of its submessages.
const CHEAP_FIELDS_MAX: usize = 8 * CHEAP_SUBMESSAGES_MAX;
/// Maximum size of a cheap transaction in bytes (etcd accepts 1.5 MiB). Copying a larger one would cost more
/// than moving to a blocking thread.
const CHEAP_TXN_BYTES_MAX: usize = 2 << 20;

/// The cost of decoding one message.
#[derive(Debug)]
pub(super) enum DecodeCost {
    Cheap,
    Expensive,
    /// An incomplete transaction, with the bytes that have arrived. The permit of the message counts them.
    Unknown(&'static Lists, Vec<u8>),
}

impl DecodeCost {
    /// Returns the cost of a message of `bytes`, as far as its prefix shows it.
    pub(super) fn of(bytes: usize, is_compressed: bool, lists: Option<&'static Lists>) -> Self {
        match lists {
            _ if is_compressed => Self::Expensive,
            Some(_) if bytes > CHEAP_TXN_BYTES_MAX => Self::Expensive,
            // A submessage has at least two bytes.
            Some(lists) if bytes > 2 * CHEAP_SUBMESSAGES_MAX => Self::Unknown(lists, Vec::new()),
            _ => Self::Cheap,
        }
    }

    /// Takes the next `part` of the message. `missing` counts its bytes and all later ones. Returns the
    /// bytes for the decoder; `None` while the cost is unknown.
    pub(super) fn receive(&mut self, part: Bytes, missing: usize) -> Option<Bytes> {
        let Self::Unknown(lists, received) = self else {
            return Some(part);
        };
        if part.len() < missing {
            received.reserve_exact(missing);
            received.extend_from_slice(&part);
            return None;
        }
        let message = if received.is_empty() {
            part
        } else {
            received.extend_from_slice(&part);
            std::mem::take(received).into()
        };
        let txn = message.get(PREFIX_BYTES..).unwrap_or_default();
        let is_within =
            |nesting: &Nesting, limit| nesting.count(txn, limit).is_ok_and(|count| count <= limit);
        let is_cheap =
            is_within(lists.items, CHEAP_SUBMESSAGES_MAX) && is_within(lists.fields, CHEAP_FIELDS_MAX);
        *self = if is_cheap { Self::Cheap } else { Self::Expensive };
        Some(message)
    }
}
