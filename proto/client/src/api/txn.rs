use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use nezha_api::v1::TxnServiceMethods;

use crate::call::CallKind;
use crate::{Client, ClientError};

impl Client {
    /// Runs a transaction atomically. Returns when its writes are durable on a majority.
    ///
    /// Errors: as [`Client::put`].
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let mut operations = request.success.iter().chain(&request.failure);
        let only_reads =
            operations.all(|operation| matches!(operation.request, Some(Operation::RequestRange(_))));
        let kind = if only_reads {
            CallKind::Read
        } else {
            CallKind::Write
        };
        self.call_unary(kind, TxnServiceMethods::TXN, request).await
    }

    /// Reads a range of keys; see [`prefix_range`](crate::prefix_range). For large ranges, use
    /// [`Client::scan`].
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        let kind = if request.serializable {
            CallKind::StaleRead
        } else {
            CallKind::Read
        };
        self.call_unary(kind, TxnServiceMethods::RANGE, request).await
    }

    /// Deletes a range of keys atomically; see [`prefix_range`](crate::prefix_range).
    ///
    /// Errors: as [`Client::put`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ClientError> {
        self.call_unary(CallKind::Write, TxnServiceMethods::DELETE_RANGE, request)
            .await
    }
}
