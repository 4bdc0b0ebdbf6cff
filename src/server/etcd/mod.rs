//! The etcd v3 API. It only translates: the stores, transactions and leases are those of `nezha.v1`.
//!
//! `gateway` serves the same calls as JSON over HTTP/1.1.

mod cluster;
mod errors;
mod gateway;
mod kv;
mod lease;
mod maintenance;

pub use cluster::ClusterServer;
pub use errors::convert_error;
pub use gateway::{Gateway, error_response};
pub use kv::KvServer;
pub use lease::LeaseServer;
pub use maintenance::MaintenanceServer;

use std::time::Duration;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::etcd::ResponseHeader;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::call_context::FORWARDED;
use super::node_state::NodeState;

/// Version of etcd that Nezha reports. Clients decide by it which calls they make: from 3.5.13 on, the Kubernetes API server sends
/// progress requests, which Nezha does not support yet.
pub const VERSION: &str = "3.5.12";

/// Maximum time for which a call waits until its member has started, and again until there is a leader. etcd waits too, so its clients
/// do not repeat writes. Longer than a normal election, and shorter than Patroni's timeout of 1.7 s.
pub const LEADER_WAIT: Duration = Duration::from_millis(1500);

/// Interval at which a call looks for a new leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a call waits for a leader. The metadata `hasleader` asks for an immediate error. A forwarded call waits at the member
/// that has forwarded it, which may know the new leader first.
fn waits_for_leader<Q>(request: &Request<Q>) -> bool {
    let metadata = request.metadata();
    !metadata.contains_key("hasleader") && !metadata.contains_key(FORWARDED)
}

/// Runs `call` with `request`. While there is no leader and nothing was changed, repeats it for up to [`LEADER_WAIT`] if `waits`.
async fn with_leader<Q: Clone, A, F>(waits: bool, request: Q, call: impl Fn(Q) -> F) -> Result<A, Status>
where
    F: Future<Output = Result<A, Status>>,
{
    let until = Instant::now() + LEADER_WAIT;
    loop {
        match call(request.clone()).await {
            Err(status) if waits && lacks_leader(&status) && Instant::now() < until => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn lacks_leader(status: &Status) -> bool {
    let error = ApiError::from_status(status);
    let reasons = [Reason::NotLeader, Reason::NoLeader, Reason::NotReady];
    error.proposed == Some(false) && error.reason.is_some_and(|reason| reasons.contains(&reason))
}

/// Returns the header of a response, with this member as its source even if another one has created it.
fn own_header(node: &NodeState, header: Option<ResponseHeader>) -> Option<ResponseHeader> {
    let revision = header.map_or(0, |header| header.revision);
    Some(node.etcd_header(revision.cast_unsigned()))
}
