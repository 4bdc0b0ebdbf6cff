//! `KvService` and `TxnService`: validate requests, and serve them on this node or forward them.

use std::sync::Arc;

use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::errors::LeaderHint;
use nezha_api::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::kv_service_server::KvService;
use nezha_api::v1::txn_service_server::TxnService;
use nezha_api::v1::{
    DeleteRequest, DeleteResponse, GetRequest, GetResponse, PutRequest, PutResponse, ScanRequest,
};
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status};

use super::KvStore;
use super::read::UNCOUNTED_BYTES_MAX;
use super::scan::ScanStream;
use super::txn::AdmittedTxn;
use super::validate;
use super::write::WriteRequest;
use crate::server::admission::{Permit, ResponsePermit};
use crate::server::call_context::CallContext;
use crate::server::forward::{CallKind, Route};

/// Implements `KvService` and `TxnService`.
#[derive(Clone)]
pub struct KvServer {
    kv: Arc<KvStore>,
}

impl KvServer {
    /// Serves the keys of `kv`.
    pub fn new(kv: Arc<KvStore>) -> Self {
        Self { kv }
    }

    async fn write<Q: WriteRequest>(&self, request: Request<Q>) -> Result<Response<Q::Response>, Status> {
        let call = CallContext::of(&request);
        Ok(Response::new(
            self.kv.write_key(request.into_inner(), call).await?,
        ))
    }
}

#[tonic::async_trait]
impl KvService for KvServer {
    type ScanStream = ScanStream;

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.write(request).await
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        self.write(request).await
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (call, kv) = (CallContext::of(&request), &self.kv);
        let message = request.into_inner();
        let stale = validate::get(&message)?;
        kv.node.check_admission()?;
        let route = if stale {
            Route::Local
        } else {
            kv.node.route(&call)?
        };
        let admitted = match route {
            Route::Forward(leader) => kv.forward_get(leader, &call, message).await?,
            Route::Local => {
                let revision = kv.node.read_point(stale, call.deadline).await?;
                let confirmed = Instant::now();
                let mut admitted = kv.read(message, revision, UNCOUNTED_BYTES_MAX, &call).await?;
                kv.node.log_slow_read(call.arrived, confirmed);
                admitted.response.header = Some(kv.node.header(admitted.revision));
                admitted
            }
        };
        Ok(with_permit(admitted.response, admitted.permit))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanStream>, Status> {
        let call = CallContext::of(&request);
        let message = request.into_inner();
        let range = validate::range(&message)?;
        let stale = validate::is_stale(message.consistency)?;
        self.kv.node.check_admission()?;
        if !stale && let Route::Forward(leader) = self.kv.node.route(&call)? {
            return self.forward_scan(leader, &call, message).await;
        }
        self.kv.node.read_point(stale, call.deadline).await?;
        super::scan::open(&self.kv, range, &message, &call).await
    }
}

#[tonic::async_trait]
impl TxnService for KvServer {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let call = CallContext::of(&request);
        let (response, permit) = self.kv.range(request.into_inner(), call).await?;
        Ok(with_permit(response, permit))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let call = CallContext::of(&request);
        let (response, permit) = self.kv.delete_range(request.into_inner(), call).await?;
        Ok(with_permit(response, permit))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let call = CallContext::of(&request);
        let AdmittedTxn { response, permit } = self.kv.txn(request.into_inner(), call).await?;
        Ok(with_permit(response, permit))
    }
}

/// Maximum size of a response that is compressed. Compressing a larger one would block a thread that Raft also needs.
const COMPRESSED_BYTES_MAX: usize = 256 << 10;

/// Returns a response that holds `permit` until it was sent.
pub fn with_permit<T>(message: T, permit: Option<Permit>) -> Response<T> {
    let mut response = Response::new(message);
    if let Some(permit) = permit {
        if permit.bytes() > COMPRESSED_BYTES_MAX {
            response.disable_compression();
        }
        response.extensions_mut().insert(ResponsePermit::new(permit));
    }
    response
}

impl KvServer {
    async fn forward_scan(
        &self,
        leader: LeaderHint,
        call: &CallContext,
        message: ScanRequest,
    ) -> Result<Response<ScanStream>, Status> {
        let send = async |channel, request| {
            let client = KvServiceClient::new(channel);
            client
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .scan(request)
                .await
        };
        let response = self
            .kv
            .node
            .forward(leader.clone(), call, CallKind::Read, message, send)
            .await?;
        let kv = self.kv.clone();
        let rows = response
            .into_inner()
            .map(move |item| item.map_err(|status| kv.node.forward_error(&leader, CallKind::Read, status)));
        Ok(Response::new(Box::pin(rows)))
    }
}
