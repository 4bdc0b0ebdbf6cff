//! Puts and deletes, for unary calls and pipelines.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::errors::{self, LeaderHint};
use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::{Compare, RangeRequest};
use nezha_api::log::{self, request::Request as LogRequest};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::{DeleteRequest, DeleteResponse, PutRequest, PutResponse, ResponseHeader};
use nezha_vlog::{Draft, Precondition};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::KvStore;
use super::txn::refused;
use super::validate;
use crate::metrics::{PROPOSALS_FAILED, PROPOSALS_PENDING};
use crate::raft::{WriteError, Written};
use crate::server::call_context::CallContext;
use crate::server::forward::{CallKind, Route};
use crate::storage::{ApplyResult, WriteResult};
use crate::txn::{OperationResult, RangeRead, request_draft};

/// A request that writes one key.
pub trait WriteRequest: prost::Message + Sized + Send + 'static {
    /// Type of the response.
    type Response: Send + 'static;

    /// Validates the request. `value_bytes_max` is the maximum value size.
    fn check(&self, value_bytes_max: u64) -> Result<Precondition, Status>;

    /// Creates the proposal, with a copy of key and value.
    fn draft(&self, precondition: Precondition) -> Draft;

    /// Creates the response to an applied write.
    fn response(header: Option<ResponseHeader>, written: &WriteResult) -> Self::Response;

    /// Sends the request to another member.
    fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Response>, Status>> + Send;
}

impl WriteRequest for PutRequest {
    type Response = PutResponse;

    fn check(&self, value_bytes_max: u64) -> Result<Precondition, Status> {
        validate::key(&self.key)?;
        validate::value(&self.value, value_bytes_max)?;
        validate::precondition(self.precondition.as_ref())
    }

    fn draft(&self, precondition: Precondition) -> Draft {
        if self.lease == 0 {
            Draft::put(&self.key, &self.value, precondition)
        } else {
            put_with_lease(self, precondition)
        }
    }

    fn response(header: Option<ResponseHeader>, written: &WriteResult) -> PutResponse {
        PutResponse {
            header,
            succeeded: written.succeeded,
            mod_revision: written.mod_revision,
        }
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<PutResponse>, Status> {
        KvServiceClient::new(channel).put(request).await
    }
}

impl WriteRequest for DeleteRequest {
    type Response = DeleteResponse;

    fn check(&self, _: u64) -> Result<Precondition, Status> {
        validate::key(&self.key)?;
        validate::precondition(self.precondition.as_ref())
    }

    fn draft(&self, precondition: Precondition) -> Draft {
        Draft::delete(&self.key, precondition)
    }

    fn response(header: Option<ResponseHeader>, written: &WriteResult) -> DeleteResponse {
        DeleteResponse {
            header,
            succeeded: written.succeeded,
            deleted: written.succeeded && written.existed,
            mod_revision: written.mod_revision,
        }
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<DeleteResponse>, Status> {
        KvServiceClient::new(channel).delete(request).await
    }
}

/// Creates a put that attaches its key to a lease, as a transaction. If the precondition fails, it reads the `mod_revision`.
fn put_with_lease(put: &PutRequest, precondition: Precondition) -> Draft {
    let compare = |target, target_union| log::Compare {
        compare: Some(Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::into(target),
            key: put.key.clone(),
            target_union: Some(target_union),
            range_end: Bytes::new(),
        }),
        values: None,
    };
    let compare = match precondition {
        Precondition::None => None,
        Precondition::Absent => Some(compare(CompareTarget::Version, TargetUnion::Version(0))),
        Precondition::ModRevision(revision) => Some(compare(
            CompareTarget::Mod,
            TargetUnion::ModRevision(revision.cast_signed()),
        )),
    };
    let operation = |operation| log::Operation {
        operation: Some(operation),
    };
    let write = log::Put {
        lease: put.lease,
        ..log::Put::default()
    };
    let read = RangeRequest {
        key: put.key.clone(),
        keys_only: true,
        ..RangeRequest::default()
    };
    let txn = log::Txn {
        compare: compare.into_iter().collect(),
        success: vec![operation(log::operation::Operation::Put(write))],
        failure: vec![operation(log::operation::Operation::Range(read))],
    };
    request_draft(LogRequest::Txn(txn), &[(put.key.clone(), put.value.clone())])
}

/// Returns the result of a put or a delete of one key.
pub fn write_result(result: ApplyResult) -> Result<WriteResult, Status> {
    let result = match result {
        ApplyResult::Write(result) => return Ok(result),
        ApplyResult::Request(result) => result.map_err(refused)?,
        ApplyResult::None => unreachable!("a write has no result"),
    };
    let current = match result.txn.operations.first() {
        Some(OperationResult::Put(revision, _)) => *revision,
        Some(OperationResult::Range(_, _, RangeRead::Done(read))) => {
            read.pairs.first().map_or(0, |(_, entry)| entry.mod_revision)
        }
        _ => 0,
    };
    Ok(WriteResult {
        succeeded: result.txn.succeeded,
        existed: !result.txn.succeeded && current != 0,
        mod_revision: current,
        revision: result.revision,
    })
}

/// A validated write.
pub enum CheckedWrite<Q> {
    /// Proposed on this node.
    Local(Draft),
    /// Forwarded to the leader.
    Forward(LeaderHint, Q),
}

impl KvStore {
    /// Validates a write, and returns which node serves it.
    ///
    /// Errors: those of the validation; STOPPING, NOT_LEADER, NO_LEADER, TIMED_OUT. Nothing was proposed.
    pub fn check_write<Q: WriteRequest>(
        &self,
        message: Q,
        call: &CallContext,
    ) -> Result<CheckedWrite<Q>, Status> {
        let precondition = message.check(self.limits.value_bytes_max)?;
        self.node.check_admission()?;
        Ok(match self.node.route(call)? {
            Route::Forward(leader) => CheckedWrite::Forward(leader, message),
            // This drops the message: two copies of a large value would exceed the budget.
            Route::Local => CheckedWrite::Local(message.draft(precondition)),
        })
    }

