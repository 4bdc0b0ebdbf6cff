//! Metadata of a call: origin, deadline, forwarding, admission.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use std::sync::Arc;
use std::time::Duration;

use nezha_api::codec::AnyMessage;
use nezha_api::errors::{self, CallError};
use nezha_api::log::WriteTag;
use nezha_api::v1::WriteId;
use nezha_api::{WRITE_ID_HEADER, transfer_time};
use nezha_connection::memory::{Account, ClientLimits, Permit, PermitSlot, Purpose, Slot};
use nezha_store::command::Author;
use nezha_store::system::auth::{Auth, Caller};
use nezha_transport::{TO_HEADER, header_number};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::Request;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::metadata::{MetadataMap, MetadataValue};

use super::dialect::{Dialect, NATIVE};

/// Header of the response to a forwarded call: the revision of the leader after the call.
pub const LEADER_REVISION: &str = "nezha-revision";
/// Header of a forwarded call: the number and the address of the connection of its client.
pub const CLIENT: &str = "nezha-client";
/// Header of a forwarded call: the id of its user, and the login revision. Only the peer port reads it.
const USER: &str = "nezha-user";
/// Header of a forwarded call with a large request: its size in bytes.
pub const REQUEST_BYTES: &str = "nezha-request-bytes";
/// Header of the response to a forwarded call whose client the leader has cut off.
pub const CUT_OFF: &str = "nezha-cut-off";
/// Header of a client that wants the error NOT_LEADER instead of forwarding.
pub const NO_FORWARD: &str = "nezha-no-forward";
/// Header of an etcd client that wants an immediate error while there is no leader.
const HAS_LEADER: &str = "hasleader";
/// Header of requests that are compressed.
pub const ENCODING: &str = "grpc-encoding";
/// Header with the timeout of the caller.
pub const TIMEOUT: &str = "grpc-timeout";
/// Timeout for calls that set none. It starts once the message has arrived, so that a slow sender is not
/// penalized. Large messages get more time; see [`transfer_time`].
const DEADLINE_DEFAULT: Duration = Duration::from_secs(60);
/// Upper limit for the timeout that a caller sets.
const DEADLINE_MAX: Duration = Duration::from_secs(3600);
/// Admission deadline for calls that set no timeout: effectively none.
const UNLIMITED: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Where a call comes from. The port decides this rather than a header, so that a client cannot pose as a
/// member and claim another user's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The client port, through gRPC or HTTP.
    Client,
    /// The peer port, from a member of this cluster. Such a call is not forwarded again.
    Member,
    /// The peer port, from a node that is not a member yet.
    NonMember,
    /// A task of this member, without a connection.
    Internal,
}

/// What the port knows about a call, in the extensions of its request.
#[derive(Debug, Clone)]
pub struct Arrival {
    /// When its headers arrived. Deadlines count from then, because the message may wait for admission.
    pub at: Instant,
    /// The port sets it; a client cannot choose it.
    pub origin: Origin,
    /// The API to which its path belongs.
    pub dialect: &'static Dialect,
    /// Counts the memory of the connection on which the call has arrived.
    pub account: Account,
}

/// The caller, the deadline and the memory permits of one call.
#[derive(Debug, Clone)]
pub struct CallContext {
    /// From [`Arrival::origin`], or [`Origin::Internal`] if this member has made the call.
    pub(crate) origin: Origin,
    /// The identity of the call. For a client, the gate sets it from the token or the certificate.
    pub caller: Caller,
    /// The token of a client, until the gate has verified it.
    pub token: Option<HeaderValue>,
    /// The API that the client uses.
    pub(crate) dialect: &'static Dialect,
    /// Whether the client has set `hasleader`.
    pub(crate) requires_leader: bool,
    /// Id of the member that must serve the call; 0: any.
    pub(crate) addressee: u64,
    /// When the headers of the request arrived, before it waited for admission.
    pub(crate) arrived: Instant,
    /// Slightly before the deadline of the caller, so that it receives a specific error instead of its own
    /// timeout.
    pub deadline: Instant,
    /// Whether the caller has set the deadline.
    pub(crate) deadline_stated: bool,
    /// Permit for the bytes of the request; held while they may be in memory.
    pub permit: Option<Permit>,
    /// Permit for the values that a transaction copies into its log entry; held like `permit`.
    pub(crate) copies: Option<Permit>,
    /// Slot of a transaction for which apply reads key ranges; held like `permit`.
    pub(crate) range_write: Option<Arc<Slot>>,
    /// Disk space for the index entries whose deadlines a range changes, which its command does not show.
    pub(crate) range_index_bytes: u64,
    /// The call delays other writes of some keys, and so is not delayed itself.
    pub(crate) holds_keys: bool,
    /// The id of a write, from its caller or from the gate.
    pub(crate) write_id: Option<WriteId>,
    /// Counts all memory of the call.
    pub account: Account,
    no_forward: bool,
}

