//! Admits each call, and decides which member runs it. `methods` has the rules, and the [`Gate`] applies
//! them: `auth` checks the permissions, and [`Gate::route`] selects the member.
//!
//! Calls have five entrances, and all pass the gate: gRPC calls, the JSON gateway, the operations of a
//! pipeline, the messages of watch and keep-alive streams, and the calls that locks and health checks make.
//! The status page passes it as the calls whose data it shows.

pub mod any_method;
pub mod auth;
pub mod call_context;
pub mod forward;
pub mod key_ranges;
pub mod leader_connection;
pub mod methods;
mod needs;
pub mod read_point;
pub mod refusal;
pub mod write_stream;

use std::sync::Arc;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use nezha_api::codec::{AnyMessage, Decode};
use nezha_api::errors::{self, CallError, LeaderHint, Reason};
use prost::Message;
use tokio::time::Instant;

use crate::memory::{Admitted, Reply, Respond};
use crate::metrics::PROPOSALS_FAILED;
use crate::node_state::{Readiness, Responder};
use any_method::{AnyMethod, AnyRequest, RequestMessage};
use auth::{Authorization, Authorizer};
use call_context::CallContext;
use forward::Forwarder;
use methods::{Access, Method};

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
    responder: Arc<Responder>,
    readiness: Arc<Readiness>,
    pub authorizer: Arc<Authorizer>,
    forwarder: Forwarder,
}

impl Gate {
    /// Creates the gate. `forwarder` calls the leader.
    pub fn new(
        responder: Arc<Responder>,
        readiness: Arc<Readiness>,
        authorizer: Arc<Authorizer>,
        forwarder: Forwarder,
    ) -> Self {
        Self {
            responder,
            readiness,
            authorizer,
            forwarder,
        }
    }

    /// Admits a call that always runs on this member. A stream passes with an empty request when it opens,
    /// and again with each message.
    ///
    /// Errors: from [`Gate::route`] and [`Authorizer::authorize`].
    pub async fn admit(
        &self,
        request: AnyRequest<'_>,
        call: &mut CallContext,
    ) -> Result<Authorization, CallError> {
        self.route(request, call)?;
        self.authorizer.authorize(request, call).await
    }

    /// Decides whether a call may run now, and on which member. Does not wait, and checks no permission.
    ///
    /// Errors: STOPPING; NOT_READY; NO_LEADER; TIMED_OUT; NOT_LEADER if the call may not be forwarded.
    pub fn route(&self, request: AnyRequest<'_>, call: &CallContext) -> Result<Route, CallError> {
        match request.access() {
            Access::Always => {}
            Access::Local => {
                self.readiness.check_not_stopping()?;
                self.readiness.check_leader(call.requires_leader)?;
            }
            Access::Watch => {
                // First, because Go's client retries after this error, but not after NO_LEADER.
                self.readiness.check_local_read()?;
                self.readiness.check_not_minority()?;
                self.readiness.check_leader(call.requires_leader)?;
            }
            Access::LeaderRead | Access::LeaderWrite => return self.find_leader(call),
        }
        Ok(Route::Local)
    }

    fn find_leader(&self, call: &CallContext) -> Result<Route, CallError> {
        self.readiness.check_not_stopping()?;
        // Until here, nothing was proposed. After forwarding, an expired call would have an unknown outcome.
        if call.deadline <= Instant::now() {
            return Err(errors::timed_out(
                &self.responder.name,
                "the request to be admitted and read",
            ));
        }
        match &self.responder.leader_info().leader {
            Some(leader) if leader.id == self.responder.node_id => {
                self.readiness.check_not_minority().map(|()| Route::Local)
            }
            Some(leader) if call.may_forward() => Ok(Route::Forward(leader.clone())),
            _ => Err(self.responder.not_leader()),
        }
    }

    /// Admits a unary call, and serves it with `handler` or forwards it. Repeats it if it has found no leader
    /// and has changed nothing, for as long as [`Readiness::wait_for_leader`] allows.
    ///
    /// Errors: from `handler`, [`Gate::admit`] and [`Forwarder::forward`].
    pub async fn serve<Q, A, R, F>(
        &self,
        method: &Method<Q>,
        message: Q,
        call: CallContext,
        handler: impl Fn(Q, CallContext) -> F + Send + Sync,
    ) -> Reply<A>
    where
        Q: RequestMessage,
        A: Message + Default + Clone + 'static,
        R: Respond<Message = A>,
        F: Future<Output = Result<R, CallError>> + Send,
    {
        let handler = |message: AnyMessage, call| erase_reply(handler(message.downcast(), call));
        let (message, decode) = (AnyMessage::new(message), AnyMessage::decode::<A>);
        let Admitted(response, permit) = self.serve_any(method, message, call, &handler, decode).await?;
        Ok(Admitted(response.downcast(), permit))
    }

    /// Like [`Gate::serve`], for messages of any type. `decode` decodes the response of the leader.
    pub async fn serve_any<'a>(
        &self,
        method: &dyn AnyMethod,
        mut message: AnyMessage,
        mut call: CallContext,
        handler: &(dyn Fn(AnyMessage, CallContext) -> ReplyFuture<'a> + Sync),
        decode: Decode,
    ) -> Reply<AnyMessage> {
        let started = Instant::now();
        let mut authorization = self
            .authorizer
            .authorize(AnyRequest::new(method, &message), &mut call)
            .await?;
        loop {
            let route = self.route(AnyRequest::new(method, &message), &call);
            // Other calls keep no copy, so that the handler can free a large value early.
            let may_repeat = call.waits_for_leader() || !matches!(route, Ok(Route::Local));
            let copy = may_repeat.then(|| (message.clone(), call.clone()));
            let result = match route {
                Ok(Route::Local) => handler(message, call).await,
                Ok(Route::Forward(leader)) => {
                    // Boxed, so that the future of a local call stays small.
                    Box::pin(self.forwarder.forward(&leader, method, message, &call, decode)).await
                }
                Err(error) => Err(error),
            };
            let Some(copy) = copy.filter(|_| result.as_ref().is_err_and(lacks_leader)) else {
                return authorization.finish(result);
            };
            (message, call) = copy;
            if !self.readiness.wait_for_leader(&call, started).await {
                if call.may_forward() && method.access(message.as_any()) == Access::LeaderWrite {
                    PROPOSALS_FAILED.inc();
                }
                return authorization.finish(result);
            }
        }
    }
}

/// The future of a handler with any type of response.
pub type ReplyFuture<'a> = BoxFuture<'a, Reply<AnyMessage>>;

/// Erases the types of a handler's future and of its response.
pub fn erase_reply<'a, R: Respond<Message: Message + 'static>>(
    reply: impl Future<Output = Result<R, CallError>> + Send + 'a,
) -> ReplyFuture<'a> {
    Box::pin(reply.map_ok(|response| {
        let Admitted(response, permit) = response.into_admitted();
        Admitted(AnyMessage::new(response), permit)
    }))
}

fn lacks_leader(error: &CallError) -> bool {
    let reasons = [Reason::NotLeader, Reason::NoLeader, Reason::NotReady];
    error.proposed == Some(false) && error.reason.is_some_and(|reason| reasons.contains(&reason))
}
