//! Keys that expire at a deadline.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::DEADLINES_LEVEL;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::set_deadline_request::Keys;
use nezha_api::v1::{self, KeyRange, KvServiceMethods, put_request, set_deadline_request};
use tonic::Code;

use crate::call::CallKind;
use crate::{Client, ClientError, Condition, EndpointFailure, FailureKind, PutResult};

/// When a key expires. Its [`KeyMetadata::deadline_ms`](v1::KeyMetadata::deadline_ms) reports the result.
///
/// The cluster deletes a key at most two seconds after its deadline and never before, unless it has no leader
/// or a backlog of expired keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expiry {
    /// The key stays until it is deleted.
    #[default]
    Never,
    /// This long after the leader has received the write.
    After(Duration),
    /// At this time, in milliseconds since 1970; see [`Client::cluster_time_ms`].
    AtMs(u64),
}

impl Expiry {
    /// Converts it to the field `expiry` of a put.
    pub fn to_proto(self) -> Option<put_request::Expiry> {
        match self {
            Expiry::Never => None,
            Expiry::After(ttl) => Some(put_request::Expiry::TtlMs(millis_rounded_up(ttl))),
            Expiry::AtMs(deadline_ms) => Some(put_request::Expiry::DeadlineMs(deadline_ms)),
        }
    }

    pub(crate) fn to_request(self, keys: Keys) -> v1::SetDeadlineRequest {
        let expiry = match self {
            Expiry::Never => None,
            Expiry::After(ttl) => Some(set_deadline_request::Expiry::TtlMs(millis_rounded_up(ttl))),
            Expiry::AtMs(deadline_ms) => Some(set_deadline_request::Expiry::DeadlineMs(deadline_ms)),
        };
        let keys = Some(keys);
        v1::SetDeadlineRequest { keys, expiry }
    }
}

fn millis_rounded_up(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000).max(1)).unwrap_or(u64::MAX)
}

