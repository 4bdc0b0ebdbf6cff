use nezha_api::v1::{self, BackupServiceMethods, ResponseHeader};

use crate::call::CallKind;
use crate::{Client, ClientError};

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty = $method:ident;)*) => {
        $($(#[$doc])*
        pub async fn $name(
            &self,
            endpoint: &str,
            request: &$request,
        ) -> Result<(ResponseHeader, $response), ClientError> {
            let method = BackupServiceMethods::$method;
            self.call_endpoint(endpoint, CallKind::Read, method, request.to_owned()).await
        })*
    };
}

/// The calls of a backup to the member at `endpoint`. They are not retried, and the caller may repeat them.
impl Client {
    calls! {
        /// Returns a position that includes all acknowledged writes.
        get_position(v1::GetPositionRequest) -> v1::GetPositionResponse = GET_POSITION;
        /// Starts a snapshot, or returns its next chunk. Errors: `INVALID_STATE` if it was aborted.
        read_snapshot(v1::ReadSnapshotRequest) -> v1::ReadSnapshotResponse = READ_SNAPSHOT;
        /// Returns applied log entries. Errors: `INVALID_STATE` if the first one is purged.
        read_log(v1::ReadLogRequest) -> v1::ReadLogResponse = READ_LOG;
        /// Records the progress of a backup in the cluster.
        record_backup(v1::RecordBackupRequest) -> v1::RecordBackupResponse = RECORD_BACKUP;
    }
}
