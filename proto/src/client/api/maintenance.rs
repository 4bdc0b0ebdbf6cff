use prost::Message;
use tonic::{Request, Response, Status};

use crate::MESSAGE_BYTES_MAX;
use crate::client::call::{CallKind, HasHeader};
use crate::client::member_channel::MemberChannel;
use crate::client::{Client, ClientError, rpc};
use crate::v1::maintenance_service_client::MaintenanceServiceClient;
use crate::v1::{self, GcStatusResponse, HashRequest, HashResponse, ResponseHeader, StatusResponse};

type Service = MaintenanceServiceClient<MemberChannel>;

/// Calls about the member at `endpoint`. They are not retried.
impl Client {
    /// Returns the status of the member.
    pub async fn status(&self, endpoint: &str) -> Result<(ResponseHeader, StatusResponse), ClientError> {
        let request = v1::StatusRequest { check_service: false };
        let send = |mut service: Service, request| async move { service.status(request).await };
        self.call_member(endpoint, CallKind::Read, request, send).await
    }

    /// As [`Client::status`], and also checks whether reads and writes through that member work now.
    pub async fn service_status(
        &self,
        endpoint: &str,
    ) -> Result<(ResponseHeader, StatusResponse), ClientError> {
        let request = v1::StatusRequest { check_service: true };
        let send = |mut service: Service, request| async move { service.status(request).await };
        self.call_member(endpoint, CallKind::Read, request, send).await
    }

    /// Purges the Raft log up to `log_index` (0: all flushed entries); returns the index up to which the log
    /// is purged now.
    pub async fn purge(&self, endpoint: &str, log_index: u64) -> Result<u64, ClientError> {
        let send = |mut service: Service, request| async move { service.purge(request).await };
        let response = self.call_member(endpoint, CallKind::Write, v1::PurgeRequest { log_index }, send);
        Ok(response.await?.1.purged_index)
    }

    /// Changes the log level until the process ends; an empty `level` changes nothing. Returns the current
    /// level.
    pub async fn log_level(&self, endpoint: &str, level: &str) -> Result<String, ClientError> {
        let request = v1::LogLevelRequest { level: level.into() };
        let send = |mut service: Service, request| async move { service.log_level(request).await };
        let response = self.call_member(endpoint, CallKind::Read, request, send);
        Ok(response.await?.1.level)
    }

    /// Returns the connections of the member.
    pub async fn clients(&self, endpoint: &str) -> Result<v1::ClientsResponse, ClientError> {
        let send = |service: Service, request| async move {
            service
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .clients(request)
                .await
        };
        let response = self.call_member(endpoint, CallKind::Read, v1::ClientsRequest {}, send);
        Ok(response.await?.1)
    }

    /// Returns the hash of a key range.
    ///
    /// Errors: `INVALID_STATE` if the member has applied more than the index;
    /// [`FailureKind::TimedOut`](crate::client::FailureKind) if it has not reached the index in time;
    /// `DATA_CORRUPT`.
    pub async fn hash(
        &self,
        endpoint: &str,
        request: HashRequest,
    ) -> Result<(ResponseHeader, HashResponse), ClientError> {
        let send = |mut service: Service, request| async move { service.hash(request).await };
        self.call_member(endpoint, CallKind::Read, request, send).await
    }

    /// Returns the garbage, the running gc job and the pinned files.
    pub async fn gc_status(&self, endpoint: &str) -> Result<(ResponseHeader, GcStatusResponse), ClientError> {
        let send = |mut service: Service, request| async move { service.gc_status(request).await };
        self.call_member(endpoint, CallKind::Read, v1::GcStatusRequest {}, send)
            .await
    }

    /// Starts gc jobs until no limit is exceeded. Does not wait: see [`Client::gc_status`].
    pub async fn gc_run(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let send = |mut service: Service, request| async move { service.gc_run(request).await };
        let response = self.call_member(endpoint, CallKind::Write, v1::GcRunRequest {}, send);
        Ok(response.await?.0)
    }

    /// Starts a scrub, and returns its number. Does not wait: see [`Client::status`].
    pub async fn scrub(&self, endpoint: &str) -> Result<u64, ClientError> {
        let send = |mut service: Service, request| async move { service.scrub(request).await };
        let response = self.call_member(endpoint, CallKind::Read, v1::ScrubRequest {}, send);
        Ok(response.await?.1.number)
    }

    /// Pauses gc, including the running job. Idempotent.
    pub async fn gc_pause(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let send = |mut service: Service, request| async move { service.gc_pause(request).await };
        let response = self.call_member(endpoint, CallKind::Write, v1::GcPauseRequest {}, send);
        Ok(response.await?.0)
    }

    /// Resumes gc. Idempotent.
    pub async fn gc_resume(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let send = |mut service: Service, request| async move { service.gc_resume(request).await };
        let response = self.call_member(endpoint, CallKind::Write, v1::GcResumeRequest {}, send);
        Ok(response.await?.0)
    }

    async fn call_member<Q: Message + Clone, T: HasHeader, F>(
        &self,
        endpoint: &str,
        kind: CallKind,
        message: Q,
        send: impl Fn(Service, Request<Q>) -> F,
    ) -> Result<(ResponseHeader, T), ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_endpoint(endpoint, kind, |connection, timeout| {
            let service = Service::new(connection.channel.clone());
            send(service, rpc::with_timeout(message.clone(), timeout))
        })
        .await
    }
}
