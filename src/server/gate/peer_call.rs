//! Sends a client's call to another member's peer port, and accounts for the memory of the response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use nezha_api::codec::{AnyCodec, AnyMessage};
use nezha_connection::memory::{Account, AdmittedBody, BodyKind, Cause, MessageLimit, PermitSlot};
use nezha_transport::MemberChannel;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Response, Status};
use tower::util::MapResponse;

use super::call_context::{CUT_OFF, CallContext};

/// Forwarded responses are charged to the client, because a slow client keeps them in this member's memory.
const RESPONSE_LIMIT: MessageLimit = MessageLimit {
    kind: BodyKind::Response,
    message_bytes_max: u32::MAX as u64,
    too_large: |_, _| unreachable!("the length of a message has 32 bits"),
    lists: None,
    needs_permit: false,
};

/// An error of the other member, or of the connection.
pub(super) struct PeerCallError {
    pub status: Status,
    /// The call has succeeded, and only the transfer of its response has failed.
    pub has_responded: bool,
}

/// Sends a signed request on its own HTTP/2 stream. `slot` receives the permit of a large response.
pub(super) async fn send(
    channel: MemberChannel,
    path: &'static str,
    request: Request<AnyMessage>,
    call: &CallContext,
    slot: PermitSlot,
) -> Result<Response<Bytes>, PeerCallError> {
    let has_responded = Arc::new(AtomicBool::new(false));
    let admit = {
        let account = call.account.clone();
        let until = call.deadline;
        let has_responded = has_responded.clone();
        move |response: http::Response<Body>| {
            if response.headers().contains_key(CUT_OFF) {
                cut_off(&account);
            }
            has_responded.store(
                !response.headers().contains_key(Status::GRPC_STATUS),
                Ordering::Relaxed,
            );
            response.map(|body| Body::new(AdmittedBody::new(body, RESPONSE_LIMIT, account, slot, until)))
        }
    };
    let mut grpc = Grpc::new(MapResponse::new(channel, admit)).max_decoding_message_size(usize::MAX);
    let codec = AnyCodec(|message| Ok(message.copy_to_bytes(message.remaining())));
    let response = match grpc.ready().await {
        Ok(()) => grpc.unary(request, PathAndQuery::from_static(path), codec).await,
        Err(error) => Err(Status::from_error(error.into())),
    };
    response.map_err(|status| {
        let has_responded = has_responded.load(Ordering::Relaxed);
        // After the headers, a member reports a cut-off with the reset ENHANCE_YOUR_CALM.
        if has_responded && status.code() == Code::ResourceExhausted && status.details().is_empty() {
            cut_off(&call.account);
        }
        PeerCallError {
            status,
            has_responded,
        }
    })
}

/// Closes the connection of a client that another member has cut off.
pub(super) fn cut_off(account: &Account) {
    account.accountant().cut_off(account, Cause::Forwarded);
}
