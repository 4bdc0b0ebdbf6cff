//! Refuses peers whose release is too old. As in etcd, a cluster mixes only neighbouring releases.
//!
//! Peers do not send a version number, so an old one is recognized by what it does send:
//!
//! - Its response to `Identify` names the highest feature level that it supports, whatever the level of its
//!   data. This member then neither announces its start to it nor lets it form or join a cluster.
//! - Its `AnnounceStart` has no run id. This member does not record that start, so it rejects all Raft
//!   messages of the process.
//!
//! An old member's start may have been recorded before this member was upgraded, so `PeerIdentity` also
//! rejects messages from any member that has reported an old level.
//!
//! A refusal never stops this member, because one outdated learner could otherwise take down a healthy
//! cluster.

use nezha_api::peer::{AnnounceStartRequest, IdentifyResponse};
use nezha_store::index::feature_level;
use tonic::Status;

/// Checks the release of the node that sent `response`. Errors: FAILED_PRECONDITION if it is too old.
pub fn check_response(response: &IdentifyResponse) -> Result<(), Status> {
    if response.feature_level < feature_level::required_of_peers() {
        return Err(too_old(&response.name));
    }
    Ok(())
}

/// Checks the release of the member that announces `start`. Errors: FAILED_PRECONDITION if it is too old.
pub fn check_start(start: &AnnounceStartRequest) -> Result<(), Status> {
    if start.run_id == 0 {
        return Err(too_old(&format!("member {}", start.node_id)));
    }
    Ok(())
}

/// Returns the refusal of `peer`. Both sides log it, so its text must make sense to either.
pub(super) fn too_old(peer: &str) -> Status {
    Status::failed_precondition(format!(
        "{peer} runs Nezha 0.4 or older, which cannot share a cluster with releases after 0.5. Next: \
         upgrade through 0.5, on all members; see docs/operating/upgrades.md"
    ))
}
