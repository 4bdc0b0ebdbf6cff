//! The lock protocol of etcd's clients: each client writes the key `NAME/<lease id>`, and the oldest key owns
//! the lock.

use std::cell::Cell;
use std::time::Duration;

use nezha_api::client::{Client, ClientError, Condition, prefix_range};
use nezha_api::errors::Reason;
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::watch_create_request::FilterType;
use nezha_api::etcd::{KeyValue, RangeRequest, RangeResponse, WatchCreateRequest};
use tokio::time::Instant;

use crate::context::Context;
use crate::error::{CliError, Exit};

/// Maximum time between SIGTERM and SIGKILL; also stated in `--help`.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(10);

/// Maximum time for the release. If it fails, the lease expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// One client of a lock, with its lease.
pub struct Mutex {
    client: Client,
    prefix: Vec<u8>,
    key: Vec<u8>,
    lease: i64,
    ttl: Duration,
    /// When the last successful grant or keep-alive was sent. The lease lasts at least `ttl` from then.
    renewed_at: Cell<Instant>,
}

impl Mutex {
    /// Grants the lease. Fails if the cluster is unreachable; all later requests are retried without a limit.
    pub async fn new(context: &Context, name: &[u8], ttl_seconds: i64) -> Result<Mutex, CliError> {
        let sent_at = Instant::now();
        let lease = context.client.lease_grant(ttl_seconds, 0).await?;
        let prefix = [name, b"/"].concat();
        Ok(Mutex {
            client: context.client_without_deadline()?,
            key: [&prefix, format!("{:x}", lease.id).as_bytes()].concat(),
            prefix,
            lease: lease.id,
            ttl: Duration::from_secs(lease.ttl.cast_unsigned()),
            renewed_at: Cell::new(sent_at),
        })
    }

    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns how long before the possible expiry of the lease [`Mutex::lost`] returns.
    pub fn grace_period(&self) -> Duration {
        (self.ttl / 5).min(GRACE_PERIOD_MAX)
    }

    /// Waits until this client owns the lock. Returns the `create_revision` of its key.
    pub async fn acquire(&self) -> Result<i64, CliError> {
        let revision = tokio::select! {
            revision = self.wait_for_older_keys() => revision?,
            error = self.keep_alive() => return Err(error),
        };
        // After an outage, the lease may be about to expire.
        while self.renewal_due() <= Instant::now() {
            self.renew().await?;
        }
        Ok(revision)
    }

    /// Renews the lease until the lock is lost or no longer guaranteed. Returns the cause.
    pub async fn lost(&self, revision: i64) -> CliError {
        tokio::select! {
            error = self.wait_for_expiry() => error,
            error = self.keep_alive() => error,
            deleted = self.wait_for_delete(&self.key, revision) => deleted.err().unwrap_or_else(key_deleted),
        }
    }

    /// Revokes the lease, which deletes the key.
    pub async fn release(&self) {
        let revoke = retry(|| self.client.lease_revoke(self.lease));
        let cause = match tokio::time::timeout(RELEASE_TIMEOUT.min(self.ttl), revoke).await {
            Ok(Err(error)) if error.reason() != Some(Reason::LeaseNotFound) => error.to_string(),
            Ok(_) => return,
            Err(_) => "no response".to_owned(),
        };
        nezha_api::errln!("lock not released, it expires with its lease: {cause}");
    }

    async fn wait_for_older_keys(&self) -> Result<i64, CliError> {
        // A repeated put keeps the create_revision.
        retry(|| {
            self.client
                .put_with_lease(self.key.clone(), "", Condition::None, self.lease)
        })
        .await?;
        let own = self.read(&self.key).await?.kvs.pop();
        let revision = own.ok_or_else(key_deleted)?.create_revision;
        let (key, range_end) = prefix_range(&self.prefix);
        let own_and_previous = RangeRequest {
            key,
            range_end,
            max_create_revision: revision,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 2,
            keys_only: true,
            ..RangeRequest::default()
        };
        let is_own = |kv: &KeyValue| kv.create_revision == revision;
        loop {
            match &retry(|| self.client.range(own_and_previous.clone())).await?.kvs[..] {
                [own] if is_own(own) => return Ok(revision),
                [own, previous] if is_own(own) => {
                    self.wait_for_delete(&previous.key, previous.create_revision)
                        .await?;
                }
                _ => return Err(key_deleted()),
            }
        }
    }

    /// Waits until the key that was created at `create_revision` no longer exists.
    async fn wait_for_delete(&self, key: &[u8], create_revision: i64) -> Result<(), CliError> {
        loop {
            let found = self.read(key).await?;
            if !found.kvs.iter().any(|kv| kv.create_revision == create_revision) {
                return Ok(());
            }
            let mut watch = self.client.watch(WatchCreateRequest {
                key: key.to_vec().into(),
                start_revision: found.header.unwrap_or_default().revision + 1,
                filters: vec![FilterType::Noput.into()],
                ..WatchCreateRequest::default()
            });
            loop {
                match watch.next().await {
                    Ok(update) if update.events.is_empty() => {}
                    Ok(_) => return Ok(()),
                    // The next read reports an outage, and finds a delete that was compacted.
                    Err(ClientError::Unavailable { .. }) => break,
                    Err(error) if error.reason() == Some(Reason::RevisionCompacted) => break,
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }

    async fn read(&self, key: &[u8]) -> Result<RangeResponse, ClientError> {
        let request = RangeRequest {
            key: key.to_vec().into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        retry(|| self.client.range(request.clone())).await
    }

    async fn wait_for_expiry(&self) -> CliError {
        let limit = self.ttl - self.grace_period();
        while self.renewed_at.get().elapsed() < limit {
            tokio::time::sleep_until(self.renewed_at.get() + limit).await;
        }
        CliError::Member {
            exit: Exit::Unreachable,
            text: format!(
                "the lease was not renewed for {limit:?}, and its TTL is {:?}; check `kvctl status`, or \
                 raise --ttl",
                self.ttl
            ),
        }
    }

    async fn keep_alive(&self) -> CliError {
        loop {
            tokio::time::sleep_until(self.renewal_due()).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }

    fn renewal_due(&self) -> Instant {
        self.renewed_at.get() + self.ttl / 3
    }

    async fn renew(&self) -> Result<(), CliError> {
        let sent_at = Instant::now();
        if retry(|| self.client.lease_keep_alive(self.lease)).await?.ttl <= 0 {
            return Err(key_deleted());
        }
        self.renewed_at.set(sent_at);
        Ok(())
    }
}

/// Repeats an idempotent request until it succeeds or is rejected.
async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    loop {
        match request().await {
            Err(error @ ClientError::Unavailable { .. }) => {
                nezha_api::errln!("request for the lock failed, retrying: {error}");
            }
            Err(ClientError::OutcomeUnknown { .. }) => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

fn key_deleted() -> CliError {
    CliError::Member {
        exit: Exit::Refused,
        text: "the key of the lock was deleted, or its lease has ended".to_owned(),
    }
}
