//! Sessions: leases that are renewed in the background.

use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::Reason;
use nezha_api::etcd::LeaseGrantResponse;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{Client, ClientError, Condition};

/// Upper limit of [`Session::grace_period`]. Keep `kvctl lock --help` in sync with it.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(10);

/// [`Session::close`] gives up after this long.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A lease that is kept alive in the background, for keys and locks that should disappear with their process.
///
/// A task renews the lease three times per TTL, and the server deletes its keys one TTL after the last
/// renewal. [`Session::close`] revokes the lease immediately, whereas dropping the session lets it expire.
///
/// During an outage, a session retries its requests indefinitely, or until
/// [`ClientOptions::deadline`](crate::ClientOptions::deadline) if that is set.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
/// # async fn serve() {}
/// let session = client.session(10).await?;
/// // The server deletes the key at most 10 s after a crash of this process.
/// session.put("service/web/1", "10.0.0.7:8080").await?;
/// tokio::select! {
///     () = serve() => {}
///     cause = session.ended() => return Err(cause),
/// }
/// session.close().await?;
/// # Ok(())
/// # }
/// ```
pub struct Session {
    pub(super) retrier: Retrier,
    lease: i64,
    ttl: Duration,
    /// When the last successful grant or keep-alive was sent. The lease lasts at least `ttl` from then.
    renewed_at: watch::Receiver<Instant>,
    /// One task, which returns why it cannot renew the lease.
    renewing: Mutex<JoinSet<ClientError>>,
}

impl Client {
    /// Starts a session whose lease expires `ttl_seconds` after its last renewal.
    ///
    /// Choose a TTL of at least four times
    /// [`ClientOptions::attempt_timeout`](crate::ClientOptions::attempt_timeout), which is 10 s with the
    /// default options. With less, a single hung member can cost the session its locks.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn session(&self, ttl_seconds: i64) -> Result<Session, ClientError> {
        Session::new(self.clone(), self.lease_grant(ttl_seconds, 0), |_| {}).await
    }
}

impl Session {
    /// Like [`Client::session`], but takes its lease from `grant`, a [`Client::lease_grant`] call that has
    /// not started yet. The session calls `on_outage` whenever no endpoint could serve one of its requests.
    ///
    /// # Errors
    ///
    /// The error of `grant`.
    #[doc(hidden)]
    pub async fn new(
        client: Client,
        grant: impl Future<Output = Result<LeaseGrantResponse, ClientError>>,
        on_outage: fn(&ClientError),
    ) -> Result<Session, ClientError> {
        let (renewals, renewed_at) = watch::channel(Instant::now());
        let granted = grant.await?;
        let lease = granted.id;
        let ttl = Duration::from_secs(granted.ttl.cast_unsigned());
        let retrier = Retrier { client, on_outage };
        let renewing = JoinSet::from_iter([keep_alive(retrier.clone(), lease, ttl, renewals)]);
        Ok(Session {
            retrier,
            lease,
            ttl,
            renewed_at,
            renewing: Mutex::new(renewing),
        })
    }

    /// Returns the id of the lease.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Writes a key that the server deletes when the session is over. During an outage, waits for the cluster
    /// to return.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). [`ClientError::Unavailable`] occurs only at
    /// [`ClientOptions::deadline`](crate::ClientOptions::deadline).
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClientError> {
        let key = key.into();
        let value = value.into();
        let put =
            |client| Client::put_with_lease(client, key.clone(), value.clone(), Condition::None, self.lease);
        self.retrier.run_once(put).await.map(drop)
    }

    /// Waits until the server rejects a renewal, and returns the cause. Cancel-safe.
    ///
    /// An outage does not make it return, because the lease may survive the outage. Only the first caller
    /// receives the cause; all others receive [`ClientError::SessionEnded`].
    pub async fn ended(&self) -> ClientError {
        let cause = self.renewing.lock().await.join_next().await;
        cause.and_then(Result::ok).unwrap_or(ClientError::SessionEnded)
    }

