//! Pipelined replication: sends append requests to one follower without waiting for their responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use nezha_api::peer;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::lent_stream::{Lender, lend};
use super::{PeerClient, append_to_peer};
use crate::network::connections::{ConnectionClass, client_with_stream};
use crate::network::inflights::Inflights;
use crate::types::TypeConfig;
use crate::types::codec::{append_result, entry_bytes, invalid_data};

/// Maximum bytes in flight to one follower, so that the network stays busy while the follower syncs. One
/// request is always allowed.
const WINDOW_BYTES: u64 = 8 << 20;

/// Pause after this many consecutive append streams without progress. A few are normal, because openraft
/// opens a stream for each step of its search for the last entry that both logs share.
const STREAMS_WITHOUT_PROGRESS_MAX: u32 = 32;

type AppendOutcome = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The state that the requests and the responses of one stream share.
struct Progress {
    /// Index of the last entry that the follower is known to have.
    matched: AtomicU64,
    /// The log reader returns no entries at a corrupt one, and its repair purges it. openraft postpones this
    /// purge until the stream fails, and then sends a snapshot.
    blocks_purge: AtomicBool,
}

impl PeerClient {
    pub(super) async fn stream_append_pipelined<'s, S>(
        &'s self,
        input: S,
    ) -> Result<BoxStream<'s, AppendOutcome>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        // Without this pause, openraft would retry in a busy loop if the peer always rejects the entries, for
        // example because it lost acknowledged entries.
        if self.streams_without_progress.fetch_add(1, Ordering::Relaxed) >= STREAMS_WITHOUT_PROGRESS_MAX {
            tokio::time::sleep(self.network.timing.heartbeat).await;
        }
        let inflights = Arc::new(Inflights::new(WINDOW_BYTES));
        let progress = Arc::new(Progress {
            matched: AtomicU64::new(u64::MAX),
            blocks_purge: AtomicBool::new(false),
        });
        let (requests, outbound) = lend(self.append_requests(input, inflights.clone(), progress.clone()));
        let inbound = self.open_append_stream(outbound).await?;
        let responses = AppendResponses {
            client: self,
            inbound,
            inflights,
            _requests: requests,
            progress: progress.clone(),
            delays_purge_since: None,
        };
        Ok(Box::pin(responses.into_stream().map(move |outcome| {
            if progress.blocks_purge.load(Ordering::Relaxed) {
                return Err(self.network_error(invalid_data("the next log entry is being purged")));
            }
            outcome
        })))
    }

    /// Converts the requests of openraft to messages. The stream waits while the window is full.
    fn append_requests<S>(
        &self,
        input: S,
        inflights: Arc<Inflights>,
        progress: Arc<Progress>,
    ) -> BoxStream<'static, peer::AppendRequest>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let purge_relay = self.network.purge_relay.clone();
        let input = input.inspect(move |request| {
            let sent = request.prev_log_id.map_or(0, |id| id.index);
            progress.matched.fetch_min(sent, Ordering::Relaxed);
            let blocks_purge = request.entries.is_empty() && purge_relay.is_requested_after(sent);
            progress.blocks_purge.store(blocks_purge, Ordering::Relaxed);
        });
        let commit_delay = self.network.commit_delay.clone();
        let input = Box::pin(commit_delay.delay(self.target, input, inflights.clone()));

        let purge_relay = self.network.purge_relay.clone();
        let contact = self.network.contact.clone();
        let messages = stream::unfold((input, inflights), move |(mut input, inflights)| {
            let purge_relay = purge_relay.clone();
            let contact = contact.clone();
            async move {
                inflights.wait_for_capacity().await;
                let request = input.next().await?;
                let bytes = request.entries.iter().map(entry_bytes).sum::<u64>() + 64;
                inflights.add(request.entries.len(), bytes);
                let message = append_to_peer(request, &purge_relay, &contact);
                Some((message, (input, inflights)))
            }
        });
        Box::pin(messages)
    }

    async fn open_append_stream(
        &self,
        outbound: impl Stream<Item = peer::AppendRequest> + Send + 'static,
    ) -> Result<Streaming<peer::AppendResponse>, RPCError<TypeConfig>> {
        let opened = client_with_stream(self.channel(ConnectionClass::Bulk)?, outbound)
            .append_stream(self.request(stream::empty()))
            .await
            .map_err(|status| self.to_rpc_error(status))?;
        self.network
            .identity
            .verify(opened.metadata(), self.target)
            .map_err(|s| self.to_rpc_error(s))?;
        Ok(opened.into_inner())
    }
}

/// The receiving half of an append stream.
struct AppendResponses<'s> {
    client: &'s PeerClient,
    inbound: Streaming<peer::AppendResponse>,
    inflights: Arc<Inflights>,
    /// Ends the requests when it is dropped. The connection would otherwise keep them open.
    _requests: Lender<peer::AppendRequest>,
    progress: Arc<Progress>,
    delays_purge_since: Option<Instant>,
}

impl<'s> AppendResponses<'s> {
    /// Returns a stream that ends after its first error.
    fn into_stream(self) -> impl Stream<Item = AppendOutcome> + Send + 's {
        stream::unfold(Some(self), |responses| async move {
            let mut responses = responses?;
            let outcome = match responses.next_message().await {
                Ok(None) => return None,
                Ok(Some(response)) => responses.record(response),
                Err(status) => Err(responses.client.to_rpc_error(status)),
            };
            let rest = outcome.is_ok().then_some(responses);
            Some((outcome, rest))
        })
    }

    /// Waits without a timeout, because a large entry may take any time. The connection fails if the peer is
    /// lost.
    async fn next_message(&mut self) -> Result<Option<peer::AppendResponse>, Status> {
        let heartbeat = self.client.network.timing.heartbeat;
        loop {
            self.check_purge_delay()?;
            if let Ok(message) = tokio::time::timeout(heartbeat, self.inbound.message()).await {
                return message;
            }
        }
    }

    /// Fails if the follower has delayed a purge for too long. openraft postpones a purge until the follower
    /// has the entries. A slow or hanging follower would delay GC, and so stall the writes.
    fn check_purge_delay(&mut self) -> Result<(), Status> {
        let network = &self.client.network;
        let matched = self.progress.matched.load(Ordering::Relaxed);
        if !network.purge_relay.is_requested_after(matched) {
            self.delays_purge_since = None;
            return Ok(());
        }
        let since = self.delays_purge_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= network.timing.silence() {
            return Err(Status::aborted("the member lags behind a purge of the log"));
        }
        Ok(())
    }

    /// Removes the oldest request from the window, and records the progress of the follower.
    fn record(&self, response: peer::AppendResponse) -> AppendOutcome {
        let client = self.client;
        if !self.inflights.free_oldest() {
            return Err(client.network_error(invalid_data("response without a request")));
        }
        let result = append_result(response).map_err(|error| client.network_error(error))?;
        if result.is_ok() {
            client.streams_without_progress.store(0, Ordering::Relaxed);
        }
        if let Ok(Some(last)) = &result {
            self.progress.matched.store(last.index, Ordering::Relaxed);
        }
        Ok(result)
    }
}
