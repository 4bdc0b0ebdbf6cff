//! Calls peer ports by address, for nodes that Raft is not connected to yet. Every call opens a fresh
//! connection, so it reaches whichever process is listening at that address right now.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_api::peer::{IdentifyRequest, IdentifyResponse};
use nezha_config::Config;
use nezha_raft::{Timing, check_release};
use nezha_transport::Dialer;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Calls peer ports. Cheap to clone.
#[derive(Clone)]
pub struct PeerCaller {
    dialer: Dialer,
    pub(super) timing: Timing,
}

impl PeerCaller {
    /// Creates a caller with the waits of `config`.
    pub fn new(dialer: &Dialer, config: &Config) -> Self {
        Self {
            dialer: dialer.clone(),
            timing: config.timing(),
        }
    }

    /// Connects to `addr`. Requests have no timeout: pings end the connection if the node is lost.
    pub(super) async fn connect(&self, addr: &str) -> Result<Channel, Status> {
        let to_status = |error| Status::from_error(Box::new(error));
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(to_status)?;
        let endpoint = endpoint.connect_timeout(self.timing.attempt_timeout());
        self.dialer.connect(endpoint).await.map_err(to_status)
    }

    /// Connects, and makes a call. Waits at most [`Timing::attempt_timeout`]. The dialer overlaps silent
    /// connection attempts; repetitions here would multiply them, and overload a member that is short of CPU.
    pub(super) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        addr: &str,
        send: impl FnOnce(Channel) -> F,
    ) -> Result<T, Status> {
        let call = async { send(self.connect(addr).await?).await };
        let response = timeout(self.timing.attempt_timeout(), call).await;
        response.unwrap_or_else(|_| Err(no_response()))
    }

    /// Calls `Identify` at `addr`. Also fails if the release of that node is too old.
    pub(crate) async fn identify(
        &self,
        addr: &str,
        request: &IdentifyRequest,
    ) -> Result<IdentifyResponse, Status> {
        let response = self.call(addr, |channel| identify_on(channel, request)).await?;
        check_release(&response)?;
        Ok(response)
    }

    /// Calls `Identify` at all `addrs`, and returns the results in their order. After a result that
    /// `is_decisive`, a silent node delays the return only shortly.
    pub(super) async fn identify_each(
        &self,
        addrs: &[&str],
        request: &IdentifyRequest,
        is_decisive: impl Fn(&Result<IdentifyResponse, Status>) -> bool,
    ) -> Vec<Result<IdentifyResponse, Status>> {
        let started = Instant::now();
        let mut calls = FuturesUnordered::new();
        for (position, addr) in addrs.iter().enumerate() {
            calls.push(async move { (position, self.identify(addr, request).await) });
        }
        let mut results = vec![Err(no_response()); addrs.len()];
        let mut deadline = started + self.timing.attempt_timeout();
        while let Ok(Some((position, result))) = timeout_at(deadline, calls.next()).await {
            if is_decisive(&result) {
                // The other links are probably as slow as this one.
                deadline = deadline.min(Instant::now() + started.elapsed() + self.timing.start_wait());
            }
            results[position] = result;
        }
        results
    }
}

/// Calls `Identify` once on `channel`.
pub(super) async fn identify_on(
    channel: Channel,
    request: &IdentifyRequest,
) -> Result<IdentifyResponse, Status> {
    match PeerServiceClient::new(channel).identify(request.clone()).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(Status::unimplemented("not a peer port")),
        Err(status) => Err(status),
    }
}

fn no_response() -> Status {
    Status::deadline_exceeded("no response")
}
