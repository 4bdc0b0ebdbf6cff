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
const THREADS_MAX: usize = 4;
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
    threads: Arc<Semaphore>,
}

impl Compressor {
    pub(super) fn new(config: &Config, executor: Executor) -> Self {
        Self {
            node: config.name.clone(),
            codec: config.compression.codec(),
            executor,
            in_progress: Arc::new(Semaphore::new(config.values_bytes_max as usize)),
            in_progress_bytes_max: config.values_bytes_max,
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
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
        let bytes = command.size().min(self.in_progress_bytes_max) as u32;
        let permits = timeout_at(until, async {
            // First the client's own limit, so that it cannot fill the queue that all clients share.
            let own = client.acquire(Limit::ProposedBytes, bytes.into()).await;
            Some((
                own,
                self.in_progress.clone().acquire_many_owned(bytes).await.ok()?,
                self.threads.clone().acquire_owned().await.ok()?,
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

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Regression: compressing 65 KiB took half of a connection's limit, and its small puts had to wait.
    #[tokio::test]
    async fn a_command_that_waits_for_a_thread_counts_at_its_real_size() {
        let compressor = Compressor {
            node: String::new(),
            codec: Some(Codec::Lz4),
            executor: Executor::default(),
            in_progress: Arc::new(Semaphore::new(66 << 20)),
            in_progress_bytes_max: 66 << 20,
            threads: Arc::new(Semaphore::new(0)),
        };
        let client = ClientLimits::default();
        let command = Command::put(b"key", &vec![0; 65 << 10]);
        let until = Instant::now() + Duration::from_secs(3600);
        let mut compressing = Box::pin(compressor.compress(command, &client, until));
        assert!((&mut compressing).now_or_never().is_none());
        assert!(client.try_acquire(Limit::ProposedBytes, 33 << 20).is_some());
        compressor.threads.add_permits(1);
        assert!(compressing.await.unwrap().has_compressed_values());
    }
}
