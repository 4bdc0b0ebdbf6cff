use nezha_api::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use nezha_api::v1::LeaseServiceMethods;

use crate::call::CallKind;
use crate::{Client, ClientError};

/// Leases. The server deletes the keys of a lease when it ends; see [`Client::put_with_lease`].
impl Client {
    /// Grants a lease that ends after `ttl_seconds` without a keep-alive. If `id` is 0, the server chooses
    /// one.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The reason of a rejection is `LEASE_EXISTS` if the id is taken.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use nezha_client::Condition;
    ///
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// // The server deletes the key after 60 s.
    /// let lease = client.lease_grant(60, 0).await?;
    /// client.put_with_lease("login/7f3a", "ada", Condition::None, lease.id).await?;
    /// // A keep-alive restarts the 60 s.
    /// client.lease_keep_alive(lease.id).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lease_grant(&self, ttl_seconds: i64, id: i64) -> Result<LeaseGrantResponse, ClientError> {
        let request = LeaseGrantRequest { ttl: ttl_seconds, id };
        self.call_unary(CallKind::Write, LeaseServiceMethods::GRANT, request)
            .await
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The reason of a rejection is `LEASE_NOT_FOUND` if the lease does not
    /// exist.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, ClientError> {
        let request = LeaseRevokeRequest { id };
        self.call_unary(CallKind::Write, LeaseServiceMethods::REVOKE, request)
            .await
    }

    /// Gives a lease its whole TTL again. The TTL in the response is 0 if the lease does not exist.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn lease_keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse, ClientError> {
        let request = LeaseKeepAliveRequest { id };
        // A repeated keep-alive is harmless.
        self.call_unary(CallKind::Read, LeaseServiceMethods::KEEP_ALIVE, request)
            .await
    }

    /// Returns the remaining time of a lease, and its keys if `keys` is set. The TTL is -1 if the lease does
    /// not exist.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn lease_time_to_live(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, ClientError> {
        let request = LeaseTimeToLiveRequest { id, keys };
        self.call_unary(CallKind::Read, LeaseServiceMethods::TIME_TO_LIVE, request)
            .await
    }

    /// Returns the ids of all leases. The lease that ends first is the first.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn leases(&self) -> Result<Vec<i64>, ClientError> {
        let response = self
            .call_unary(CallKind::Read, LeaseServiceMethods::LIST, LeaseLeasesRequest {})
            .await?;
        Ok(response.leases.into_iter().map(|lease| lease.id).collect())
    }
}
