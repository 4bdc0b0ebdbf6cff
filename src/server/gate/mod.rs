//! Admits each call and decides which member runs it. `methods` defines the rules, and the [`Gate`] applies
//! them: `auth` checks permissions, and `Gate::route` picks the member.
//!
//! There is no way around the gate. It sees gRPC calls, the JSON gateway, pipeline operations, the messages
//! on watch and keep-alive streams, and the internal calls made by locks and health checks. Even the status
//! page goes through it, as the calls whose data it shows.

pub(crate) mod any_method;
pub(crate) mod auth;
pub(crate) mod call_context;
pub(crate) mod dialect;
pub(crate) mod forward;
pub(crate) mod key_ranges;
pub(crate) mod leader_connection;
pub mod methods;
mod peer_call;
pub(crate) mod read_point;
pub(crate) mod refusal;
mod relay_to_member;
mod required_permissions;
pub(crate) mod retry;
pub(crate) mod write_stream;

use std::sync::Arc;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use nezha_api::codec::{AnyMessage, Decode};
use nezha_api::errors::{self, CallError, LeaderHint, Reason};
use nezha_connection::memory::{Admitted, Reply, Respond};
use prost::Message;
use tokio::time::Instant;

use crate::metrics::PROPOSALS_FAILED;
use crate::node_state::{LeaderInfo, Readiness, Responder};
use any_method::{AnyMethod, AnyRequest};
use auth::{Authorization, Authorizer};
use call_context::Origin;
use forward::Forwarder;
use methods::ResponseKind;
use retry::{CallerWriteId, FailedAttempt, Outcomes, RetryDecision, SentWrite, decide_retry};

pub use any_method::RequestMessage;
pub use call_context::{CallContext, TIMEOUT, admission_deadline};
pub use methods::{Access, Method, MethodRules, Ports, Size};
pub use refusal::{auth_summary, refusal_error};
pub use required_permissions::{any_user, root, write_key};

/// Which member serves a call now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// This member, because it is the leader or the call needs none.
    Local,
    /// The leader, which is another member.
    Forward(LeaderHint),
}

/// A write whose response this member can create if the leader does not send it.
#[derive(Clone, Copy)]
struct ResolvableWrite {
    sent: SentWrite,
    response_kind: ResponseKind,
}

/// Authorizes the calls of one member, and serves, forwards or retries them.
pub struct Gate {
    responder: Arc<Responder>,
    readiness: Arc<Readiness>,
    /// Checks the permissions of each call, and writes the audit log.
    pub authorizer: Arc<Authorizer>,
    forwarder: Forwarder,
    pub(crate) outcomes: Outcomes,
}

impl Gate {
    /// Creates the gate. `forwarder` calls the leader.
    pub(crate) fn new(
        responder: Arc<Responder>,
        readiness: Arc<Readiness>,
        authorizer: Arc<Authorizer>,
        forwarder: Forwarder,
        outcomes: Outcomes,
    ) -> Self {
        Self {
            responder,
            readiness,
            authorizer,
            forwarder,
            outcomes,
        }
    }

