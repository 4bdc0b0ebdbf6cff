use nezha_api::v1::{
    self, GcStatusResponse, HashRequest, HashResponse, MaintenanceServiceMethods as Methods, ResponseHeader,
    StatusResponse,
};

use crate::call::CallKind;
use crate::{Client, ClientError};

/// Maintenance calls, which concern only the member at `endpoint` and are not retried.
impl Client {
    /// Returns the status of the member.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// let (_, members) = client.member_list().await?;
    /// for member in members {
    ///     match client.status(&member.client_endpoint).await {
    ///         Ok((_, status)) => println!("{}: applied index {}", member.name, status.applied_index),
    ///         Err(error) => println!("{}: {error}", member.name),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn status(&self, endpoint: &str) -> Result<(ResponseHeader, StatusResponse), ClientError> {
        let request = v1::StatusRequest { check_service: false };
        self.call_endpoint(endpoint, CallKind::Read, Methods::STATUS, request)
            .await
    }

    /// Like [`Client::status`], but also checks whether reads and writes through that member currently work.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn service_status(
        &self,
        endpoint: &str,
    ) -> Result<(ResponseHeader, StatusResponse), ClientError> {
        let request = v1::StatusRequest { check_service: true };
        self.call_endpoint(endpoint, CallKind::Read, Methods::STATUS, request)
            .await
    }

    /// Purges the Raft log up to `log_index`, or all flushed entries if it is 0. Returns the new purge point.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`], [`ClientError::OutcomeUnknown`] or
    /// [`ClientError::InvalidEndpoint`], as for all [calls to one member](ClientError#calls-to-one-member).
    pub async fn purge(&self, endpoint: &str, log_index: u64) -> Result<u64, ClientError> {
        let response = self.call_endpoint(
            endpoint,
            CallKind::Write,
            Methods::PURGE,
            v1::PurgeRequest { log_index },
        );
        Ok(response.await?.1.purged_index)
    }

    /// Changes the member's log level until it restarts, and returns the current level. Pass an empty `level`
    /// to only read it.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn log_level(&self, endpoint: &str, level: &str) -> Result<String, ClientError> {
        let request = v1::LogLevelRequest { level: level.into() };
        let response = self.call_endpoint(endpoint, CallKind::Read, Methods::LOG_LEVEL, request);
        Ok(response.await?.1.level)
    }

    /// Lists the connections that are open to the member.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn clients(&self, endpoint: &str) -> Result<v1::ClientsResponse, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Read, Methods::CLIENTS, v1::ClientsRequest {});
        Ok(response.await?.1)
    }

    /// Returns the member's hash of a key range, for comparing replicas.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member). The call is refused with `INVALID_STATE` if
    /// the member has applied more than the index, and `DATA_CORRUPT` if it has found corruption. The failure
    /// is [`FailureKind::TimedOut`](crate::FailureKind::TimedOut) if the member has not reached the index in
    /// time.
    pub async fn hash(
        &self,
        endpoint: &str,
        request: HashRequest,
    ) -> Result<(ResponseHeader, HashResponse), ClientError> {
        self.call_endpoint(endpoint, CallKind::Read, Methods::HASH, request)
            .await
    }

    /// Sets or clears the mark of a member whose hashes differ from those of the majority. Idempotent.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`], [`ClientError::OutcomeUnknown`] or
    /// [`ClientError::InvalidEndpoint`], as for all [calls to one member](ClientError#calls-to-one-member).
    pub async fn mark(
        &self,
        endpoint: &str,
        request: v1::MarkRequest,
    ) -> Result<ResponseHeader, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Write, Methods::MARK, request);
        Ok(response.await?.0)
    }

    /// Reports the member's garbage, its running GC job and its pinned files.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn gc_status(&self, endpoint: &str) -> Result<(ResponseHeader, GcStatusResponse), ClientError> {
        self.call_endpoint(
            endpoint,
            CallKind::Read,
            Methods::GC_STATUS,
            v1::GcStatusRequest {},
        )
        .await
    }

    /// Starts a manual GC run, which sorts the member's values and frees their garbage. Returns without
    /// waiting; follow its progress with [`Client::gc_status`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`], [`ClientError::OutcomeUnknown`] or
    /// [`ClientError::InvalidEndpoint`], as for all [calls to one member](ClientError#calls-to-one-member).
    pub async fn gc_run(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Write, Methods::GC_RUN, v1::GcRunRequest {});
        Ok(response.await?.0)
    }

    /// Starts a scrub, which verifies the member's files, and returns its number. Returns without waiting;
    /// follow its progress with [`Client::status`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn scrub(&self, endpoint: &str) -> Result<u64, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Read, Methods::SCRUB, v1::ScrubRequest {});
        Ok(response.await?.1.number)
    }

    /// Pauses GC, including the running job. Idempotent.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`], [`ClientError::OutcomeUnknown`] or
    /// [`ClientError::InvalidEndpoint`], as for all [calls to one member](ClientError#calls-to-one-member).
    pub async fn gc_pause(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let response = self.call_endpoint(
            endpoint,
            CallKind::Write,
            Methods::GC_PAUSE,
            v1::GcPauseRequest {},
        );
        Ok(response.await?.0)
    }

    /// Resumes GC. Idempotent.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`], [`ClientError::OutcomeUnknown`] or
    /// [`ClientError::InvalidEndpoint`], as for all [calls to one member](ClientError#calls-to-one-member).
    pub async fn gc_resume(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let response = self.call_endpoint(
            endpoint,
            CallKind::Write,
            Methods::GC_RESUME,
            v1::GcResumeRequest {},
        );
        Ok(response.await?.0)
    }
}
