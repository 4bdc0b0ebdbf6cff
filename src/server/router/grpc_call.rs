//! One gRPC call: admits and decodes its request, runs a handler, and sends the response.

use std::any::TypeId;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::BodyExt;
use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::chunks::{COPIED_BYTES_MAX, EncodeChunks, encode_stream};
use nezha_api::codec::{AnyCodec, AnyMessage, Decode, SizedCodec};
use nezha_api::errors::{self, CallError, STORE_IN_PIECES};
use nezha_api::field_count::Lists;
use nezha_connection::memory::{
    Account, Admitted, AdmittedBody, BodyKind, MessageLimit, Permit, PermitSlot, grpc_body,
};
use nezha_store::KEY_BYTES_MAX;
use nezha_support::panics::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{Request, Response};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::Grpc;
use tonic::{Code, Status, Streaming};
use tower::service_fn;

use super::expensive_call;
use crate::api::pipeline;
use crate::api::txn::TxnReply;
use crate::gate::any_method::RequestMessage;
use crate::gate::call_context::{Arrival, CallContext, ENCODING, Origin, admission_deadline};
use crate::gate::dialect::Dialect;
use crate::gate::methods::Size;
use crate::metrics::calls::CallMetrics;

/// Maximum difference between the sizes of a message and its value: key, precondition, field headers. It also
/// admits values slightly above the limit, so that the validation can return an error with exact sizes.
const ENVELOPE_BYTES: u64 = 512 << 10;
/// Maximum message size of a call without a value. Fits three keys of maximum size (start, end, resume key),
/// with a margin.
const SMALL_MESSAGE_BYTES_MAX: u64 = 8 * KEY_BYTES_MAX;
/// Maximum size of the messages of a keep-alive stream, and of calls of the standard services.
const STREAM_MESSAGE_BYTES_MAX: u64 = 1 << 10;
/// Maximum size of a response that is compressed. Compressing a larger one would block a thread that Raft
/// also needs.
const COMPRESSED_BYTES_MAX: u64 = 256 << 10;

/// The response to an HTTP request. Errors are responses, too.
pub type ResponseFuture = BoxFuture<Response<Body>, Infallible>;
type UnaryHandler =
    Box<dyn FnOnce(AnyMessage, CallContext) -> BoxFuture<tonic::Response<AnyMessage>, CallError> + Send>;

/// A body that tonic does not encode, in the extensions of a response with an empty message.
#[derive(Clone)]
struct EncodedBody {
    body: Arc<Mutex<Option<Body>>>,
    /// Whether the handler still produces the body, so that the call ends only with its trailers.
    is_streamed: bool,
}

fn encoded_response<A: Default>(body: Body, is_streamed: bool) -> tonic::Response<A> {
    let mut response = tonic::Response::new(A::default());
    let body = Arc::new(Mutex::new(Some(body)));
    response
        .extensions_mut()
        .insert(EncodedBody { body, is_streamed });
    response
}

/// Returns the response to a call that has failed.
pub(super) fn error_response(error: CallError) -> Response<Body> {
    Status::from(error).into_http()
}

/// Returns the size limit of a method whose requests have the type `Q`.
pub(super) fn request_limit<Q: RequestMessage>(size: Size, value_bytes_max: u64) -> MessageLimit {
    let with_values = |kind, message_bytes_max, too_large| MessageLimit {
        kind,
        message_bytes_max,
        too_large,
        needs_permit: true,
        lists: Lists::of(TypeId::of::<Q>()),
    };
    let small = |kind, bytes_max| MessageLimit {
        needs_permit: false,
        ..with_values(kind, bytes_max, message_too_large)
    };
    let [value, pipeline] = [value_bytes_max, pipeline::VALUE_BYTES_MAX].map(|max| max + ENVELOPE_BYTES);
    match size {
        Size::Small => small(BodyKind::Unary, SMALL_MESSAGE_BYTES_MAX),
        Size::Value => with_values(BodyKind::Unary, value, value_request_too_large),
        Size::Txn => with_values(BodyKind::Unary, MESSAGE_BYTES_MAX as u64, txn_too_large),
        Size::SmallStream => small(BodyKind::Stream, STREAM_MESSAGE_BYTES_MAX),
        Size::WatchStream => small(BodyKind::Stream, SMALL_MESSAGE_BYTES_MAX),
        Size::Pipeline => with_values(BodyKind::Stream, pipeline, pipeline_request_too_large),
    }
}

fn value_request_too_large(actual: u64, limit: u64) -> CallError {
    let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    errors::request_too_large(size(actual), size(limit.saturating_sub(ENVELOPE_BYTES)))
}

fn txn_too_large(actual: u64, limit: u64) -> CallError {
    let text = format!(
        "has {actual} bytes, limit {limit} for a batch or transaction; split it, and note that each value \
         must also fit --value-bytes-max; {STORE_IN_PIECES}"
    );
    errors::invalid_request("message", &text)
}

