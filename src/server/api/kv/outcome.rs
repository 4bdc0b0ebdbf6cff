//! `OutcomeService`: lets a client find out whether a write took effect.

use nezha_api::errors::{self, CallError};
use nezha_api::v1::{PrepareRequest, PrepareResponse, ResolveRequest, ResolveResponse};
use nezha_connection::memory::{Admitted, Reply};

use super::KvHandler;
use crate::gate::call_context::CallContext;
use crate::gate::methods::MethodRules;
use crate::gate::retry::{Outcomes, SentWrite};

impl KvHandler {
    /// Returns the leader and the position for the next write ids. Errors: NO_LEADER, STOPPING.
    pub async fn prepare(
        &self,
        outcomes: &Outcomes,
        _: PrepareRequest,
        call: CallContext,
    ) -> Result<PrepareResponse, CallError> {
        let mut search = self.readiness.search_leader();
        loop {
            let header = self.responder.local_header();
            if header.leader_id != 0 {
                return Ok(PrepareResponse {
                    header: Some(header),
                    log_index: Some(outcomes.after_index()),
                });
            }
            if !self.readiness.wait_for_leader(&call, &mut search).await {
                return Err(self.responder.not_leader());
            }
            self.readiness.check_not_stopping()?;
        }
    }

    /// Returns the outcome of a write. Errors: OUTCOME_UNKNOWN; NO_LEADER if this member has no majority.
    pub async fn resolve(
        &self,
        outcomes: &Outcomes,
        request: ResolveRequest,
        call: CallContext,
    ) -> Reply<ResolveResponse> {
        let kind = MethodRules::find(&request.method).and_then(|row| row.response);
        let kind = kind.ok_or_else(|| errors::invalid_request("method", "has no write ids"))?;
        let id = request
            .id
            .ok_or_else(|| errors::invalid_request("id", "is missing"))?;
        let write = SentWrite {
            id,
            after: request.after_index,
        };
        let response = tokio::select! {
            biased;
            response = outcomes.response(write, kind, &call) => response?,
            () = self.readiness.wait_no_majority() => return Err(self.responder.not_leader()),
            error = self.readiness.interrupted(false) => return Err(error),
            error = self.readiness.wait_not_applying() => return Err(error),
        };
        let (response, permit) = response.map_or((None, None), |Admitted(bytes, permit)| {
            (Some(bytes.into()), permit)
        });
        Ok(Admitted(ResolveResponse { response }, permit))
    }
}