    /// Like [`Session::ended`], but also returns when renewals have failed for so long that the lease could
    /// expire within [`Session::grace_period`].
    pub async fn lost(&self) -> ClientError {
        tokio::select! {
            error = self.wait_expiring() => error,
            error = self.ended() => error,
        }
    }

    /// Revokes the lease, which deletes the session's keys and releases its locks.
    ///
    /// # Errors
    ///
    /// After an error, the lease still expires at the end of its TTL.
    ///
    /// - [`ClientError::LeaseNotRevoked`]: no member responded within 5 s, or within the TTL if that is
    ///   shorter.
    /// - [`ClientError::Refused`]: the server rejected the request.
    /// - [`ClientError::Unavailable`] or [`ClientError::OutcomeUnknown`]:
    ///   [`ClientOptions::deadline`](crate::ClientOptions::deadline) was reached.
    pub async fn close(self) -> Result<(), ClientError> {
        let revoke = self.retrier.run(|client| client.lease_revoke(self.lease));
        match tokio::time::timeout(CLOSE_TIMEOUT.min(self.ttl), revoke).await {
            Ok(Err(error)) if error.reason() != Some(Reason::LeaseNotFound) => Err(error),
            Ok(_) => Ok(()),
            Err(_) => Err(ClientError::LeaseNotRevoked),
        }
    }

    /// Returns how much time a lock's owner gets to stop its work: a lock counts as lost this long before its
    /// lease could expire. It is a fifth of the TTL, but at most 10 s.
    pub fn grace_period(&self) -> Duration {
        (self.ttl / 5).min(GRACE_PERIOD_MAX)
    }

    /// Waits until no renewal is due.
    pub(super) async fn wait_renewed(&self) -> Result<(), ClientError> {
        let is_recent = |at: &Instant| at.elapsed() < self.ttl / 3;
        if self.renewed_at.clone().wait_for(is_recent).await.is_ok() {
            return Ok(());
        }
        Err(self.ended().await)
    }

    /// Waits until only the grace period of the lease is guaranteed.
    async fn wait_expiring(&self) -> ClientError {
        let ttl = self.ttl;
        let elapsed = self.ttl - self.grace_period();
        let end = || *self.renewed_at.borrow() + elapsed;
        while Instant::now() < end() {
            tokio::time::sleep_until(end()).await;
        }
        ClientError::LeaseNotRenewed { elapsed, ttl }
    }
}

async fn keep_alive(
    retrier: Retrier,
    lease: i64,
    ttl: Duration,
    renewals: watch::Sender<Instant>,
) -> ClientError {
    loop {
        let due = *renewals.borrow() + ttl / 3;
        tokio::time::sleep_until(due).await;
        let sent_at = Instant::now();
        match retrier.run(|client| client.lease_keep_alive(lease)).await {
            Ok(response) if response.ttl > 0 => renewals.send_replace(sent_at),
            Ok(_) => return ClientError::SessionEnded,
            Err(error) => return error,
        };
    }
}

/// Repeats requests during an outage.
#[derive(Clone)]
pub(super) struct Retrier {
    pub(super) client: Client,
    on_outage: fn(&ClientError),
}

impl Retrier {
    /// Like [`Retrier::run_once`], but also repeats after an unknown outcome. A late copy of the request must
    /// be harmless.
    pub(super) async fn run<'a, T, F>(&'a self, request: impl Fn(&'a Client) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        loop {
            match self.run_once(&request).await {
                Err(ClientError::OutcomeUnknown { .. }) if self.has_time() => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                result => return result,
            }
        }
    }

    /// Repeats a request as long as it has had no effect, until the deadline of the client.
    pub(super) async fn run_once<'a, T, F>(
        &'a self,
        request: impl Fn(&'a Client) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        loop {
            match request(&self.client).await {
                Err(error @ ClientError::Unavailable { .. }) if self.has_time() => (self.on_outage)(&error),
                result => return result,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn has_time(&self) -> bool {
        self.client
            .options
            .deadline
            .is_none_or(|at| at > Instant::now() + RETRY_DELAY)
    }
}
