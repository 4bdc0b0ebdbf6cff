//! Counts the memory that clients make this member hold, and shares it fairly between them. (I12)
//!
//! One [`Accountant`] has the budget. Each connection has an [`Account`], and each use of memory holds a
//! [`Permit`] of it. `admission` counts request messages before they are read, and `response_body` counts
//! responses until they are sent. `fair_share` selects the connections that are cut off if others wait.

mod accountant;
pub mod admission;
mod client;
mod fair_share;
mod ledger;
pub mod response_body;
pub mod response_writer;

pub use accountant::{Account, Accountant, CONNECTION_BYTES, Permit, SCAN_THREADS_MAX, SHARE_BYTES_MIN};
pub use client::{
    Client, ClientId, Count, Counted, PROPOSED_BYTES_MAX, RANGE_WRITES_MAX, READERS_MAX, Slots, host_of,
};
pub use fair_share::Cause;
pub use ledger::Purpose;

use futures::stream::BoxStream;
use nezha_api::errors::CallError;
use tonic::Status;

/// A message or value up to this size needs no permit, because the permit of its call includes it.
pub const UNCOUNTED_BYTES_MAX: u64 = 4 << 10;

/// A response with the permit for its bytes, which is held until the connection has taken the response.
#[derive(Debug)]
pub struct Admitted<T>(pub T, pub Option<Permit>);

/// A small response needs no permit.
impl<T> From<T> for Admitted<T> {
    fn from(response: T) -> Self {
        Admitted(response, None)
    }
}

/// Result of a unary call.
pub type Reply<T> = Result<Admitted<T>, CallError>;

/// Result of a call with a stream of responses.
pub type StreamReply<T> = Result<BoxStream<'static, Result<T, Status>>, CallError>;