impl CallContext {
    /// Reads the metadata of `request` and takes its permit.
    pub(crate) fn of(request: &Request<AnyMessage>) -> Self {
        let mut call = Self::of_stream(request);
        call.permit = request
            .extensions()
            .get::<PermitSlot>()
            .and_then(PermitSlot::take);
        if call.permit.is_some() && !call.deadline_stated {
            // The connections to the other members may be slow.
            call.deadline = after(call.deadline, transfer_time(request.get_ref().encoded_len()));
        }
        call
    }

    fn from_metadata(metadata: &MetadataMap, arrival: Arrival) -> Self {
        let Arrival {
            at: arrived,
            origin,
            dialect,
            account,
        } = arrival;
        let set = |name| metadata.get(name).is_some_and(|value| value.as_bytes() == b"1");
        let stated = metadata.get(TIMEOUT).and_then(|value| value.to_str().ok());
        let stated = stated.and_then(|text| stated_deadline(text, arrived));
        let (caller, token) = match origin {
            Origin::Client => (Caller::ANONYMOUS, token_of(metadata.as_ref())),
            Origin::Member if metadata.contains_key(CLIENT) => {
                (forwarded_caller(metadata).unwrap_or_default(), None)
            }
            Origin::Member | Origin::NonMember | Origin::Internal => (Caller::MEMBER, None),
        };
        Self {
            origin,
            caller,
            token,
            dialect,
            requires_leader: metadata.contains_key(HAS_LEADER),
            addressee: header_number(metadata.as_ref(), TO_HEADER),
            no_forward: set(NO_FORWARD),
            arrived,
            deadline: stated.unwrap_or_else(|| after(Instant::now(), DEADLINE_DEFAULT)),
            deadline_stated: stated.is_some(),
            permit: None,
            copies: None,
            range_write: None,
            range_index_bytes: 0,
            holds_keys: false,
            write_id: write_id_of(metadata, origin),
            account,
        }
    }

    /// Returns the metadata of a call that this member makes itself. `timeout`: as for
    /// [`CallContext::operation`].
    pub(crate) fn internal(timeout: Duration) -> Self {
        let arrival = Arrival {
            at: Instant::now(),
            origin: Origin::Internal,
            dialect: &NATIVE,
            account: Account::internal(),
        };
        Self::from_metadata(&MetadataMap::new(), arrival).operation(timeout, None)
    }

    /// Reads the metadata of a stream. Each of its messages has its own permit.
    pub(crate) fn of_stream<T>(request: &Request<T>) -> Self {
        let arrival = request.extensions().get().cloned();
        Self::from_metadata(
            request.metadata(),
            arrival.expect("the router records each arrival"),
        )
    }

    /// Returns the metadata of an operation that just arrived on the stream of this call. `timeout` comes
    /// from the caller; zero: none.
    pub fn operation(&self, timeout: Duration, permit: Option<Permit>) -> CallContext {
        let stated = !timeout.is_zero();
        let arrived = Instant::now();
        CallContext {
            origin: self.origin,
            caller: self.caller,
            token: self.token.clone(),
            dialect: self.dialect,
            // As in etcd, an open stream survives an election.
            requires_leader: false,
            addressee: 0,
            no_forward: self.no_forward,
            arrived,
            deadline: if stated {
                response_deadline(timeout, arrived)
            } else {
                after(arrived, DEADLINE_DEFAULT)
            },
            deadline_stated: stated,
            permit,
            copies: None,
            range_write: None,
            range_index_bytes: 0,
            holds_keys: false,
            write_id: None,
            account: self.account.clone(),
        }
    }

    /// Returns the header of the commands of this call.
    pub(crate) fn author(&self) -> Author {
        let tag = self.write_id.map(
            |WriteId {
                 client,
                 sequence,
                 member,
                 ..
             }| WriteTag {
                client,
                sequence,
                member,
            },
        );
        Author {
            caller: self.caller,
            tag,
        }
    }

    /// Reserves memory for a response of `bytes`. Errors: see [`Account::acquire`].
    pub(crate) async fn reserve(&self, bytes: u64) -> Result<Permit, CallError> {
        self.account
            .acquire(Purpose::Response, bytes, self.deadline)
            .await
    }

