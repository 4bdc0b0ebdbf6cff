use crate::client::call::CallKind;
use crate::client::{Client, ClientError, rpc};
use crate::v1::{self, GcStatusResponse, ResponseHeader};

/// Garbage collection of one member. These calls are not retried.
impl Client {
    /// Returns the garbage, running job and pinned files of the member at `endpoint`.
    pub async fn gc_status(&self, endpoint: &str) -> Result<(ResponseHeader, GcStatusResponse), ClientError> {
        self.call_endpoint(endpoint, CallKind::Read, |connection, timeout| async move {
            rpc::maintenance(connection.channel.clone())
                .gc_status(rpc::with_timeout(v1::GcStatusRequest {}, timeout))
                .await
        })
        .await
    }

    /// Starts gc jobs on the member at `endpoint` until no limit is exceeded. Does not wait: see [`Client::gc_status`].
    pub async fn gc_run(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let (header, _) = self
            .call_endpoint(endpoint, CallKind::Write, |connection, timeout| async move {
                rpc::maintenance(connection.channel.clone())
                    .gc_run(rpc::with_timeout(v1::GcRunRequest {}, timeout))
                    .await
            })
            .await?;
        Ok(header)
    }

    /// Pauses gc on the member at `endpoint`, including the running job. Idempotent.
    pub async fn gc_pause(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let (header, _) = self
            .call_endpoint(endpoint, CallKind::Write, |connection, timeout| async move {
                rpc::maintenance(connection.channel.clone())
                    .gc_pause(rpc::with_timeout(v1::GcPauseRequest {}, timeout))
                    .await
            })
            .await?;
        Ok(header)
    }

    /// Resumes gc on the member at `endpoint`. Idempotent.
    pub async fn gc_resume(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let (header, _) = self
            .call_endpoint(endpoint, CallKind::Write, |connection, timeout| async move {
                rpc::maintenance(connection.channel.clone())
                    .gc_resume(rpc::with_timeout(v1::GcResumeRequest {}, timeout))
                    .await
            })
            .await?;
        Ok(header)
    }
}
