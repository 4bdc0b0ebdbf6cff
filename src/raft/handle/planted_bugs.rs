//! The planted bug `write-lost-on-transfer`.

use nezha_store::ApplyResult;
use nezha_vlog::Command;
use openraft::errors::ClientWriteError;

use super::{CallbackResponder, RaftHandle, WriteError, write_result};
use crate::planted_bugs::written_at;

impl RaftHandle {
    /// Proposes a write, and reports it as applied with the next revision if its entry was discarded.
    pub(super) async fn propose_hiding_loss(
        &self,
        command: Command,
        done: impl FnOnce(Result<ApplyResult, WriteError>) + Send + 'static,
    ) {
        let store = self.store.clone();
        let responder = CallbackResponder::new(move |result| {
            if let Some(Err(ClientWriteError::LogEntryDiscarded(_))) = result
                && let Some(last) = store.log().last_log_id()
            {
                return done(Ok(written_at(store.index().revision() + 1, last.index + 1)));
            }
            done(write_result(result));
        });
        let _ = self.raft.client_write_ff(command, Some(responder)).await;
    }
}