    /// Reserves memory for a call that its client does not repeat. Errors: OVERLOADED at the deadline.
    pub(crate) async fn reserve_until_deadline(
        &self,
        purpose: Purpose,
        bytes: u64,
    ) -> Result<Permit, CallError> {
        self.account
            .acquire_until(purpose, bytes, Some(self.deadline))
            .await
    }

    /// Returns the limits of the user, so that more connections give it no advantage. With the role `root`,
    /// and without authentication, each connection has its own.
    pub(crate) fn user_limits(&self, auth: &Auth) -> ClientLimits {
        if auth.is_root(self.caller) {
            return self.account.limits.clone();
        }
        self.account.accountant().user_limits(self.caller.user_id)
    }

    /// Waits until the deadline for a future that changes nothing. Errors: TIMED_OUT, which names `what`.
    pub async fn wait_for<T>(&self, what: &str, future: impl Future<Output = T>) -> Result<T, CallError> {
        let result = timeout_at(self.deadline, future).await;
        result.map_err(|_| errors::timed_out(&self.account.accountant().node, what))
    }

    /// Returns the token that the gate has not verified yet.
    pub(crate) fn token(&self) -> Option<&str> {
        self.token.as_ref().map(token_text)
    }

    /// Whether the call may be forwarded to the leader. Calls are forwarded only once.
    pub(crate) fn may_forward(&self) -> bool {
        self.origin != Origin::Member && !self.no_forward
    }

    /// Whether the call waits while there is no leader. A forwarded call waits at the member that has
    /// forwarded it, which may know the new leader first.
    pub(crate) fn waits_for_leader(&self) -> bool {
        self.dialect.waits_for_leader && !self.requires_leader && self.origin != Origin::Member
    }

    /// Returns the request that forwards this call, with all metadata that the leader needs.
    pub(crate) fn forwarded<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        let value = |text: String| text.try_into().expect("numbers and addresses are valid metadata");
        metadata.insert(
            CLIENT,
            value(format!("{} {}", self.account.id.number, self.account.address)),
        );
        if self.caller != Caller::ANONYMOUS {
            metadata.insert(
                USER,
                value(format!("{} {}", self.caller.user_id, self.caller.login_revision)),
            );
        }
        if self.requires_leader {
            metadata.insert(HAS_LEADER, MetadataValue::from_static("true"));
        }
        if let Some(id) = self.write_id {
            metadata.insert_bin(WRITE_ID_HEADER, MetadataValue::from_bytes(&id.encode_to_vec()));
        }
        // Otherwise the leader uses its default.
        if self.deadline_stated {
            request.set_timeout(self.deadline.saturating_duration_since(Instant::now()));
        }
        request
    }
}

pub(super) fn token_of(headers: &HeaderMap) -> Option<HeaderValue> {
    let token = headers.get("token").or_else(|| headers.get("authorization"));
    let mut token = token.filter(|token| !token.is_empty())?.clone();
    // `Debug` then hides it.
    token.set_sensitive(true);
    Some(token)
}

/// Returns the token in the value of a header.
pub(super) fn token_text(header: &HeaderValue) -> &str {
    let text = header.to_str().unwrap_or_default();
    text.strip_prefix("Bearer ").unwrap_or(text)
}

/// A malformed id names no leader, so that its write is refused.
fn write_id_of(metadata: &MetadataMap, origin: Origin) -> Option<WriteId> {
    let bytes = metadata.get_bin(WRITE_ID_HEADER)?.to_bytes();
    let id = WriteId::decode(bytes.unwrap_or_default()).unwrap_or_default();
    let member = if origin == Origin::Member { id.member } else { 0 };
    Some(WriteId { member, ..id })
}

fn forwarded_caller(metadata: &MetadataMap) -> Option<Caller> {
    let (user_id, login_revision) = metadata.get(USER)?.to_str().ok()?.split_once(' ')?;
    Some(Caller {
        user_id: user_id.parse().ok()?,
        login_revision: login_revision.parse().ok()?,
    })
}

/// Returns until when a request may wait for admission. `arrived` is when its `headers` arrived.
pub fn admission_deadline(headers: &HeaderMap, arrived: Instant) -> Instant {
    let timeout = headers.get(TIMEOUT).and_then(|value| value.to_str().ok());
    let stated = timeout.and_then(|text| stated_deadline(text, arrived));
    stated.unwrap_or(after(arrived, UNLIMITED))
}

fn stated_deadline(text: &str, arrived: Instant) -> Option<Instant> {
    Some(response_deadline(parse_timeout(text)?, arrived))
}