fn pipeline_request_too_large(actual: u64, limit: u64) -> CallError {
    errors::invalid_request(
        "message",
        &format!("has {actual} bytes, limit {limit} on a pipeline; use KvService for larger values"),
    )
}

fn message_too_large(actual: u64, limit: u64) -> CallError {
    errors::invalid_request("message", &format!("has {actual} bytes, limit {limit}"))
}

/// A call whose request has not been read yet.
pub(super) struct GrpcCall {
    pub(super) request: Request<Body>,
    pub(super) origin: Origin,
    pub(super) dialect: &'static Dialect,
    pub(super) limit: MessageLimit,
    pub(super) metrics: CallMetrics,
    pub(super) account: Account,
}

impl GrpcCall {
    /// Serves a unary method with `handler`.
    pub(super) fn unary<Q, R, F>(
        self,
        handler: impl FnOnce(Q, CallContext) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Q: RequestMessage,
        R: UnaryResponse<Message: Message + 'static>,
        F: Future<Output = Result<R, CallError>> + Send + 'static,
    {
        let erase = |response: R| response.into_response().map(AnyMessage::new);
        let handler =
            move |request: AnyMessage, call| handler(request.downcast(), call).map_ok(erase).boxed();
        self.unary_any(AnyMessage::decode::<Q>, Box::new(handler))
    }

    /// Like [`GrpcCall::unary`], for messages of any type. `decode` decodes the request.
    pub(super) fn unary_any(self, decode: Decode, handler: UnaryHandler) -> ResponseFuture {
        let mut handler = Some(handler);
        let service = service_fn(move |request: tonic::Request<AnyMessage>| {
            let call = CallContext::of(&request);
            let handler = handler.take();
            handler.expect("a unary call has one request")(request.into_inner(), call).err_into()
        });
        let mut grpc = self.grpc(AnyCodec(decode));
        self.serve(|request| Box::pin(async move { Ok(grpc.unary(service, request).await) }))
    }

    /// Serves a method with a stream in each direction.
    pub(super) fn streaming<Q, A, S, F>(
        self,
        handler: impl Fn(Streaming<Q>, CallContext) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        S: Stream<Item = Result<A, Status>> + Send + 'static,
        F: Future<Output = Result<S, CallError>> + Send + 'static,
    {
        let service = service_fn(move |request: tonic::Request<Streaming<Q>>| {
            let call = CallContext::of_stream(&request);
            handler(request.into_inner(), call)
                .map_ok(tonic::Response::new)
                .err_into()
        });
        let mut grpc = self.grpc(SizedCodec::default());
        self.serve(|request| Box::pin(async move { Ok(grpc.streaming(service, request).await) }))
    }

    /// Serves a method with a stream in each direction, whose handler encodes the responses itself.
    pub(super) fn encoded_streaming<Q, F>(
        self,
        handler: impl FnOnce(Streaming<Q>, CallContext, PermitSlot) -> F,
    ) -> ResponseFuture
    where
        Q: Message + Default + 'static,
        F: Future<Output = Result<Body, CallError>> + Send + 'static,
    {
        let bytes_max = usize::try_from(self.limit.message_bytes_max).ok();
        let is_gzip = self.is_gzip();
        self.serve(|request| {
            let (parts, body) = request.into_parts();
            if !is_gzip && parts.headers.get(ENCODING).is_some_and(|name| name != "identity") {
                let status = Status::unimplemented("unsupported compression; only the etcd API accepts gzip");
                return Box::pin(async { Ok(status.into_http()) });
            }
            let permits = parts.extensions.get().cloned().unwrap_or_default();
            let decoder = SizedCodec::<(), Q>::default().decoder();
            let requests = Streaming::new_request(decoder, body, is_gzip.then_some(Gzip), bytes_max);
            let call = CallContext::of_stream(&tonic::Request::from_http(Request::from_parts(parts, ())));
            let body = handler(requests, call, permits);
            Box::pin(async move {
                let mut response = body.await.map_or_else(error_response, Response::new);
                response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
                Ok(response)
            })
        })
    }

    /// Whether the response is compressed, or converted to JSON. Only the gateway passes a permit.
    pub(super) fn is_converted(&self) -> bool {
        self.is_gzip() || self.request.extensions().get::<Permit>().is_some()
    }

    fn is_gzip(&self) -> bool {
        let encoding = self.request.headers().get(ENCODING);
        encoding.is_some_and(|name| name == "gzip") && self.dialect.accepts_gzip
    }

    /// Returns the decoder of the request and the encoder of the response.
    fn grpc<C: Codec>(&self, codec: C) -> Grpc<C> {
        let bytes_max = usize::try_from(self.limit.message_bytes_max).unwrap_or(usize::MAX);
        let grpc = Grpc::new(codec).max_decoding_message_size(bytes_max);
        if self.dialect.accepts_gzip {
            return grpc.accept_compressed(Gzip).send_compressed(Gzip);
        }
        grpc
    }

    /// Passes the request to `service`, and returns its response. The body admits each message.
    pub(super) fn serve(self, service: impl FnOnce(Request<Body>) -> ResponseFuture) -> ResponseFuture {
        let slot = PermitSlot::default();
        let arrived = self.metrics.arrived;
        let (mut parts, body) = self.request.into_parts();
        parts.extensions.insert(slot.clone());
        parts.extensions.insert(Arrival {
            at: arrived,
            origin: self.origin,
            dialect: self.dialect,
            account: self.account.clone(),
        });
        let mut limit = self.limit;
        let until = admission_deadline(&parts.headers, arrived);
        // The JSON gateway has counted its message.
        if let Some(permit) = parts.extensions.remove::<Permit>() {
            slot.fill(permit);
            limit.kind = BodyKind::Converted;
        }
        let mut body = AdmittedBody::new(body, limit, self.account.clone(), slot.clone(), until);
        body.unadmitted = parts.extensions.remove();
        Box::pin(respond(
            service(Request::from_parts(parts, Body::new(body))),
            self.metrics,
            slot,
            self.account,
        ))
    }
}

/// Returns a response that does not copy a large value. `value` returns the only value of the message.
pub(super) fn zero_copy_response<A: EncodeChunks + Default + 'static>(
    reply: Admitted<A>,
    value: fn(&A) -> &Bytes,
) -> tonic::Response<A> {
    if value(&reply.0).len() <= COPIED_BYTES_MAX {
        return reply.into_response();
    }
    let Admitted(message, mut permit) = reply;
    let address = value(&message).as_ptr().addr();
    // The permit counts the value until the connection takes it.
    let release = move |chunk: &Bytes| drop(permit.take_if(|_| chunk.as_ptr().addr() == address));
    let chunks = encode_stream(stream::iter([Ok(message)])).inspect_ok(release);
    encoded_response(grpc_body(chunks), false)
}

/// What a unary handler returns.
pub(super) trait UnaryResponse {
    type Message;

