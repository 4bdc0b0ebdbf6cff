//! Records the verdict of `kvctl check replicas` on this member.

use nezha_api::errors::{self, CallError};
use nezha_api::v1::{MarkRequest, MarkResponse};
use nezha_store::Difference;

use super::MaintenanceHandler;
use crate::gate::call_context::CallContext;

impl MaintenanceHandler {
    /// Sets or clears the mark, and returns when that is durable.
    pub(crate) async fn mark(
        &self,
        request: MarkRequest,
        call: CallContext,
    ) -> Result<MarkResponse, CallError> {
        let difference = request.differs.then(|| self.difference(&request));
        match &difference {
            Some(difference) => tracing::error!("{}", difference.description),
            None => tracing::info!("keys and values agree with those of the majority"),
        }
        let store = self.store.clone();
        let is_saved = self
            .readers
            .run(&call, move || store.set_checked_difference(difference));
        if !is_saved.await? {
            let what = "writing the file MARKS failed, so a restart may undo this change";
            return Err(errors::internal(&self.responder.name, what, true));
        }
        let header = Some(self.responder.local_header());
        Ok(MarkResponse { header })
    }

    fn difference(&self, request: &MarkRequest) -> Difference {
        let members = self.raft.metrics().members;
        let majority = members
            .iter()
            .filter(|member| request.majority_ids.contains(&member.id));
        let names = Difference::list(majority.map(|member| member.node.name.as_str()));
        let index = request.applied_index;
        Difference {
            is_minority: true,
            is_checked: true,
            description: format!(
                "`kvctl check replicas` has found other data than on {names} at log index {index}; they are \
                 the majority, so this member serves no reads until that command finds no difference. Next: \
                 if `kvctl status` shows that they are healthy, replace this member, see \
                 docs/operating/recovery.md"
            ),
        }
    }
}
