use crate::MESSAGE_BYTES_MAX;
use crate::client::call::CallKind;
use crate::client::{Client, ClientError, rpc};
use crate::v1::backup_service_client::BackupServiceClient;
use crate::v1::{self, ResponseHeader};

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty;)*) => {
        $($(#[$doc])*
        pub async fn $name(
            &self,
            endpoint: &str,
            request: &$request,
        ) -> Result<(ResponseHeader, $response), ClientError> {
            self.call_endpoint(endpoint, CallKind::Read, |connection, timeout| async move {
                // A log entry is larger than its request.
                let mut service = BackupServiceClient::new(connection.channel.clone())
                    .max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
                service.$name(rpc::with_timeout(request.to_owned(), timeout)).await
            })
            .await
        })*
    };
}

/// The calls of a backup to the member at `endpoint`. They are not retried, and the caller may repeat them.
impl Client {
    calls! {
        /// Returns a position that includes all acknowledged writes.
        get_position(v1::GetPositionRequest) -> v1::GetPositionResponse;
        /// Starts a snapshot, or returns its next chunk. Errors: `INVALID_STATE` if it was aborted.
        read_snapshot(v1::ReadSnapshotRequest) -> v1::ReadSnapshotResponse;
        /// Returns applied log entries. Errors: `INVALID_STATE` if the first one is purged.
        read_log(v1::ReadLogRequest) -> v1::ReadLogResponse;
        /// Records the progress of a backup in the cluster.
        record_backup(v1::RecordBackupRequest) -> v1::RecordBackupResponse;
    }
}
