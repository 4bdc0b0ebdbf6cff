//! Handles a leadership transfer announcement on a follower.
//!
//! Leadership transfer is from Ongaro's dissertation, section 3.10.

use nezha_store::StoreReader;
use openraft::errors::Fatal;
use openraft::raft::{FlushPoint, TransferLeaderRequest};
use tokio::time::timeout;

use crate::state_machine::Raft;
use crate::timing::Timing;
use crate::types::TypeConfig;

/// Starts an election if this member is the successor. Returns `false` if it lacks entries of the leader,
/// follows a later one, or has discarded its store.
pub(crate) async fn accept_transfer(
    raft: &Raft,
    store: &StoreReader,
    timing: Timing,
    request: TransferLeaderRequest<TypeConfig>,
) -> Result<bool, Fatal<TypeConfig>> {
    if request.to_node_id() == raft.node_id() {
        if store.is_discarded() {
            return Ok(false);
        }
        // openraft waits for only one election timeout, which is too short for two slow syncs.
        let needed = Some(FlushPoint::new(
            *request.from_leader(),
            request.last_log_id().copied(),
        ));
        let mut flushed = raft.watch_log_progress();
        let _ = timeout(timing.attempt_timeout(), flushed.wait_until_ge(&needed)).await;
    }
    Ok(raft.handle_transfer_leader(request).await?.is_ok())
}