/// Returns the deadline for sending a response to a caller with this timeout.
fn response_deadline(timeout: Duration, arrived: Instant) -> Instant {
    let timeout = timeout.min(DEADLINE_MAX);
    let early = timeout
        .checked_div(20)
        .unwrap_or_default()
        .clamp(Duration::from_millis(1), Duration::from_millis(50));
    after(arrived, timeout.saturating_sub(early))
}

/// Like `start + time`, but a time that overflows has already passed.
fn after(start: Instant, time: Duration) -> Instant {
    start.checked_add(time).unwrap_or(start)
}

/// Parses a gRPC timeout: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.checked_mul(3600)?),
        "M" => Duration::from_secs(number.checked_mul(60)?),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `request` as the router passes it on.
    fn arrive(mut request: Request<()>, at: Instant, origin: Origin) -> Request<AnyMessage> {
        let dialect = &NATIVE;
        let account = Account::internal();
        request.extensions_mut().insert(Arrival {
            at,
            origin,
            dialect,
            account,
        });
        request.map(AnyMessage::new)
    }

    fn call(pairs: &[(&'static str, &'static str)]) -> CallContext {
        let mut request = arrive(Request::new(()), Instant::now(), Origin::Client);
        for (name, value) in pairs {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        CallContext::of(&request)
    }

    #[test]
    fn a_client_can_disable_forwarding() {
        assert!(call(&[]).may_forward());
        assert!(!call(&[(NO_FORWARD, "1")]).may_forward());
        assert!(call(&[(NO_FORWARD, "0")]).may_forward());
    }

    #[test]
    fn the_leader_receives_the_metadata_of_the_client() {
        let at_leader =
            |pairs| CallContext::of(&arrive(call(pairs).forwarded(()), Instant::now(), Origin::Member));
        let with = at_leader(&[(TIMEOUT, "2S"), (HAS_LEADER, "true")]);
        assert!(with.requires_leader && with.deadline < Instant::now() + Duration::from_secs(2));
        let without = at_leader(&[]);
        assert!(!without.requires_leader && !without.deadline_stated && !without.may_forward());
    }

    #[test]
    fn timeouts_are_parsed_as_grpc_states_them() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("2S"), Some(Duration::from_secs(2)));
        assert_eq!(
            parse_timeout("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3600))
        );
        for bad in ["", "S", "5", "1234567890S", "-1S", "1s", "5\u{fc}"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_deadline_is_a_little_before_the_callers() {
        let now = Instant::now();
        let after = |text| stated_deadline(text, now).map(|deadline| deadline - now);
        // Earlier by a twentieth, at least 1 ms and at most 50 ms.
        assert_eq!(after("2S"), Some(Duration::from_millis(1950)));
        assert_eq!(after("400m"), Some(Duration::from_millis(380)));
        assert_eq!(after("10m"), Some(Duration::from_millis(9)));
        assert_eq!(after("1u"), Some(Duration::ZERO));
        assert_eq!(after("9H"), Some(Duration::from_millis(3_599_950)), "the maximum");
        assert_eq!(after("soon"), None);
        assert!(call(&[("grpc-timeout", "2S")]).deadline_stated);
        assert!(!call(&[]).deadline_stated);
    }

    /// Regression: after waiting for admission, a call had its full timeout again.
    #[test]
    fn the_deadline_of_a_caller_counts_from_the_arrival() {
        let arrived = Instant::now() - Duration::from_secs(1);
        let mut request = arrive(Request::new(()), arrived, Origin::Client);
        request.metadata_mut().insert(TIMEOUT, "2S".parse().unwrap());
        let deadline = CallContext::of(&request).deadline;
        let headers = request.into_parts().0.into_headers();
        assert_eq!(deadline, admission_deadline(&headers, arrived));
        assert!(deadline < arrived + Duration::from_secs(2));
    }

    /// Regression: a value that needed more than a minute to arrive was rejected.
    #[test]
    fn without_a_deadline_the_time_of_the_upload_does_not_count() {
        for timeout in [None, Some("nonsense")] {
            let arrived = Instant::now() - DEADLINE_DEFAULT;
            let mut request = arrive(Request::new(()), arrived, Origin::Client);
            if let Some(text) = timeout {
                request.metadata_mut().insert(TIMEOUT, text.parse().unwrap());
            }
            assert!(CallContext::of(&request).deadline >= arrived + 2 * DEADLINE_DEFAULT);
            let headers = request.into_parts().0.into_headers();
            assert!(admission_deadline(&headers, arrived) > arrived + DEADLINE_MAX);
        }
    }
}
