use nezha_api::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use nezha_api::v1::LeaseServiceMethods;

use crate::call::CallKind;
use crate::{Client, ClientError};

/// Leases make keys expire: when a lease expires or is revoked, the server deletes its keys. See
/// [`Client::put_with_lease`], or [`Client::put_with_ttl`] if you need no renewal.
impl Client {
    /// Grants a lease that expires after `ttl_seconds` without a keep-alive. Pass 0 as `id` to let the server
    /// choose one.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `LEASE_EXISTS` if the id is taken.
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

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `LEASE_NOT_FOUND` if the lease does not exist.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, ClientError> {
        let request = LeaseRevokeRequest { id };
        self.call_unary(CallKind::Write, LeaseServiceMethods::REVOKE, request)
            .await
    }

    /// Renews a lease for its full TTL. The TTL in the response is 0 if the lease no longer exists.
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

    /// Returns a lease's remaining time, and also its keys if `keys` is set. The TTL is -1 if the lease does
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

    /// Returns the ids of all leases, in the order in which they will expire.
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
