//! The calls of `kvctl import`, to its target and to its source.

use futures::{StreamExt, stream};
use prost::Message;
use tonic::{Request, Streaming};

use crate::client::call::CallKind;
use crate::client::{Client, ClientError, rpc};
use crate::etcd::auth_client::AuthClient;
use crate::etcd::kv_client::KvClient;
use crate::etcd::lease_client::LeaseClient;
use crate::etcd::maintenance_client::MaintenanceClient;
use crate::etcd::watch_client::WatchClient;
use crate::etcd::{self, SnapshotResponse, WatchResponse};
use crate::v1::import_service_client::ImportServiceClient;
use crate::v1::{ImportRequest, ImportResponse, ResponseHeader};

impl Client {
    /// Runs one step of an import. Repeats it if its outcome is unknown.
    #[doc(hidden)]
    pub async fn import(
        &self,
        request: &ImportRequest,
    ) -> Result<(ResponseHeader, ImportResponse), ClientError> {
        self.call(
            CallKind::Read,
            request.encoded_len(),
            |connection, timeout| async move {
                let mut service = ImportServiceClient::new(connection.channel.clone());
                service.import(rpc::with_timeout(request.clone(), timeout)).await
            },
        )
        .await
    }
}

macro_rules! etcd_calls {
    ($($name:ident($request:ty) -> $response:ty = $service:ident.$method:ident($($convert:expr)?);)*) => {$(
        #[doc(hidden)]
        pub async fn $name(&self, request: $request) -> Result<$response, ClientError> {
            self.call_unary(CallKind::Read, request, |channel, request| async move {
                $(let request = $convert(request);)?
                $service::new(channel).max_decoding_message_size(usize::MAX).$method(request).await
            })
            .await
        }
    )*};
}

/// These calls use the etcd API, so that the server can be etcd or Nezha. Their errors have no
/// [`Reason`](crate::errors::Reason). The timeout limits only the start of a stream.
impl Client {
    etcd_calls! {
        etcd_range(etcd::RangeRequest) -> etcd::RangeResponse = KvClient.range();
        etcd_leases(etcd::LeaseLeasesRequest) -> etcd::LeaseLeasesResponse = LeaseClient.lease_leases();
        etcd_auth_status(etcd::AuthStatusRequest) -> etcd::AuthStatusResponse = AuthClient.auth_status();
        etcd_snapshot(etcd::SnapshotRequest) -> Streaming<SnapshotResponse> =
            MaintenanceClient.snapshot(Request::into_inner);
        etcd_watch(etcd::WatchRequest) -> Streaming<WatchResponse> = WatchClient.watch(open_stream);
    }
}

/// Returns a stream that sends one message, and then stays open.
fn open_stream<T>(request: Request<T>) -> impl futures::Stream<Item = T> {
    stream::iter([request.into_inner()]).chain(stream::pending())
}
