//! Rebuilds a write's lost response from the result that this member remembers.

use std::sync::Arc;

use futures::future::BoxFuture;
use nezha_api::errors::{self, Reason};
use nezha_api::etcd::response_op::Response;
use nezha_api::etcd::{DeleteRangeResponse, LeaseGrantResponse, PutResponse, TxnResponse};
use nezha_api::log::LeaseGrant;
use nezha_connection::memory::{Admitted, Purpose, Reply};
use nezha_store::txn::{DetachedResult, RangeMemory};
use prost::Message;

use super::batch::{batch_response, delete_range_response, set_deadline_response};
use super::{Failure, TxnHandler};
use crate::api::kv::{delete_response, put_response};
use crate::api::readers::Steps;
use crate::gate::call_context::CallContext;
use crate::gate::methods::ResponseKind;
use crate::gate::retry::ResponseBuilder;

impl ResponseBuilder for TxnHandler {
    fn build<'a>(
        self: Arc<Self>,
        kind: ResponseKind,
        detached: DetachedResult,
        call: &'a CallContext,
    ) -> BoxFuture<'a, Reply<Vec<u8>>> {
        Box::pin(async move {
            if matches!(
                kind,
                ResponseKind::EtcdPut
                    | ResponseKind::DeleteRange
                    | ResponseKind::Txn
                    | ResponseKind::KvDeleteRange
            ) {
                return self.encode_txn(kind, detached, call).await;
            }
            let result = detached.to_result();
            let header = self.responder.header(result.revision);
            let response = match kind {
                ResponseKind::Put => put_response(Some(header), &result).encode_to_vec(),
                ResponseKind::Delete => delete_response(Some(header), &result).encode_to_vec(),
                ResponseKind::BatchWrite => batch_response(header, &result).encode_to_vec(),
                ResponseKind::SetDeadline => set_deadline_response(header, &result).encode_to_vec(),
                // Without a lease, this message has only a header.
                _ => {
                    let header = Some(self.responder.etcd_header(result.revision));
                    let LeaseGrant { id, ttl } = result.lease.unwrap_or_default();
                    LeaseGrantResponse {
                        header,
                        id,
                        ttl,
                        error: String::new(),
                    }
                    .encode_to_vec()
                }
            };
            Ok(Admitted(response, None))
        })
    }
}

impl TxnHandler {
    /// Encodes the response to a transaction, or to its only operation.
    async fn encode_txn(
        self: &Arc<Self>,
        kind: ResponseKind,
        detached: DetachedResult,
        call: &CallContext,
    ) -> Reply<Vec<u8>> {
        self.readiness.check_has_keys()?;
        let mut steps = Steps::pooled(&self.readers);
        let attached = self.with_memory(Purpose::Keys, &mut steps, call, move |files, grow, tier| {
            tier.allow_blocking()?;
            let attached = detached.attach(files.clone(), RangeMemory::growing(grow), tier.is_canceled());
            attached.map_err(Failure::Range)
        });
        let (result, keys) = attached.await?;
        let compacted = || errors::refused(Reason::RevisionCompacted, "the history no longer has its values");
        let result = result
            .map_err(|failure| self.call_error(failure))?
            .ok_or_else(compacted)?;
        let kv_header = self.responder.header(result.revision);
        let Admitted(txn, permit) = self.txn_response(result, Some(keys), call).await?;
        let TxnResponse { header, .. } = txn;
        let only = || txn.responses.first().and_then(|only| only.response.clone());
        let response = match (kind, (kind != ResponseKind::Txn).then(only).flatten()) {
            (ResponseKind::EtcdPut, Some(Response::ResponsePut(put))) => {
                PutResponse { header, ..put }.encode_to_vec()
            }
            (ResponseKind::DeleteRange, Some(Response::ResponseDeleteRange(delete))) => {
                DeleteRangeResponse { header, ..delete }.encode_to_vec()
            }
            (ResponseKind::Txn, _) => txn.encode_to_vec(),
            (ResponseKind::KvDeleteRange, _) => delete_range_response(kv_header, &txn).encode_to_vec(),
            _ => {
                return Err(errors::invalid_request(
                    "method",
                    "differs from that of the write",
                ));
            }
        };
        Ok(Admitted(response, permit))
    }
}
