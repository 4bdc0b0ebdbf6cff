use nezha_api::v1::{
    self, GcStatusResponse, HashRequest, HashResponse, MaintenanceServiceMethods as Methods, ResponseHeader,
    StatusResponse,
};

use crate::call::CallKind;
use crate::{Client, ClientError};

/// Calls about the member at `endpoint`. They are not retried.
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

    /// As [`Client::status`], and also checks whether reads and writes through that member work now.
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

    /// Purges the Raft log up to `log_index` (0: all flushed entries); returns the index up to which the log
    /// is purged now.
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

    /// Changes the log level until the process ends; an empty `level` changes nothing. Returns the current
    /// level.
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

    /// Returns the connections of the member.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn clients(&self, endpoint: &str) -> Result<v1::ClientsResponse, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Read, Methods::CLIENTS, v1::ClientsRequest {});
        Ok(response.await?.1)
    }

    /// Returns the hash of a key range.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member). The reason of a rejection is `INVALID_STATE`
    /// if the member has applied more than the index, and `DATA_CORRUPT` if it has found corruption. The
    /// failure is [`FailureKind::TimedOut`](crate::FailureKind::TimedOut) if the member has not reached the
    /// index in time.
    pub async fn hash(
        &self,
        endpoint: &str,
        request: HashRequest,
    ) -> Result<(ResponseHeader, HashResponse), ClientError> {
        self.call_endpoint(endpoint, CallKind::Read, Methods::HASH, request)
            .await
    }

    /// Returns the garbage, the running gc job and the pinned files.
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

    /// Starts gc jobs until no limit is exceeded. Does not wait: see [`Client::gc_status`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`], [`ClientError::OutcomeUnknown`] or
    /// [`ClientError::InvalidEndpoint`], as for all [calls to one member](ClientError#calls-to-one-member).
    pub async fn gc_run(&self, endpoint: &str) -> Result<ResponseHeader, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Write, Methods::GC_RUN, v1::GcRunRequest {});
        Ok(response.await?.0)
    }

    /// Starts a scrub, and returns its number. Does not wait: see [`Client::status`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn scrub(&self, endpoint: &str) -> Result<u64, ClientError> {
        let response = self.call_endpoint(endpoint, CallKind::Read, Methods::SCRUB, v1::ScrubRequest {});
        Ok(response.await?.1.number)
    }

    /// Pauses gc, including the running job. Idempotent.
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

    /// Resumes gc. Idempotent.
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
