//! Gives each write an id, so that its outcome can be found if the leader never responds. (I10)
//!
//! `raft/handle/writes.rs` works out whether the write took effect or can no longer commit, and
//! `decide_retry` then decides whether the gate sends it again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use nezha_api::errors::{self, CallError, Reason};
use nezha_api::v1::WriteId;
use nezha_connection::memory::{Admitted, Reply};
use nezha_raft::{RaftWriter, WriteOutcome};
use nezha_store::txn::DetachedResult;
use tokio::time::timeout_at;

use super::call_context::{CallContext, Origin};
use super::methods::ResponseKind;
use crate::node_state::{LeaderInfo, Responder};

/// Creates the response to a write that has taken effect.
pub trait ResponseBuilder: Send + Sync {
    /// Returns the encoded response.
    fn build<'a>(
        self: Arc<Self>,
        kind: ResponseKind,
        result: DetachedResult,
        call: &'a CallContext,
    ) -> BoxFuture<'a, Reply<Vec<u8>>>;
}

/// A write whose outcome this member can resolve.
#[derive(Debug, Clone, Copy)]
pub struct SentWrite {
    pub(crate) id: WriteId,
    /// A log index that was committed before the write was sent.
    pub(crate) after: u64,
}

/// The write ids and the outcomes of one member.
pub struct Outcomes {
    responder: Arc<Responder>,
    raft: Arc<RaftWriter>,
    builder: Arc<dyn ResponseBuilder>,
    /// Random. With the number of a connection, it is the client in the ids of this member, so that a fence
    /// affects no other connection.
    first_client: u64,
    sequence: AtomicU64,
}

impl Outcomes {
    pub(crate) fn new(
        responder: Arc<Responder>,
        raft: Arc<RaftWriter>,
        builder: Arc<dyn ResponseBuilder>,
    ) -> Self {
        Self {
            responder,
            raft,
            builder,
            first_client: rand::random(),
            sequence: AtomicU64::new(1),
        }
    }

    /// Gives the next attempt of a write an id for `leader`, unless its client has sent one. Returns `None`
    /// if the call is forwarded, because the member that has sent it resolves the outcome.
    pub(crate) fn start(&self, call: &mut CallContext, leader: &LeaderInfo) -> Option<SentWrite> {
        if call.origin == Origin::Member {
            return None;
        }
        let after = self.raft.after_index();
        if call.write_id.is_none_or(|id| id.member != 0) {
            call.write_id = Some(WriteId {
                client: self.first_client.wrapping_add(call.account.id.number),
                sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
                term: leader.term,
                leader_id: leader.leader.as_ref().map_or(0, |leader| leader.id),
                member: self.responder.node_id,
            });
        }
        Some(SentWrite {
            id: call.write_id?,
            after,
        })
    }

    /// See [`RaftWriter::after_index`].
    pub(crate) fn after_index(&self) -> u64 {
        self.raft.after_index()
    }

    /// Waits until this member has applied an entry of a later leader than that of `write`.
    pub(crate) async fn wait_later_leader(&self, write: &SentWrite) {
        self.raft.wait_later_leader(&write.id).await;
    }

    /// Returns the result of a write of the caller; `None` if it has changed nothing and can no longer
    /// commit.
    ///
    /// Errors: OUTCOME_UNKNOWN, at the latest at the deadline.
    pub(crate) async fn result(
        &self,
        write: SentWrite,
        call: &CallContext,
    ) -> Result<Option<DetachedResult>, CallError> {
        let resolving = self.raft.resolve(write.id, write.after);
        let cause = match timeout_at(call.deadline, resolving).await {
            Ok(WriteOutcome::NoEffect) => return Ok(None),
            Ok(WriteOutcome::Applied { user_id, .. }) if user_id != call.caller.user_id => {
                "the id belongs to another user"
            }
            Ok(WriteOutcome::Applied {
                result: Some(result), ..
            }) => return Ok(Some(result)),
            Ok(WriteOutcome::Applied { .. }) => {
                "the write took effect, but its response was too large to keep"
            }
            Ok(WriteOutcome::Unknown(cause)) => cause,
            Err(_) => "the deadline expired before the write was committed or refused",
        };
        Err(errors::outcome_unknown(&self.responder.name, cause))
    }