/// Deadlines need feature level 8, which a cluster reaches when all members are newer than 0.5. Before that,
/// a put with a TTL gets a lease of its own, and the other calls are refused with `INVALID_STATE`.
impl Client {
    /// Writes a key that expires after `ttl`. A later put without a TTL makes it permanent.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use nezha_client::{Condition, Expiry};
    ///
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// let written = client.put_with_ttl("login/7f3a", "ada", Duration::from_secs(60)).await?;
    /// // A new value with the same deadline, and then a new deadline with the same value.
    /// let unchanged = Condition::ModRevision(written.mod_revision);
    /// client.put_keeping_expiry("login/7f3a", "ada, admin", unchanged).await?;
    /// client.set_expiry("login/7f3a", Expiry::After(Duration::from_secs(3600))).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<PutResult, ClientError> {
        self.put_with_expiry(key, value, Condition::None, Expiry::After(ttl))
            .await
    }

    /// Like [`Client::put_if`], for a key that expires.
    ///
    /// # Errors
    ///
    /// As for [`Client::put_with_ttl`].
    pub async fn put_with_expiry(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
        expiry: Expiry,
    ) -> Result<PutResult, ClientError> {
        match expiry {
            Expiry::After(ttl) if !self.has_deadlines().await? => {
                let put = |lease| self.put_with_lease(key, value, condition, lease);
                // Boxed, so that the future of other puts stays small.
                Box::pin(self.write_with_own_lease(ttl, put, |result| result.succeeded)).await
            }
            _ => {
                self.put_expiring(key.into(), value.into(), condition, expiry.to_proto())
                    .await
            }
        }
    }

    /// Like [`Client::put_if`], but the key keeps its deadline or its lease.
    ///
    /// # Errors
    ///
    /// As for [`Client::put_with_ttl`].
    pub async fn put_keeping_expiry(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<PutResult, ClientError> {
        let keep = Some(put_request::Expiry::KeepDeadline(true));
        self.put_expiring(key.into(), value.into(), condition, keep).await
    }

    /// Changes when a key expires, and returns whether it exists. Its value and its revisions stay the same,
    /// and watches receive no event.
    ///
    /// # Errors
    ///
    /// As for [`Client::put_with_ttl`]. The call is refused with `INVALID_STATE` if the key has a lease.
    pub async fn set_expiry(&self, key: impl Into<Bytes>, expiry: Expiry) -> Result<bool, ClientError> {
        Ok(self
            .set_deadline(expiry.to_request(Keys::Key(key.into())))
            .await?
            > 0)
    }

    /// Like [`Client::set_expiry`] for all keys of a range, atomically. Returns their number.
    ///
    /// # Errors
    ///
    /// As for [`Client::set_expiry`], and with `LIMIT_EXCEEDED` beyond a million keys.
    pub async fn set_range_expiry(&self, range: KeyRange, expiry: Expiry) -> Result<u64, ClientError> {
        self.set_deadline(expiry.to_request(Keys::Range(range))).await
    }

    /// Returns the time by which the cluster judges deadlines, in milliseconds since 1970; `None` below
    /// feature level 8. Subtract it from a deadline to get the time left, even if the local clock is wrong.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn cluster_time_ms(&self) -> Result<Option<u64>, ClientError> {
        let asking = self.call_with_header(CallKind::Read, KvServiceMethods::GET_TIME, v1::GetTimeRequest {});
        let is_unknown_method = |error: &ApiError| error.code == Code::Unimplemented;
        match asking.await {
            Ok((_, response)) if response.feature_level >= DEADLINES_LEVEL => {
                self.inner.has_deadlines.store(true, Ordering::Relaxed);
                Ok(Some(response.time_ms))
            }
            Err(error) if !error.api_error().is_some_and(is_unknown_method) => Err(error),
            _ => Ok(None),
        }
    }

    /// Whether a put may have the field `expiry`. Version 0.5 would ignore it, and keep the key for ever.
    pub(crate) async fn has_deadlines(&self) -> Result<bool, ClientError> {
        if self.inner.has_deadlines.load(Ordering::Relaxed) {
            return Ok(true);
        }
        Ok(Box::pin(self.cluster_time_ms()).await?.is_some())
    }

    pub(crate) async fn require_deadlines(&self) -> Result<(), ClientError> {
        if self.has_deadlines().await? {
            return Ok(());
        }
        let text = format!(
            "deadlines need feature level {DEADLINES_LEVEL}; upgrade and start all members, then retry"
        );
        Err(ClientError::refused("the cluster", Reason::InvalidState, &text))
    }

    /// Runs `write` with a new lease that lasts for `ttl`, in a cluster without deadlines.
    pub(crate) async fn write_with_own_lease<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        ttl: Duration,
        write: impl FnOnce(i64) -> F,
        has_written: fn(&T) -> bool,
    ) -> Result<T, ClientError> {
        let seconds = millis_rounded_up(ttl).div_ceil(1000).cast_signed();
        let lease = self.lease_grant(seconds, 0).await.map_err(unsent_write)?.id;
        let result = write(lease).await;
        let is_unused = match &result {
            Ok(result) => !has_written(result),
            Err(error) => matches!(error, ClientError::Refused { .. }),
        };
        if is_unused {
            // A caller that retries would use up its quota of leases. If this fails, the lease expires.
            let _ = self.lease_revoke(lease).await;
        }
        result
    }

    async fn put_expiring(
        &self,
        key: Bytes,
        value: Bytes,
        condition: Condition,
        expiry: Option<put_request::Expiry>,
    ) -> Result<PutResult, ClientError> {
        if expiry.is_some() {
            self.require_deadlines().await?;
        }
        let request = v1::PutRequest {
            key,
            value,
            precondition: condition.to_proto(),
            lease: 0,
            expiry,
        };
        self.send_put(request).await
    }

    async fn set_deadline(&self, request: v1::SetDeadlineRequest) -> Result<u64, ClientError> {
        self.require_deadlines().await?;
        let setting = self.call_kv(CallKind::Write, KvServiceMethods::SET_DEADLINE, request);
        Ok(setting.await?.1.keys)
    }
}

/// Converts the error of a preparatory write. The caller's own was never sent, so its outcome is known.
pub(crate) fn unsent_write(error: ClientError) -> ClientError {
    let ClientError::OutcomeUnknown { endpoint, cause } = error else {
        return error;
    };
    let kind = FailureKind::TimedOut;
    let failures = vec![EndpointFailure {
        endpoint,
        kind,
        reason: None,
        cause,
    }];
    ClientError::Unavailable { failures }
}
