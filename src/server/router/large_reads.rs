//! Routes ranges and transactions, whose responses may be too large to forward: see `txn/streamed.rs`.

use std::sync::Arc;

use nezha_api::etcd::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use prost::Message;
use tonic::Status;

use super::grpc_call::UnaryResponse;
use crate::server::Services;
use crate::server::admission::Reply;
use crate::server::call_context::CallContext;
use crate::server::forward::Access;
use crate::server::txn::{self, ResponseType};

/// Serves a range.
pub(super) async fn range(
    services: Arc<Services>,
    request: RangeRequest,
    call: CallContext,
) -> Result<UnaryResponse<RangeResponse>, Status> {
    let access = Access::read(request.serializable);
    let read =
        (!request.range_end.is_empty()).then(|| (txn::range_txn(request.clone()), ResponseType::Range));
    let handler = |request, call| services.txn.range(request, call);
    serve(&services, access, request, read, call, handler).await
}

/// Serves a transaction.
pub(super) async fn txn(
    services: Arc<Services>,
    request: TxnRequest,
    call: CallContext,
) -> Result<UnaryResponse<TxnResponse>, Status> {
    let _lists = services.txn.admit_lists(&request)?;
    let access = txn::access(&request);
    let read = (access != Access::LeaderWrite).then(|| (request.clone(), ResponseType::Txn));
    let handler = |request, call| services.txn.txn(request, call);
    serve(&services, access, request, read, call, handler).await
}

/// Serves a call with `handler` or forwards it. If its response is large, streams the response to `read`, the same request.
async fn serve<Q, A, F>(
    services: &Services,
    access: Access,
    request: Q,
    read: Option<(TxnRequest, ResponseType)>,
    call: CallContext,
    handler: impl Fn(Q, CallContext) -> F,
) -> Result<UnaryResponse<A>, Status>
where
    Q: Message + Clone + 'static,
    A: Message + Default + 'static,
    F: Future<Output = Reply<A>>,
{
    let read = read.filter(|_| !call.forwarded).map(|read| (read, call.clone()));
    let mut first = call;
    first.may_stream |= read.is_some();
    let status = match services.forwarder.serve(access, request, first, handler).await {
        Ok(response) => return Ok(UnaryResponse::Whole(response)),
        Err(status) => status,
    };
    let Some((((read, response_type), call), log_index)) = read.zip(txn::streamed_log_index(&status)) else {
        return Err(status);
    };
    // Boxed, so that the future of other calls stays small.
    let body = Box::pin(services.txn.clone().stream(read, response_type, log_index, call));
    Ok(UnaryResponse::Streamed(body.await?))
}
