//! Compresses the values of each command before it is proposed, without stalling an async worker.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_config::Config;
use nezha_connection::memory::{ClientLimits, Limit};
use nezha_store::Executor;
use nezha_vlog::{Codec, Command};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Most threads that compress at once. The other cores stay free for requests.
const THREADS_MAX: u64 = 4;
/// Retry delay for clients if too many bytes wait for these threads.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Applies `--compression` to the commands of this member.
pub(super) struct Compressor {
    node: String,
    codec: Option<Codec>,
    executor: Executor,
    /// Limits the original bytes that blocking threads compress at once, and so the memory for their output.
    in_progress: Arc<Semaphore>,
    in_progress_bytes_max: u64,
}

impl Compressor {
    pub(super) fn new(config: &Config, executor: Executor) -> Self {
        Self {
            node: config.name.clone(),
            codec: config.compression.codec(),
            executor,
            in_progress: Arc::new(Semaphore::new(config.values_bytes_max as usize)),
            in_progress_bytes_max: config.values_bytes_max,
        }
    }

    /// Whether [`Compressor::compress`] may wait for a thread.
    pub(super) fn may_wait(&self, command: &Command) -> bool {
        self.codec.is_some() && command.is_slow_to_compress()
    }

    /// Compresses `command` with the configured codec.
    ///
    /// Errors: OVERLOADED if a large command has waited for earlier ones `until` that time.
    pub(super) async fn compress(
        &self,
        command: Command,
        client: &ClientLimits,
        until: Instant,
    ) -> Result<Command, CallError> {
        match self.codec {
            Some(codec) if command.has_puts() => {
                if command.is_slow_to_compress() {
                    // Boxed, so that the future of other writes stays small.
                    Box::pin(self.compress_on_thread(command, codec, client, until)).await
                } else {
                    Ok(command.compress(codec))
                }
            }
            _ => Ok(command),
        }
    }

    async fn compress_on_thread(
        &self,
        command: Command,
        codec: Codec,
        client: &ClientLimits,
        until: Instant,
    ) -> Result<Command, CallError> {
        let limit = self.in_progress_bytes_max;
        let bytes = command.size().clamp(limit / THREADS_MAX, limit) as u32;
        let permits = timeout_at(until, async {
            // First the client's own limit, so that it cannot fill the queue that all clients share.
            let own = client.acquire(Limit::ProposedBytes, bytes.into()).await;
            Some((
                own,
                self.in_progress.clone().acquire_many_owned(bytes).await.ok()?,
            ))
        });
        let Ok(Some(permits)) = permits.await else {
            let what = "too many bytes of writes wait for their compression";
            return Err(errors::overloaded(&self.node, what, RETRY_AFTER));
        };
        let compressed = self.executor.spawn_blocking(move || {
            let _permits = permits;
            command.compress(codec)
        });
        let failed = |error| errors::internal(&self.node, &format!("compression failed: {error}"), false);
        compressed.await.map_err(failed)
    }
}
