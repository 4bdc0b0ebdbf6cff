//! Lets handlers read and write keys as a client does: on this member if it is the leader, or else forwarded.

use std::sync::Arc;

use nezha_api::etcd::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::Status;

use super::call_context::CallContext;
use super::forward::{Access, Forwarder};
use super::txn::{self, TxnHandler};

/// Makes calls for watches, locks and elections. The path of each `call` must be that of its method.
#[derive(Clone)]
pub struct InternalClient {
    pub(super) forwarder: Arc<Forwarder>,
    pub(super) txn: Arc<TxnHandler>,
}

impl InternalClient {
    /// Reads a range on the leader, even if it is serializable. Errors: as [`Forwarder::serve`].
    pub async fn range(&self, request: RangeRequest, call: CallContext) -> Result<RangeResponse, Status> {
        let handler = |request, call| self.txn.range(request, call);
        // Boxed, so that the future of a stream stays small.
        let reply = Box::pin(self.forwarder.serve(Access::LeaderRead, request, call, handler));
        Ok(reply.await?.0)
    }

    /// Runs a transaction. Errors: as [`Forwarder::serve`].
    pub async fn txn(&self, request: TxnRequest, call: CallContext) -> Result<TxnResponse, Status> {
        let handler = |request, call| self.txn.txn(request, call);
        let reply = Box::pin(
            self.forwarder
                .serve(txn::access(&request), request, call, handler),
        );
        Ok(reply.await?.0)
    }
}
