//! Forwards calls to the leader, at most once per call, over shared connections.

use std::time::Duration;

use nezha_api::errors::{self, ApiError, LeaderHint};
use prost::Message;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::call_context::{CallContext, FORWARDED};
use super::node_state::NodeState;

/// Interval at which a forwarded read checks whether there is a new leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Which node serves a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// This node, because it is the leader.
    Local,
    /// The leader.
    Forward(LeaderHint),
}

/// Kind of a call, which decides the error after a broken connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// The call changes nothing, so it can be retried.
    Read,
    /// The call may have taken effect.
    Write,
}

impl NodeState {
    /// Returns the metadata and the message of a call. Errors: STOPPING.
    pub fn admit<Q: Message>(&self, request: Request<Q>) -> Result<(CallContext, Q), Status> {
        let call = CallContext::of(&request);
        self.check_admission()?;
        Ok((call, request.into_inner()))
    }

    /// Returns which node serves a linearizable call.
    ///
    /// Errors: NO_LEADER; NOT_LEADER if the call may not be forwarded; TIMED_OUT.
    pub fn route(&self, call: &CallContext) -> Result<Route, Status> {
        // Until here, nothing was proposed. After forwarding, an expired call would have an unknown outcome.
        if call.deadline <= Instant::now() {
            return Err(errors::timed_out(
                &self.name,
                "the request to be admitted and read",
            ));
        }
        match &self.leader_info().leader {
            Some(leader) if leader.id == self.node_id => Ok(Route::Local),
            Some(leader) if call.may_forward() => Ok(Route::Forward(leader.clone())),
            _ => Err(self.not_leader()),
        }
    }

    /// Forwards a call by `send` and returns the response; `None` if this node is the leader.
    ///
    /// Errors: those of [`NodeState::route`] and [`NodeState::forward`].
    pub async fn try_forward<Q: Message + Clone, A, F>(
        &self,
        call: &CallContext,
        kind: CallKind,
        message: &Q,
        send: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Result<Option<Response<A>>, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        match self.route(call)? {
            Route::Local => Ok(None),
            Route::Forward(leader) => self
                .forward(leader, call, kind, message.clone(), send)
                .await
                .map(Some),
        }
    }

    /// Forwards `message` by `send` to the peer port of `leader`.
    ///
    /// Errors: those of the leader, unchanged. NOT_LEADER (proposed=false) if the leader is unreachable, or if the
    /// connection broke or the leader changed during a read. TIMED_OUT if a read timed out. OUTCOME_UNKNOWN if the connection broke or the
    /// deadline expired after a write may have been sent.
    pub async fn forward<Q: Message, A, F>(
        &self,
        leader: LeaderHint,
        call: &CallContext,
        kind: CallKind,
        message: Q,
        send: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Result<Response<A>, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let info = self.leader_info();
        let addr = info
            .leader_peer_addr
            .as_ref()
            .filter(|_| info.leader.as_ref() == Some(&leader));
        let channel = self
            .leader_connection
            .channel(addr.ok_or_else(|| self.not_leader())?, message.encoded_len())?;
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert(FORWARDED, MetadataValue::from_static("1"));
        self.raft.sign(request.metadata_mut(), leader.id);
        // Forward only a deadline that the caller has set. Otherwise the leader uses its default, which is longer for
        // scans.
        if call.deadline_stated {
            request.set_timeout(call.deadline.saturating_duration_since(Instant::now()));
        }
        let response = tokio::select! {
            biased;
            response = tokio::time::timeout_at(call.deadline, send(channel, request)) => response,
            // A leader that hangs or is cut off keeps its connections open.
            () = self.wait_successor(&leader), if kind == CallKind::Read => return Err(self.not_leader()),
        };
        match response {
            Ok(Ok(response)) => {
                let (_, message, extensions) = response.into_parts();
                Ok(Response::from_parts(Default::default(), message, extensions))
            }
            Ok(Err(status)) => Err(self.forward_error(&leader, kind, status)),
            Err(_) => Err(no_response(&self.name, &leader, kind)),
        }
    }

    /// Waits until this node knows another leader than `leader`.
    async fn wait_successor(&self, leader: &LeaderHint) {
        while self
            .leader_info()
            .leader
            .as_ref()
            .is_none_or(|now| now.id == leader.id)
        {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Converts an error of the leader or of the connection to the error for the client.
    pub fn forward_error(&self, leader: &LeaderHint, kind: CallKind, status: Status) -> Status {
        // Only errors of a Nezha server have a reason; all others come from the connection.
        if ApiError::from_status(&status).reason.is_some() {
            return status;
        }
        tracing::debug!(leader = leader.endpoint, %status, "forwarding failed");
        connection_error(&self.name, self.leader_info().term, leader, kind, &status)
    }
}

/// Returns the error for a call to which `leader` has not responded in time.
fn no_response(node: &str, leader: &LeaderHint, kind: CallKind) -> Status {
    match kind {
        CallKind::Read => errors::timed_out(node, &format!("the leader at {}", leader.endpoint)),
        CallKind::Write => errors::outcome_unknown(
            node,
            &format!("no response from the leader at {} in time", leader.endpoint),
        ),
    }
}

/// Returns the error for a call that failed with `status` on the way to `leader`.
fn connection_error(node: &str, term: u64, leader: &LeaderHint, kind: CallKind, status: &Status) -> Status {
    if errors::is_connect_error(status) {
        return errors::not_leader(node, term, Some(leader.clone()));
    }
    // The timeouts of the connection may expire before the deadline of the call.
    if errors::is_timeout(status) {
        return no_response(node, leader, kind);
    }
    match kind {
        CallKind::Read => errors::not_leader(node, term, Some(leader.clone())),
        CallKind::Write => errors::outcome_unknown(
            node,
            &format!(
                "the connection to the leader at {} broke: {}",
                leader.endpoint,
                status.message()
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use nezha_api::errors::Reason;
    use tonic::Code;

    use super::*;

    fn client_error(kind: CallKind, status: &Status) -> ApiError {
        let leader = LeaderHint {
            id: 2,
            endpoint: "h2:7379".into(),
        };
        ApiError::from_status(&connection_error("n1", 7, &leader, kind, status))
    }

    /// Regression: a read failed with NOT_LEADER if the leader did not respond, and the client retried at the same
    /// leader.
    #[test]
    fn an_unresponsive_leader_causes_a_timeout_and_not_a_redirect() {
        for status in [
            Status::cancelled("Timeout expired"),
            Status::deadline_exceeded("too late"),
        ] {
            let read = client_error(CallKind::Read, &status);
            assert_eq!(read.reason, Some(Reason::TimedOut), "{status}");
            assert_eq!(read.proposed, Some(false));
            assert!(read.message.contains("the leader at h2:7379"), "{}", read.message);
            let write = client_error(CallKind::Write, &status);
            assert_eq!(write.reason, Some(Reason::OutcomeUnknown), "{status}");
            assert_eq!(
                write.cause.unwrap(),
                "no response from the leader at h2:7379 in time"
            );
        }
    }

    #[test]
    fn after_a_broken_connection_a_write_is_unknown_and_a_read_can_be_retried() {
        let status = Status::new(Code::Internal, "h2 protocol error: http2 error");
        assert_eq!(
            client_error(CallKind::Read, &status).reason,
            Some(Reason::NotLeader)
        );
        let write = client_error(CallKind::Write, &status);
        assert_eq!(write.reason, Some(Reason::OutcomeUnknown));
        assert_eq!(write.proposed, Some(true));
    }
}
