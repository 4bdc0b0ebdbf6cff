//! Admits each call, and decides which member runs it. `methods` has the rules, and [`Gate::admit`] applies them.
//!
//! Calls have five entrances, and all pass this function: gRPC calls, the JSON gateway, the operations of a pipeline,
//! the messages of watch and keep-alive streams, and the calls that locks and health checks make.

pub mod call_context;
pub mod forward;
pub mod leader_connection;
pub mod methods;
pub mod watch_connection;

use std::sync::Arc;
use std::time::Duration;

use nezha_api::client::Dialer;
use nezha_api::errors::{self, ApiError, LeaderHint, Reason};
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use crate::node_state::NodeState;
use crate::server::memory::admission::{Budget, Reply};
use call_context::CallContext;
use forward::{Forwarder, StreamReply};
use methods::{Access, Method};

/// Maximum time for which a call of the etcd API waits until its member has started, and again until there is a leader. etcd waits
/// too, so its clients do not repeat writes. Longer than a normal election, and shorter than Patroni's timeout of 1.7 s.
pub const LEADER_WAIT: Duration = Duration::from_millis(1500);
/// Interval at which a waiting call looks for a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Which member serves a call now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// This member.
    Local,
    /// The leader, which is another member.
    Forward(LeaderHint),
}

/// The gate of one member.
pub struct Gate {
    node: Arc<NodeState>,
    forwarder: Arc<Forwarder>,
}

impl Gate {
    /// Creates the gate of `node`. `dialer` connects to the leader, and `responses` counts its responses.
    pub fn new(node: Arc<NodeState>, dialer: Dialer, responses: Budget) -> Self {
        let forwarder = Arc::new(Forwarder::new(node.clone(), dialer, responses));
        Self { node, forwarder }
    }

    /// Decides whether a call may run now, and on which member. Does not wait. A stream passes with an empty
    /// request when it opens, and again with each message.
    ///
    /// Errors: PERMISSION_DENIED; STOPPING; NOT_READY; NO_LEADER; TIMED_OUT; NOT_LEADER if the call may not be
    /// forwarded.
    pub fn admit<Q>(&self, method: &Method<Q>, request: &Q, call: &CallContext) -> Result<Route, Status> {
        let node = &self.node;
        if !method.row.permission.is_granted(call.origin) {
            let path = method.row.path(call.is_etcd);
            return Err(Status::permission_denied(format!("only members may call {path}")));
        }
        match (method.access)(request) {
            Access::Always => {}
            Access::Local => {
                node.check_not_stopping()?;
                node.check_leader(call.requires_leader)?;
            }
            Access::Watch => {
                // First, because Go's client retries after this error, but not after NO_LEADER.
                node.check_local_read()?;
                node.check_not_minority()?;
                node.check_leader(call.requires_leader)?;
            }
            Access::LeaderRead | Access::LeaderWrite => return self.find_leader(call),
        }
        Ok(Route::Local)
    }

    fn find_leader(&self, call: &CallContext) -> Result<Route, Status> {
        let node = &self.node;
        node.check_not_stopping()?;
        // Until here, nothing was proposed. After forwarding, an expired call would have an unknown outcome.
        if call.deadline <= Instant::now() {
            return Err(errors::timed_out(
                &node.name,
                "the request to be admitted and read",
            ));
        }
        match &node.leader_info().leader {
            Some(leader) if leader.id == node.node_id => node.check_not_minority().map(|()| Route::Local),
            Some(leader) if call.may_forward() => Ok(Route::Forward(leader.clone())),
            _ => Err(node.not_leader()),
        }
    }

    /// Admits a unary call, and serves it with `handler` or forwards it. Waits for a leader as [`Gate::dispatch`] does.
    ///
    /// Errors: from `handler`, [`Gate::admit`] and [`Forwarder::forward`].
    pub async fn serve<Q, A, F>(
        &self,
        method: &Method<Q>,
        message: Q,
        call: CallContext,
        handler: impl Fn(Q, CallContext) -> F,
    ) -> Reply<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
        F: Future<Output = Reply<A>>,
    {
        let forward = |leader: LeaderHint, message, call: CallContext| async move {
            let sent = Instant::now();
            let result = self.forwarder.forward(&leader, method, message, &call).await;
            result.inspect(|_| self.node.log_slow_forward(call.arrived, sent, &leader.endpoint))
        };
        self.dispatch(method, message, call, handler, forward).await
    }

    /// Like [`Gate::serve`], for a call of `nezha.v1` with a stream of responses. Flow control limits their memory.
    pub async fn serve_stream<Q, A, F>(
        &self,
        method: &Method<Q>,
        message: Q,
        call: CallContext,
        handler: impl Fn(Q, CallContext) -> F,
    ) -> StreamReply<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
        F: Future<Output = StreamReply<A>>,
    {
        let forward = |leader, message, call| {
            self.forwarder
                .clone()
                .forward_stream(leader, method, message, call)
        };
        self.dispatch(method, message, call, handler, forward).await
    }

    /// Passes a call to `handler` or to `forward`. Repeats it if it has found no leader and has changed nothing: each call while
    /// leadership is being transferred, and a call of the etcd API for up to [`LEADER_WAIT`].
    async fn dispatch<Q, R, F, G>(
        &self,
        method: &Method<Q>,
        mut message: Q,
        mut call: CallContext,
        handler: impl Fn(Q, CallContext) -> F,
        forward: impl Fn(LeaderHint, Q, CallContext) -> G,
    ) -> Result<R, Status>
    where
        Q: Clone,
        F: Future<Output = Result<R, Status>>,
        G: Future<Output = Result<R, Status>>,
    {
        let started = Instant::now();
        loop {
            let route = self.admit(method, &message, &call);
            // Other calls keep no copy, so that the handler can free a large value early.
            let may_repeat = call.waits_for_leader() || !matches!(route, Ok(Route::Local));
            let copy = may_repeat.then(|| (message.clone(), call.clone()));
            let result = match route {
                Ok(Route::Local) => handler(message, call).await,
                // Boxed, so that the future of a local call stays small.
                Ok(Route::Forward(leader)) => Box::pin(forward(leader, message, call)).await,
                Err(status) => Err(status),
            };
            (message, call) = match (result, copy) {
                (Err(status), Some(copy)) if lacks_leader(&status) && self.may_wait(&copy.1, started) => copy,
                (result, _) => return result,
            };
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Whether a call that has looked for a leader since `started` waits any longer.
    fn may_wait(&self, call: &CallContext, started: Instant) -> bool {
        let is_expected = call.may_forward() && self.node.raft.is_leader_changing();
        let is_patient = call.waits_for_leader() && started.elapsed() < LEADER_WAIT;
        (is_expected || is_patient) && Instant::now() + RETRY_INTERVAL < call.deadline
    }
}

fn lacks_leader(status: &Status) -> bool {
    let error = ApiError::from_status(status);
    let reasons = [Reason::NotLeader, Reason::NoLeader, Reason::NotReady];
    error.proposed == Some(false) && error.reason.is_some_and(|reason| reasons.contains(&reason))
}
