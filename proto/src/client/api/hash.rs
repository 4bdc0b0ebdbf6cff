use crate::client::call::CallKind;
use crate::client::{Client, ClientError, rpc};
use crate::v1::{HashRequest, HashResponse, ResponseHeader};

impl Client {
    /// Returns the hash of a key range on the member at `endpoint`. Not retried.
    ///
    /// Errors: `INVALID_STATE` if the member has applied more than the index;
    /// [`FailureKind::TimedOut`](crate::client::FailureKind) if it has not reached the index in time; `DATA_CORRUPT`.
    pub async fn hash(
        &self,
        endpoint: &str,
        request: HashRequest,
    ) -> Result<(ResponseHeader, HashResponse), ClientError> {
        self.call_endpoint(endpoint, CallKind::Read, |connection, timeout| async move {
            rpc::maintenance(connection.channel.clone())
                .hash(rpc::with_timeout(request, timeout))
                .await
        })
        .await
    }
}
