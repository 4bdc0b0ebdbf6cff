//! Operator of the simulated cluster: calls its admin API, one call after the other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::Reason;
use nezha_client::{Client, ClientError, ClientOptions, MemberRef};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::env::net::{client_addr, dialer, peer_addr};
use crate::plan::AdminCall;

/// Attempts of a membership change, and the pause between them.
const ATTEMPTS: u32 = 40;
const PAUSE: Duration = Duration::from_millis(500);

/// Request to the operator.
pub enum Request {
    /// Calls the member at this client address.
    Admin(AdminCall, String),
    /// Adds a member with this name.
    Add(String),
    /// Removes this member.
    Remove(String),
}

/// Queue of requests to the operator, with its results. Clones share the queue.
#[derive(Clone, Default)]
pub struct OperatorQueue(Arc<Mutex<QueueState>>);

#[derive(Default)]
struct QueueState {
    requests: VecDeque<Request>,
    added: Vec<String>,
    removed: Vec<String>,
    is_working: bool,
}

impl OperatorQueue {
    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock()
    }

    /// Queues a request. The operator executes one request at a time.
    pub fn push(&self, request: Request) {
        self.state().requests.push_back(request);
    }

    /// Whether a request is pending or running.
    pub fn is_busy(&self) -> bool {
        let state = self.state();
        state.is_working || !state.requests.is_empty()
    }

    /// Names of the members removed since the last call.
    pub fn take_removed(&self) -> Vec<String> {
        std::mem::take(&mut self.state().removed)
    }

    /// Names of the members added since the last call, which must be started.
    pub fn take_added(&self) -> Vec<String> {
        std::mem::take(&mut self.state().added)
    }
}

/// Executes requests forever. Failed calls are ignored, because members may be down.
pub async fn run(queue: OperatorQueue, endpoints: Vec<String>, slowdown: u32) -> turmoil::Result {
    let options = ClientOptions {
        timeout: Duration::from_secs(3) * slowdown,
        attempt_timeout: Duration::from_secs(1) * slowdown,
        connect_timeout: Duration::from_millis(500),
        dialer: dialer(),
        ..ClientOptions::default()
    };
    let client = Client::connect(&endpoints, options)?;
    loop {
        let request = {
            let mut state = queue.state();
            let request = state.requests.pop_front();
            state.is_working = request.is_some();
            request
        };
        match request {
            None => sleep(Duration::from_millis(20)).await,
            Some(Request::Admin(AdminCall::Transfer, _)) => {
                let _ = client.leader_transfer(None).await;
            }
            Some(Request::Admin(AdminCall::Gc, endpoint)) => {
                let _ = client.gc_run(&endpoint).await;
            }
            Some(Request::Admin(AdminCall::Purge, endpoint)) => {
                let _ = client.purge(&endpoint, 0).await;
            }
            Some(Request::Add(name)) => join(&queue, &client, &name, PAUSE * slowdown).await,
            Some(Request::Remove(name)) => leave(&queue, &client, &name, PAUSE * slowdown).await,
        }
    }
}

fn is_refused(error: &ClientError, because: Reason) -> bool {
    match error {
        ClientError::Refused { error, .. } => error.reason == Some(because),
        _ => false,
    }
}

/// Adds a member, has it started, and promotes it once it has caught up.
async fn join(queue: &OperatorQueue, client: &Client, name: &str, pause: Duration) {
    for _ in 0..ATTEMPTS {
        match client
            .member_add(name, &peer_addr(name), &client_addr(name))
            .await
        {
            Err(error) if !is_refused(&error, Reason::MemberExists) => sleep(pause).await,
            _ => {
                queue.state().added.push(name.to_owned());
                break;
            }
        }
    }
    let member = MemberRef::Name(name.to_owned());
    for _ in 0..ATTEMPTS {
        if client.member_promote(&member).await.is_ok() {
            return;
        }
        sleep(pause).await;
    }
}

/// Removes a member.
async fn leave(queue: &OperatorQueue, client: &Client, name: &str, pause: Duration) {
    let member = MemberRef::Name(name.to_owned());
    for _ in 0..ATTEMPTS {
        match client.member_remove(&member).await {
            Err(error) if !is_refused(&error, Reason::MemberNotFound) => sleep(pause).await,
            _ => return queue.state().removed.push(name.to_owned()),
        }
    }
}
