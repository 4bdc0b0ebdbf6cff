//! Turns async functions into router handlers, each guarded by the gate.

use std::sync::Arc;

use futures::{StreamExt, TryFutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use nezha_api::codec::{AnyMessage, Decode};
use nezha_api::errors::CallError;
use nezha_connection::memory::{BodyKind, MessageLimit, Respond, trailers};
use tonic::body::Body;

use super::grpc_call::{GrpcCall, ResponseFuture, UnaryResponse, request_limit};
use crate::api::Services;
use crate::api::txn::TxnReply;
use crate::gate::any_method::{AnyMethod, RequestMessage};
use crate::gate::auth::Authorization;
use crate::gate::call_context::CallContext;
use crate::gate::dialect::Dialect;
use crate::gate::methods::{Access, Method, MethodRules};
use crate::gate::{Gate, ReplyFuture, erase_reply};

type Serve = Box<dyn Fn(GrpcCall) -> ResponseFuture + Send + Sync>;
type AnyHandler = dyn Fn(AnyMessage, CallContext) -> ReplyFuture<'static> + Send + Sync;

/// The handler of one method.
pub struct Handler {
    pub(super) row: &'static MethodRules,
    pub(super) limit: MessageLimit,
    /// Whether a call may last without a limit.
    pub(super) is_endless: bool,
    pub(super) serve: Serve,
}

/// Collects the handlers of a service, each of which receives the state `S`.
pub struct Handlers<S> {
    state: Arc<S>,
    gate: Arc<Gate>,
    value_bytes_max: u64,
    handlers: Vec<Handler>,
}

impl<S: Send + Sync + 'static> Handlers<S> {
    /// Starts an empty table, whose calls pass the gate of `services`.
    pub fn new(services: &Services, state: Arc<S>) -> Self {
        Self {
            state,
            gate: services.gate.clone(),
            value_bytes_max: services.kv.value_bytes_max,
            handlers: Vec::new(),
        }
    }

    /// Adds a unary method. The gate admits each call, and then runs `handler` or forwards the call.
    pub fn unary<Q, R, F>(&mut self, method: &'static Method<Q>, handler: fn(Arc<S>, Q, CallContext) -> F)
    where
        Q: RequestMessage,
        R: Respond<Message: prost::Message + Default + 'static>,
        F: Future<Output = Result<R, CallError>> + Send + 'static,
    {
        let state = self.state.clone();
        let handler =
            move |request: AnyMessage, call| erase_reply(handler(state.clone(), request.downcast(), call));
        let decode = AnyMessage::decode::<R::Message>;
        self.insert(
            method,
            serve_unary(self.gate.clone(), method, Arc::new(handler), decode),
        );
    }

    /// Adds a method that runs on this member, and whose `handler` returns an encoded stream of responses.
    /// The gate admits each call, and cancels the stream if the caller loses its permission.
    pub fn streamed<Q, F>(&mut self, method: &'static Method<Q>, handler: fn(Arc<S>, Q, CallContext) -> F)
    where
        Q: RequestMessage,
        F: Future<Output = Result<Body, CallError>> + Send + 'static,
    {
        let gate = self.gate.clone();
        self.add(method, move |state, call| {
            let gate = gate.clone();
            call.unary(move |request, call| async move {
                let handler = |request, call| handler(state, request, call).map_ok(TxnReply::<()>::Streamed);
                serve_read(&gate, method, request, call, handler).await
            })
        });
    }

    /// Adds a unary method whose `handler` must itself call [`Gate::admit`] or [`Gate::serve`], because it
    /// has work to do around that.
    pub fn self_admitting<Q, R, F>(
        &mut self,
        method: &'static Method<Q>,
        handler: impl Fn(Arc<S>, Q, CallContext) -> F + Copy + Send + Sync + 'static,
    ) where
        Q: RequestMessage,
        R: Respond<Message: prost::Message + 'static> + 'static,
        F: Future<Output = Result<R, CallError>> + Send + 'static,
    {
        self.add(method, move |state, call| {
            call.unary(move |request, call| handler(state, request, call).map_ok(R::into_admitted))
        });
    }

    /// Returns the handlers that were added.
    pub fn finish(self) -> Vec<Handler> {
        self.handlers
    }

    /// Adds a method whose handler decodes the request and calls the gate itself.
    pub(super) fn add<Q: RequestMessage>(
        &mut self,
        method: &'static Method<Q>,
        serve: impl Fn(Arc<S>, GrpcCall) -> ResponseFuture + Send + Sync + 'static,
    ) {
        let state = self.state.clone();
        self.insert(method, Box::new(move |call| serve(state.clone(), call)));
    }

    fn insert<Q: RequestMessage>(&mut self, method: &'static Method<Q>, serve: Serve) {
        let limit = request_limit::<Q>(method.row.size, self.value_bytes_max);
        self.handlers.push(Handler {
            row: &method.row,
            limit,
            is_endless: limit.kind == BodyKind::Stream || (method.access)(&Q::default()) == Access::Watch,
            serve,
        });
    }
}

/// The part of [`Handlers::unary`] that is compiled once. `decode` decodes the response of the leader.
fn serve_unary(
    gate: Arc<Gate>,
    method: &'static dyn AnyMethod,
    handler: Arc<AnyHandler>,
    decode: Decode,
) -> Serve {
    Box::new(move |call| {
        let gate = gate.clone();
        let handler = handler.clone();
        let serve = move |request, call| async move {
            let handler = |request, call| handler(request, call);
            let reply = gate.serve_any(method, request, call, &handler, decode).await;
            reply.map(UnaryResponse::into_response)
        };
        call.unary_any(
            method.decoder(),
            Box::new(|request, call| Box::pin(serve(request, call))),
        )
    })
}

/// Serves a read on this member. A streamed response ends if the caller loses its permission.
pub(super) async fn serve_read<Q: RequestMessage, A, F: Future<Output = Result<TxnReply<A>, CallError>>>(
    gate: &Gate,
    method: &Method<Q>,
    request: Q,
    mut call: CallContext,
    handler: impl FnOnce(Q, CallContext) -> F,
) -> Result<TxnReply<A>, CallError> {
    let mut authorization = gate.admit(method.with(&request), &mut call).await?;
    let dialect = call.dialect;
    Ok(match authorization.finish(handler(request, call).await)? {
        TxnReply::Streamed(body) => TxnReply::Streamed(until_revoked(body, authorization, dialect)),
        whole => whole,
    })
}

fn until_revoked(body: Body, authorization: Authorization, dialect: &'static Dialect) -> Body {
    let frames = stream::unfold(Some((body, authorization)), move |state| async move {
        let (mut body, mut authorization) = state?;
        let frame = tokio::select! {
            biased;
            frame = body.frame() => authorization.recheck().and(Ok(frame?)),
            error = authorization.revoked() => Err(error),
        };
        Some(match frame {
            Ok(frame) => (frame, Some((body, authorization))),
            Err(error) => (trailers(&dialect.status(error)), None),
        })
    });
    Body::new(StreamBody::new(frames.fuse()))
}