    /// Writes a key on this node or on the leader.
    pub async fn write_key<Q: WriteRequest>(
        self: &Arc<Self>,
        message: Q,
        call: CallContext,
    ) -> Result<Q::Response, Status> {
        match self.check_write(message, &call)? {
            CheckedWrite::Forward(leader, message) => self.forward_write(leader, message, &call).await,
            CheckedWrite::Local(draft) => {
                let written = write_result(self.write(draft, call).await?)?;
                Ok(Q::response(Some(self.node.header(written.revision)), &written))
            }
        }
    }

    /// Forwards a write to the leader.
    pub async fn forward_write<Q: WriteRequest>(
        &self,
        leader: LeaderHint,
        message: Q,
        call: &CallContext,
    ) -> Result<Q::Response, Status> {
        let (sent, endpoint) = (Instant::now(), leader.endpoint.clone());
        let response = self
            .node
            .forward(leader, call, CallKind::Write, message, Q::send)
            .await?;
        self.node.log_slow_forward(call.arrived, sent, &endpoint);
        Ok(response.into_inner())
    }

    /// Proposes `draft` when there is disk space for it, and calls `done` with the result, or with an error if there
    /// was no space in time. `done` runs on a task of Raft and must not block.
    ///
    /// The bytes of the call remain counted until the outcome is known, even if the caller has stopped waiting. (I12)
    pub async fn propose(
        self: Arc<Self>,
        draft: Draft,
        mut call: CallContext,
        done: impl FnOnce(Result<ApplyResult, Status>) + Send + 'static,
    ) {
        if let Err(status) = self.space_for(&draft, &call).await {
            return done(Err(status));
        }
        let permits = (call.permit.take(), call.copies.take());
        let (raft, arrived) = (self.node.raft.clone(), call.arrived);
        PROPOSALS_PENDING.inc();
        let respond = move |result: Result<Written, WriteError>| {
            drop(permits);
            PROPOSALS_PENDING.dec();
            match &result {
                Ok(written) => self.node.log_slow_write(arrived, written.log_index),
                Err(_) => PROPOSALS_FAILED.inc(),
            }
            done(match result {
                Ok(written) => Ok(written.result),
                Err(error) => Err(self.proposal_error(error)),
            });
        };
        raft.propose(draft, respond).await;
    }

    /// Proposes `draft`, and waits for the result until the deadline of the call.
    pub async fn write(self: &Arc<Self>, draft: Draft, call: CallContext) -> Result<ApplyResult, Status> {
        let (tx, rx) = oneshot::channel();
        let deadline = call.deadline;
        // The caller may have stopped waiting.
        let done = move |result| {
            let _ = tx.send(result);
        };
        self.clone().propose(draft, call, done).await;
        self.result_of(rx, deadline).await
    }

    /// Waits for the result of a proposal until the deadline.
    pub async fn result_of(
        &self,
        result: oneshot::Receiver<Result<ApplyResult, Status>>,
        deadline: Instant,
    ) -> Result<ApplyResult, Status> {
        match tokio::time::timeout_at(deadline, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(errors::outcome_unknown(&self.node.name, "Raft stopped")),
            Err(_) => Err(errors::outcome_unknown(
                &self.node.name,
                "the deadline expired after the write was proposed",
            )),
        }
    }

    /// Converts an error of Raft to the error for the client.
    fn proposal_error(&self, error: WriteError) -> Status {
        match error {
            WriteError::NotLeader { leader } => self.node.redirect(leader),
            WriteError::Unknown { reason } => errors::outcome_unknown(&self.node.name, &reason),
        }
    }
}
