//! Cancels streams and refuses logins when this member's [`Health`](nezha_health::Health) calls for it.

use nezha_api::errors::{self, CallError};
use nezha_health::Calls;

use super::may_serve::Readiness;

impl Readiness {
    /// Checks that this member applies the writes of the majority, as watches and locks need.
    ///
    /// Errors: NOT_READY.
    pub(crate) fn check_applying(&self) -> Result<(), CallError> {
        self.check_has_keys()?;
        match self.raft.health().why_refusing(Calls::Streams) {
            Some(fault) => Err(self.unhealthy(fault)),
            None => Ok(()),
        }
    }

    /// Waits until [`Readiness::check_applying`] fails, and returns the error. Each fault that ends streams
    /// has a branch here.
    pub(crate) async fn wait_not_applying(&self) -> CallError {
        tokio::select! {
            biased;
            () = self.store.wait_minority() => errors::in_minority(&self.responder.name),
            stall = self.raft.wait_apply_stall() => self.unhealthy(&stall.to_string()),
        }
    }

    /// Checks whether this member may issue or reject tokens although it has failed to catch up. If its own
    /// fault is the cause, the others may have a newer key. A leader has no better member to refer to.
    ///
    /// Errors: NOT_READY.
    pub(crate) fn check_may_authenticate(&self) -> Result<(), CallError> {
        match self.raft.health().why_refusing(Calls::Logins) {
            Some(fault) if !self.raft.metrics().is_leader() => Err(self.unhealthy(fault)),
            _ => Ok(()),
        }
    }

    fn unhealthy(&self, fault: &str) -> CallError {
        let error = errors::unhealthy(&self.responder.name, fault);
        self.responder.with_leader(error)
    }
}