    fn into_response(self) -> tonic::Response<Self::Message>;
}

impl<A: Default> UnaryResponse for TxnReply<A> {
    type Message = A;

    fn into_response(self) -> tonic::Response<A> {
        match self {
            TxnReply::Whole(admitted) => admitted.into_response(),
            TxnReply::Encoded(chunks, permit) => {
                // The connection counts each chunk that it takes.
                let release =
                    move |chunk: &Bytes| permit.resize(permit.bytes().saturating_sub(chunk.len() as u64));
                encoded_response(grpc_body(stream::iter(chunks).inspect(release).map(Ok)), false)
            }
            TxnReply::Streamed(body) => encoded_response(body, true),
        }
    }
}

impl<A> UnaryResponse for tonic::Response<A> {
    type Message = A;

    fn into_response(self) -> Self {
        self
    }
}

impl<A> UnaryResponse for Admitted<A> {
    type Message = A;

    /// Returns a response that holds the permit until it was sent.
    fn into_response(self) -> tonic::Response<A> {
        let Admitted(message, permit) = self;
        let mut response = tonic::Response::new(message);
        if let Some(permit) = permit {
            if permit.bytes() > COMPRESSED_BYTES_MAX {
                response.disable_compression();
            }
            response.extensions_mut().insert(permit);
        }
        response
    }
}

/// Waits for the response, and records its status in the call's metrics.
async fn respond(
    response: ResponseFuture,
    call: CallMetrics,
    permit: PermitSlot,
    account: Account,
) -> Result<Response<Body>, Infallible> {
    let mut response = expensive_call::run(response, &permit, &account).await?;
    let status = Status::from_header_map(response.headers());
    if let Some(status) = status.as_ref().and_then(|status| decode_error(status, &permit)) {
        call.finish(status.code());
        return Ok(status.into_http());
    }
    let encoded = response.extensions_mut().remove::<EncodedBody>();
    let is_streamed = encoded.as_ref().is_some_and(|encoded| encoded.is_streamed);
    if let Some(body) = encoded.and_then(|encoded| encoded.body.lock().take()) {
        *response.body_mut() = body;
    }
    if !is_streamed && (status.is_some() || !call.has_response_stream()) {
        call.finish(status.map_or(Code::Ok, |status| status.code()));
        return Ok(response);
    }
    let mut call = Some(call);
    let finish = move |frame: Frame<Bytes>| {
        if let Some(trailers) = frame.trailers_ref()
            && let Some(call) = call.take()
        {
            call.finish(Status::from_header_map(trailers).map_or(Code::Ok, |status| status.code()));
        }
        frame
    };
    Ok(response.map(|body| Body::new(body.map_frame(finish))))
}

/// Returns the error for a request that tonic could not decode, instead of tonic's INTERNAL without details;
/// `None` for all other errors.
///
/// INTERNAL errors of this server have details. The handler must not have received the request, because the
/// new error states that nothing was proposed.
fn decode_error(status: &Status, permit: &PermitSlot) -> Option<Status> {
    let bare = status.code() == Code::Internal && status.details().is_empty();
    (bare && !permit.was_taken()).then(|| errors::invalid_request("message", status.message()).into())
}
