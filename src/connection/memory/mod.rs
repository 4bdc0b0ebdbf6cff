//! Accounts for the memory that clients make this member hold, and shares it fairly between them. (I12)
//!
//! A single [`Accountant`] owns the budget. Each connection gets an [`Account`], and anything that uses
//! memory holds a [`Permit`] from that account. `admitted_body` charges for requests before they are read,
//! and `response_body` charges for responses until they are sent. When clients have to wait, `fair_share`
//! chooses which connections to cut off. `per_connection_limits` adds fixed limits for each connection.
//!
//! Because the port already charges for each call's request and response, most handlers need no memory
//! accounting of their own. A handler that returns values is the exception: it calls `CallContext::reserve`
//! before reading them, and returns [`Admitted`].

mod accountant;
pub(crate) mod admitted_body;
mod budget;
mod connection;
mod decode_cost;
mod fair_share;
mod per_connection_limits;
pub(crate) mod response_body;
mod response_writer;

pub use accountant::{Account, Accountant, CONNECTION_BYTES, Permit, SCAN_THREADS_MAX, SHARE_BYTES_MIN};
pub use admitted_body::{
    AdmittedBody, BodyKind, FORWARDED_WINDOW_BYTES, MessageLimit, PermitSlot, RESPONSE_WINDOW_BYTES,
    UnadmittedBytes, Upload,
};
pub use budget::{Purpose, ceiling_bytes};
pub use connection::{ClientId, Connection, Count, Counted, ExpiredRead, host_of};
pub use decode_cost::PREFIX_BYTES;
pub use fair_share::Cause;
pub use per_connection_limits::{ClientLimits, Limit, Slot};
pub use response_body::{CALL_BYTES, OpenCall};
pub use response_writer::{RESPONSE_BYTES_MAX, ResponseWriter, grpc_body, trailers};

use futures::stream::BoxStream;
use nezha_api::errors::CallError;
use tonic::Status;

/// A message or value up to this size needs no permit, because the permit of its call includes it.
pub const UNCOUNTED_BYTES_MAX: u64 = 4 << 10;

/// A response with the permit for its bytes, which is held until the connection has taken the response.
#[derive(Debug)]
pub struct Admitted<T>(pub T, pub Option<Permit>);

/// What a handler returns: a small message, or an [`Admitted`] one.
pub trait Respond {
    /// The protobuf message that the client receives.
    type Message;

    /// Returns the message with its permit, if it has one.
    fn into_admitted(self) -> Admitted<Self::Message>;
}

impl<A: prost::Message> Respond for A {
    type Message = A;

    fn into_admitted(self) -> Admitted<A> {
        Admitted(self, None)
    }
}

impl<A> Respond for Admitted<A> {
    type Message = A;

    fn into_admitted(self) -> Self {
        self
    }
}

/// Result of a unary call that returns values.
pub type Reply<T> = Result<Admitted<T>, CallError>;

/// Result of a call with a stream of responses.
pub type StreamReply<T> = Result<BoxStream<'static, Result<T, Status>>, CallError>;
