use std::sync::atomic::Ordering;
use std::time::Duration;

use nezha_api::errors::Reason;
use nezha_api::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use nezha_api::v1::LeaseServiceMethods;
use tokio::time::Instant;

use crate::call::CallKind;
use crate::shared_leases::SharedLease;
use crate::{Client, ClientError, EndpointFailure, FailureKind};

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

    /// Runs `write` with a shared lease that lasts for `ttl`. It attaches `keys` keys of `bytes` bytes.
    pub(crate) async fn write_with_ttl<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        ttl: Duration,
        keys: usize,
        bytes: usize,
        write: impl Fn(i64) -> F,
    ) -> Result<T, ClientError> {
        let leases = &self.inner.shared_leases;
        let called = Instant::now();
        let mut may_repeat = true;
        loop {
            let lease = leases.join(ttl.saturating_sub(called.elapsed()), keys, bytes);
            let id = lease.id.get_or_try_init(|| self.grant_shared(&lease)).await?;
            let result = write(*id).await;
            let is_lease_at_fault = match result.as_ref().map_err(ClientError::reason) {
                Ok(_) => {
                    lease.is_used.store(true, Ordering::Relaxed);
                    false
                }
                // Somebody has revoked it, or it has expired during a slow write.
                Err(Some(Reason::LeaseNotFound)) => true,
                // Joining a lease needs the permission for all of its keys, and the user may have lost one.
                Err(Some(Reason::PermissionDenied)) => lease.is_used.load(Ordering::Relaxed),
                Err(_) => false,
            };
            if is_lease_at_fault {
                leases.forget(&lease);
                if std::mem::take(&mut may_repeat) {
                    continue;
                }
            }
            return result;
        }
    }

    async fn grant_shared(&self, lease: &SharedLease) -> Result<i64, ClientError> {
        match self.lease_grant(lease.grant_seconds(), 0).await {
            Ok(granted) => Ok(granted.id),
            // The caller's write was never sent, so its outcome is known. An unused lease just expires.
            Err(ClientError::OutcomeUnknown { endpoint, cause }) => {
                let kind = FailureKind::TimedOut;
                let failures = vec![EndpointFailure {
                    endpoint,
                    kind,
                    cause,
                }];
                Err(ClientError::Unavailable { failures })
            }
            Err(error) => Err(error),
        }
    }
}
