use crate::MESSAGE_BYTES_MAX;
use crate::client::call::CallKind;
use crate::client::{Client, ClientError};
use crate::etcd::kv_client::KvClient;
use crate::etcd::lease_client::LeaseClient;
use crate::etcd::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse};

/// Reads through the etcd API, so that the server can be etcd or Nezha. The errors of these calls have no
/// [`Reason`](crate::errors::Reason).
impl Client {
    /// As [`Client::range`]. Errors: OUT_OF_RANGE also if the response exceeds [`MESSAGE_BYTES_MAX`].
    pub async fn etcd_range(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        self.call_unary(CallKind::Read, request, |channel, request| async move {
            let mut client = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            client.range(request).await
        })
        .await
    }

    /// As [`Client::lease_time_to_live`], without the keys.
    pub async fn etcd_lease_time_to_live(&self, id: i64) -> Result<LeaseTimeToLiveResponse, ClientError> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        self.call_unary(CallKind::Read, request, |channel, request| async move {
            LeaseClient::new(channel).lease_time_to_live(request).await
        })
        .await
    }
}