    /// Like [`Outcomes::result`], but returns the encoded response.
    pub(crate) async fn response(
        &self,
        write: SentWrite,
        kind: ResponseKind,
        call: &CallContext,
    ) -> Result<Option<Admitted<Vec<u8>>>, CallError> {
        let Some(result) = self.result(write, call).await? else {
            return Ok(None);
        };
        let response = self.builder.clone().build(kind, result, call).await;
        response
            .map(Some)
            .map_err(|error| errors::response_failed(&self.responder.name, &error))
    }
}

/// The state of the write id that the caller has sent. An id that the gate has assigned does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallerWriteId {
    /// The caller has sent no id, or the method has no ids.
    Absent,
    /// This member knows no later leader than the one in the id.
    Current,
    /// The id names an earlier leader.
    Outdated,
}

/// The inputs of [`decide_retry`]. A write that can no longer commit counts as NOT_LEADER and not proposed.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedAttempt {
    pub(super) reason: Option<Reason>,
    /// Only `Some(false)` proves that the attempt cannot take effect.
    pub(super) proposed: Option<bool>,
    /// Whether the gate has kept a copy of the request.
    pub(super) has_copy: bool,
    pub(super) caller_id: CallerWriteId,
}

impl FailedAttempt {
    /// Whether the attempt has found no leader, and cannot take effect.
    pub(super) fn lacks_leader(&self) -> bool {
        let reasons = [Reason::NotLeader, Reason::NoLeader, Reason::NotReady];
        self.proposed == Some(false) && self.reason.is_some_and(|reason| reasons.contains(&reason))
    }
}

/// The next step after a failed attempt. Unless it is `Fail`, the gate first waits for a leader, and fails
/// the call if it may wait no longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryDecision {
    /// Return the error of the attempt.
    Fail,
    /// Send the copy of the request. A write receives a new id.
    Resend,
    /// Report the write id as outdated, because only its sender can replace it.
    RequestNewId,
}

/// Decides whether a call is sent again. The gate never repeats an attempt that may still commit. (I10)
pub(super) fn decide_retry(attempt: FailedAttempt) -> RetryDecision {
    if !attempt.has_copy || !attempt.lacks_leader() {
        return RetryDecision::Fail;
    }
    match attempt.caller_id {
        CallerWriteId::Absent => RetryDecision::Resend,
        // The id becomes outdated while the gate waits for the next leader.
        CallerWriteId::Current => RetryDecision::RequestNewId,
        // This member already knows a later leader, so the caller can retry at once.
        CallerWriteId::Outdated => RetryDecision::Fail,
    }
}

#[cfg(test)]
mod tests {
    use nezha_api::errors::Reason::{NoLeader, NotLeader, NotReady, OutcomeUnknown, Stopping};

    use super::CallerWriteId::{Absent, Current, Outdated};
    use super::RetryDecision::{Fail, RequestNewId, Resend};
    use super::{FailedAttempt, decide_retry};

    #[test]
    fn a_call_is_resent_only_if_it_found_no_leader_and_cannot_commit() {
        // Reason, proposed, has a copy, id of the caller, decision.
        let cases = [
            (Some(NotLeader), Some(false), true, Absent, Resend),
            (Some(NoLeader), Some(false), true, Absent, Resend),
            (Some(NotReady), Some(false), true, Absent, Resend),
            // The attempt may still commit.
            (Some(NotLeader), Some(true), true, Absent, Fail),
            (Some(NotLeader), None, true, Absent, Fail),
            (Some(OutcomeUnknown), Some(true), true, Absent, Fail),
            (Some(OutcomeUnknown), Some(true), true, Current, Fail),
            // The error has another cause than a missing leader.
            (Some(Stopping), Some(false), true, Absent, Fail),
            (None, Some(false), true, Absent, Fail),
            // The handler has consumed the request.
            (Some(NotLeader), Some(false), false, Absent, Fail),
            (Some(NotLeader), Some(false), false, Current, Fail),
            // The gate never resends a write with the id of its caller.
            (Some(NotLeader), Some(false), true, Current, RequestNewId),
            (Some(NoLeader), Some(false), true, Current, RequestNewId),
            (Some(NotLeader), Some(false), true, Outdated, Fail),
        ];
        for (reason, proposed, has_copy, caller_id, expected) in cases {
            let attempt = FailedAttempt {
                reason,
                proposed,
                has_copy,
                caller_id,
            };
            assert_eq!(decide_retry(attempt), expected, "{attempt:?}");
        }
    }
}
