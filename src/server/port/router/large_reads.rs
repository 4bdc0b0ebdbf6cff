//! Routes ranges and transactions, whose responses may be too large to forward: see `txn/streamed.rs`.

use std::sync::Arc;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::etcd::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use prost::Message;
use tonic::{Response, Status};

use super::grpc_call::{UnaryResponse, streamed_response};
use crate::server::api::Services;
use crate::server::api::txn;
use crate::server::api::txn::ResponseType;
use crate::server::gate::Route;
use crate::server::gate::call_context::{CallContext, Origin};
use crate::server::gate::methods::{Access, Method, RANGE, TXN};
use crate::server::memory::admission::Reply;

/// Serves a range.
pub(super) async fn range(
    services: Arc<Services>,
    request: RangeRequest,
    call: CallContext,
) -> Result<Response<RangeResponse>, Status> {
    let read =
        (!request.range_end.is_empty()).then(|| (txn::range_txn(request.clone()), ResponseType::Range));
    let handler = |request, call| services.txn.range(request, call);
    serve(&services, &RANGE, request, read, call, handler).await
}

/// Serves a transaction.
pub(super) async fn txn(
    services: Arc<Services>,
    request: TxnRequest,
    call: CallContext,
) -> Result<Response<TxnResponse>, Status> {
    let _lists = services.txn.admit_lists(&request)?;
    let access = (TXN.access)(&request);
    let read = (access != Access::LeaderWrite).then(|| (request.clone(), ResponseType::Txn));
    let handler = |request, call| services.txn.txn(request, call);
    serve(&services, &TXN, request, read, call, handler).await
}

/// Serves a call with `handler` or forwards it. `read` is the same request as a transaction, if it only reads: this member
/// streams its response if it is large.
async fn serve<Q, A, F>(
    services: &Services,
    method: &Method<Q>,
    request: Q,
    read: Option<(TxnRequest, ResponseType)>,
    call: CallContext,
    handler: impl Fn(Q, CallContext) -> F,
) -> Result<Response<A>, Status>
where
    Q: Message + Clone + 'static,
    A: Message + Default + 'static,
    F: Future<Output = Reply<A>>,
{
    let gate = &services.gate;
    let Some((read, response_type)) = read.filter(|_| call.origin != Origin::Member) else {
        return Ok(gate.serve(method, request, call, handler).await?.into_response());
    };
    // Other members replace the corrupt records of a follower, but not its corrupt index. It then uses the whole response of the leader.
    let node = &services.kv.node;
    let has_corrupt_index = node.store.marks().has_corrupt_index()
        && matches!(gate.admit(method, &request, &call), Ok(Route::Forward(_)));
    let mut routed_call = call.clone();
    routed_call.may_stream = !has_corrupt_index;
    let status = match gate.serve(method, request, routed_call, handler).await {
        Ok(response) => return Ok(response.into_response()),
        Err(status) => status,
    };
    if has_corrupt_index && ApiError::from_status(&status).reason == Some(Reason::LimitExceeded) {
        return Err(node.not_leader());
    }
    let log_index = txn::streamed_log_index(&status).ok_or(status)?;
    // Boxed, so that the future of other calls stays small.
    let body = Box::pin(services.txn.clone().stream(read, response_type, log_index, call));
    Ok(streamed_response(body.await?))
}