    /// Admits a call that always runs on this member. A stream passes with an empty request when it opens,
    /// and again with each message.
    ///
    /// Errors: from `Gate::route` and `Authorizer::authorize`.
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
    pub(crate) fn route(&self, request: AnyRequest<'_>, call: &CallContext) -> Result<Route, CallError> {
        match request.access() {
            Access::Always => {}
            Access::Local => {
                self.readiness.check_not_stopping()?;
                self.readiness.check_leader(call.requires_leader)?;
            }
            Access::Watch => {
                // First, because Go's client retries after this error, but not after NO_LEADER.
                self.readiness.check_local_read()?;
                self.readiness.check_applying()?;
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
        let info = self.responder.leader_info();
        if has_outdated_id(call, &info) {
            return Err(self.responder.outdated_write_id());
        }
        match &info.leader {
            Some(leader) if leader.id == self.responder.node_id => {
                if call.write_id.is_some_and(|id| id.leader_id != leader.id) {
                    return Err(self.responder.outdated_write_id());
                }
                self.readiness.check_has_keys().map(|()| Route::Local)
            }
            Some(leader) if call.may_forward() => Ok(Route::Forward(leader.clone())),
            _ => Err(self.responder.not_leader()),
        }
    }

    /// Admits a unary call, and either serves it with `handler` or forwards it. A call that found no leader
    /// and changed nothing is retried for as long as `Readiness::wait_for_leader` allows, and an unanswered
    /// write is retried once `Outcomes` shows that it can no longer commit. See `decide_retry` for the
    /// rules.
    ///
    /// Errors: from `handler`, [`Gate::admit`] and `Forwarder::forward`.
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
        let message = AnyMessage::new(message);
        let decode = AnyMessage::decode::<A>;
        let Admitted(response, permit) = self.serve_any(method, message, call, &handler, decode).await?;
        Ok(Admitted(response.downcast(), permit))
    }

    /// Like [`Gate::serve`], for messages of any type. `decode` decodes the response of the leader.
    pub(crate) async fn serve_any<'a>(
        &self,
        method: &dyn AnyMethod,
        mut message: AnyMessage,
        mut call: CallContext,
        handler: &(dyn Fn(AnyMessage, CallContext) -> ReplyFuture<'a> + Sync),
        decode: Decode,
    ) -> Reply<AnyMessage> {
        let mut search = self.readiness.search_leader();
        let mut authorization = self
            .authorizer
            .authorize(AnyRequest::new(method, &message), &mut call)
            .await?;
        if method.row().ports == Ports::Relayed
            && call.origin == Origin::Client
            && ![0, self.responder.node_id].contains(&call.addressee)
        {
            let relaying = self.forwarder.relay.send(method.row(), message, &call, decode);
            return authorization.finish(Box::pin(relaying).await);
        }
        let is_write = method.access(message.as_any()) == Access::LeaderWrite;
        let kind = method.row().response.filter(|_| is_write);
        let given_id = call.write_id.filter(|_| kind.is_some());
        loop {
            call.write_id = given_id;
            let route = self.route(AnyRequest::new(method, &message), &call);
            let write = kind.and_then(|response_kind| {
                let sent = self.outcomes.start(&mut call, &search.info)?;
                Some(ResolvableWrite { sent, response_kind })
            });
            // The handler can free a large value early if there is no copy.
            let may_repeat = call.waits_for_leader()
                || !matches!(route, Ok(Route::Local))
                || write.is_some() && given_id.is_none();
            let copy = may_repeat.then(|| message.clone());
            let mut result = match route {
                Ok(Route::Local) => {
                    let context = call.clone();
                    if copy.is_none() {
                        // The handler releases it together with the request.
                        call.permit = None;
                    }
                    handler(message, context).await.map(Some)
                }
                Ok(Route::Forward(leader)) => {
                    let forwarding = self.forwarder.forward(&leader, method, message, &call, decode);
                    // Boxed, so that the future of a local call stays small.
                    Box::pin(self.wait_forwarded(forwarding, write, &call, decode)).await
                }
                Err(error) => Err(error),
            };
            if let (Some(write), Err(error)) = (write, &result)
                && error.reason == Some(Reason::OutcomeUnknown)
                && Instant::now() < call.deadline
            {
                result = Box::pin(self.resolve(write, &call, decode)).await.or(result);
            }
            let error = match result {
                Ok(Some(reply)) => return authorization.finish(Ok(reply)),
                Ok(None) => {
                    search = self.readiness.search_leader();
                    self.responder.not_leader()
                }
                Err(error) => error,
            };
            let attempt = FailedAttempt {
                reason: error.reason,
                proposed: error.proposed,
                has_copy: copy.is_some(),
                caller_id: match given_id {
                    None => CallerWriteId::Absent,
                    Some(_) if has_outdated_id(&call, &self.responder.leader_info()) => {
                        CallerWriteId::Outdated
                    }
                    Some(_) => CallerWriteId::Current,
                },
            };
            let mut decision = decide_retry(attempt);
            if decision != RetryDecision::Fail && !self.readiness.wait_for_leader(&call, &mut search).await {
                decision = RetryDecision::Fail;
            }
            match (decision, copy) {
                (RetryDecision::Resend, Some(copy)) => message = copy,
                (RetryDecision::RequestNewId, _) => {
                    return authorization.finish(Err(self.responder.outdated_write_id()));
                }
                (RetryDecision::Fail, _) | (RetryDecision::Resend, None) => {
                    if attempt.lacks_leader() && call.may_forward() && is_write && given_id.is_none() {
                        PROPOSALS_FAILED.inc();
                    }
                    return authorization.finish(Err(error));
                }
            }
        }
    }

    /// Waits for the response of the leader, or else for the outcome of a write after the leader was
    /// replaced: a leader that hangs or is cut off keeps its connections open. Returns `None` if the write
    /// can no longer commit.
    async fn wait_forwarded(
        &self,
        forwarding: impl Future<Output = Reply<AnyMessage>>,
        write: Option<ResolvableWrite>,
        call: &CallContext,
        decode: Decode,
    ) -> Result<Option<Admitted<AnyMessage>>, CallError> {
        let resolved = async {
            self.outcomes.wait_later_leader(&write?.sent).await;
            Box::pin(self.resolve(write?, call, decode)).await.ok()
        };
        tokio::select! {
            biased;
            reply = forwarding => reply.map(Some),
            Some(reply) = resolved => Ok(reply),
        }
    }

    /// Returns the response to a write that has taken effect; `None` if it can no longer commit.
    async fn resolve(
        &self,
        write: ResolvableWrite,
        call: &CallContext,
        decode: Decode,
    ) -> Result<Option<Admitted<AnyMessage>>, CallError> {
        let response = self.outcomes.response(write.sent, write.response_kind, call);
        let Some(Admitted(response, permit)) = response.await? else {
            return Ok(None);
        };
        Ok(Some(Admitted(decode(&mut &response[..])?, permit)))
    }
}

/// Whether the caller has sent a write id for an earlier leader than that of `info`.
fn has_outdated_id(call: &CallContext, info: &LeaderInfo) -> bool {
    let ids = call.write_id.zip(info.leader.as_ref());
    ids.is_some_and(|(id, leader)| (id.term, id.leader_id) < (info.term, leader.id))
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
