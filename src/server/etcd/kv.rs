//! `etcdserverpb.KV`.

use std::sync::Arc;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::etcd::kv_server::Kv;
use nezha_api::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse,
};
use nezha_api::v1;
use tonic::{Code, Request, Response, Status};

use super::errors::{error, invalid};
use super::{own_header, waits_for_leader, with_leader};
use crate::server::call_context::CallContext;
use crate::server::kv::KvStore;
use crate::server::kv::txn::AdmittedTxn;
use crate::server::kv::with_permit;
use crate::txn;

/// Implements `KV`.
#[derive(Clone)]
pub struct KvServer {
    kv: Arc<KvStore>,
}

impl KvServer {
    /// Serves the keys of `kv`.
    pub fn new(kv: Arc<KvStore>) -> Self {
        Self { kv }
    }

    /// Converts the error of a put. As in etcd, an unknown lease precedes an unknown key, except in a transaction.
    fn put_error(&self, status: Status, lease: i64) -> Status {
        let is_key_missing = ApiError::from_status(&status).reason == Some(Reason::KeyNotFound);
        if is_key_missing && lease != 0 && matches!(self.kv.node.store.index().lease(lease), Ok(None)) {
            return error(Code::NotFound, "requested lease not found");
        }
        status
    }

    /// Returns the header of a response to a native call.
    fn header(&self, header: Option<v1::ResponseHeader>) -> Option<nezha_api::etcd::ResponseHeader> {
        let revision = header.map_or(0, |header| header.revision);
        Some(self.kv.node.etcd_header(revision))
    }
}

#[tonic::async_trait]
impl Kv for KvServer {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let waits = waits_for_leader(&request);
        let call = CallContext::of(&request);
        let request = request.into_inner();
        txn::check_range(&request).map_err(invalid)?;
        let read = with_leader(waits, (request, call), |(request, call)| {
            self.kv.range(request, call)
        });
        let (mut response, permit) = read.await?;
        response.header = own_header(&self.kv.node, response.header);
        Ok(with_permit(response, permit))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let waits = waits_for_leader(&request);
        let call = CallContext::of(&request);
        let request = request.into_inner();
        txn::check_put(&request).map_err(invalid)?;
        if request.prev_kv || request.ignore_value || request.ignore_lease {
            let lease = request.lease;
            let written = with_leader(waits, (request, call), |(request, call)| {
                self.kv.put(request, call)
            });
            let (mut response, permit) = written.await.map_err(|status| self.put_error(status, lease))?;
            response.header = own_header(&self.kv.node, response.header);
            return Ok(with_permit(response, permit));
        }
        let put = v1::PutRequest {
            key: request.key,
            value: request.value,
            precondition: None,
            lease: request.lease,
        };
        let written = with_leader(waits, (put, call), |(put, call)| self.kv.write_key(put, call)).await?;
        Ok(Response::new(PutResponse {
            header: self.header(written.header),
            prev_kv: None,
        }))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let waits = waits_for_leader(&request);
        let call = CallContext::of(&request);
        let request = request.into_inner();
        txn::check_delete_range(&request).map_err(invalid)?;
        if request.prev_kv || !request.range_end.is_empty() {
            let deleted = with_leader(waits, (request, call), |(request, call)| {
                self.kv.delete_range(request, call)
            });
            let (mut response, permit) = deleted.await?;
            response.header = own_header(&self.kv.node, response.header);
            return Ok(with_permit(response, permit));
        }
        let delete = v1::DeleteRequest {
            key: request.key,
            precondition: None,
        };
        let deleted = with_leader(waits, (delete, call), |(delete, call)| {
            self.kv.write_key(delete, call)
        })
        .await?;
        Ok(Response::new(DeleteRangeResponse {
            header: self.header(deleted.header),
            deleted: deleted.deleted.into(),
            prev_kvs: Vec::new(),
        }))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let waits = waits_for_leader(&request);
        let call = CallContext::of(&request);
        let request = request.into_inner();
        self.kv.check_txn(&request).map_err(invalid)?;
        let done = with_leader(waits, (request, call), |(request, call)| {
            self.kv.txn(request, call)
        });
        let AdmittedTxn { mut response, permit } = done.await?;
        response.header = own_header(&self.kv.node, response.header);
        Ok(with_permit(response, permit))
    }
}
