//! `--auto-membership` on a node that is not a member: it creates the cluster with the others, or asks the leader for a new id.
//!
//! The leader decides whether the node may join: see `server/cluster/auto_membership.rs`.

use std::time::Duration;

use futures::future::join_all;
use nezha_api::client::Dialer;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::peer::join_service_client::JoinServiceClient;
use nezha_api::peer::{IdentifyResponse, JoinRequest, JoinResponse};
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use super::discovery::{RETRY_DELAY, WAIT_LOG_INTERVAL, connect, identify, other_members};
use super::{
    BootstrapError, Established, check, configured_cluster_id, initial_identity, request, stated_others,
};
use crate::cluster_size::ClusterSize;
use crate::config::{Bootstrap, Config};
use crate::data_dir::{DataDir, Identity};

/// Timeout of a request to join, for which the leader changes the membership up to twice.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay after the leader has refused this node.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns whether another member reports that the removal of `identity` is committed. Asks each member once. False without
/// `--auto-membership`.
pub async fn was_removed(dialer: &Dialer, config: &Config, identity: &Identity) -> bool {
    if !config.auto_membership {
        return false;
    }
    let addrs = configured_addrs(config);
    let responses = join_all(addrs.iter().map(|addr| identify(dialer, addr, request(identity)))).await;
    // With another incarnation, the removed member belongs to a new cluster that has the same id.
    let mut responses = responses.into_iter().flatten();
    responses.any(|other| other.response.removed && check(identity, &other).is_ok())
}

/// Creates the identity of this node with `incarnation`, and makes it durable. Waits for the cluster without a limit, and logs why.
///
/// `removed` is the identity in `data` if the cluster has removed it. Its data is deleted only after the leader of the same cluster
/// has added this node again.
///
/// Errors: writing the directory failed; an unexpected node responds at an address of a new cluster.
pub async fn establish(
    dialer: &Dialer,
    config: &Config,
    size: Option<&ClusterSize>,
    data: &DataDir,
    removed: Option<&Identity>,
    incarnation: u64,
) -> Result<Established, BootstrapError> {
    if removed.is_none() && is_first_start(dialer, config, size, incarnation).await {
        return super::establish(dialer, config, data, incarnation).await;
    }
    let request = JoinRequest {
        cluster_id: removed.map_or(0, |removed| removed.cluster_id),
        configured_cluster_id: configured_cluster_id(config).unwrap_or(0),
        incarnation,
        name: config.name.clone(),
        peer_addr: config.advertise_peer.clone(),
        client_addr: config.advertise_client.clone(),
    };
    let joined = join(dialer, &configured_addrs(config), &request).await;
    let identity = Identity {
        cluster_id: joined.cluster_id,
        node_id: joined.node_id,
        incarnation,
        name: config.name.clone(),
    };
    if let Some(removed) = removed {
        tracing::warn!(
            old_id = removed.node_id,
            "deleting the data of the removed member"
        );
    }
    data.reset(&identity, configured_cluster_id(config))?;
    tracing::info!(id = identity.node_id, "joined the cluster as a learner");
    Ok(Established {
        identity,
        others: joined.other_peer_addrs,
    })
}

/// Returns the peer addresses of other members in the configuration.
fn configured_addrs(config: &Config) -> Vec<String> {
    match &config.bootstrap {
        Bootstrap::InitialCluster(members) => stated_others(config, members),
        Bootstrap::Join(addrs) => addrs.clone(),
        Bootstrap::None => Vec::new(),
    }
}

/// Returns whether this node is an initial member that has never run. Waits until one member knows its initial id, or until all have
/// responded that they do not.
async fn is_first_start(
    dialer: &Dialer,
    config: &Config,
    size: Option<&ClusterSize>,
    incarnation: u64,
) -> bool {
    let Bootstrap::InitialCluster(members) = &config.bootstrap else {
        return false;
    };
    let Some(identity) = initial_identity(config, members, incarnation) else {
        return false;
    };
    // After `kvd recover`, the cluster has another id, and no records of its former members.
    let has_run = |other: &IdentifyResponse| {
        other.known_incarnation != 0
            || other.removed
            || other.initialized && other.cluster_id != identity.cluster_id
    };
    let mut log = WaitLog::default();
    loop {
        let mut others: Vec<(String, String)> = other_members(config, members)
            .map(|member| (member.name.clone(), member.peer_addr.clone()))
            .collect();
        let mut problem = None;
        match added_members(config, size).await {
            Ok(added) => others.extend(added),
            Err(reason) => problem = Some(reason),
        }
        let responses = join_all(
            others
                .iter()
                .map(|(_, addr)| identify(dialer, addr, request(&identity))),
        )
        .await;
        for ((name, addr), response) in others.iter().zip(responses) {
            match response.map(|identified| identified.response) {
                Ok(other) if other.name != *name => {
                    problem = Some(format!("'{}' responds at {addr}, expected '{name}'", other.name));
                }
                Ok(other) if has_run(&other) => return false,
                Ok(_) => {}
                Err(reason) => problem = Some(format!("{name} does not respond at {addr}: {reason}")),
            }
        }
        let Some(problem) = problem else {
            return true;
        };
        log.report(&format!(
            "all members must confirm that the cluster is new: {problem}"
        ));
        sleep(RETRY_DELAY * 3).await;
    }
}

/// Returns name and peer address of the members that scaling adds. If all initial members have lost their disks, only these members
/// can prevent a new, empty cluster. Their addresses are known if the address of this node contains its name.
async fn added_members(config: &Config, size: Option<&ClusterSize>) -> Result<Vec<(String, String)>, String> {
    let Some(size) = size.filter(|_| config.advertise_peer.contains(&config.name)) else {
        return Ok(Vec::new());
    };
    let with_addr = |name: String| {
        let addr = config.advertise_peer.replacen(&config.name, &name, 1);
        (name, addr)
    };
    let names = (0..size.read().await?).filter_map(|ordinal| size.name(ordinal));
    Ok(names.map(with_addr).collect())
}

/// Sends `request` until the leader accepts it.
async fn join(dialer: &Dialer, addrs: &[String], request: &JoinRequest) -> JoinResponse {
    let mut log = WaitLog::default();
    loop {
        match send_to_leader(dialer, addrs, request).await {
            Ok(joined) => return joined,
            Err(reason) => log.report(&reason),
        }
        sleep(JOIN_RETRY_DELAY).await;
    }
}

/// Sends `request` to the members at `addrs`, until one of them returns the decision of the leader.
async fn send_to_leader(
    dialer: &Dialer,
    addrs: &[String],
    request: &JoinRequest,
) -> Result<JoinResponse, String> {
    let mut problems = Vec::new();
    for addr in addrs {
        match send(dialer, addr, request.clone()).await {
            Ok(joined) => return Ok(joined),
            Err(status) if ApiError::from_status(&status).reason == Some(Reason::InvalidState) => {
                return Err(status.message().to_owned());
            }
            Err(status) => problems.push(format!("{addr}: {}", status.message())),
        }
    }
    Err(format!(
        "no leader has responded. Next: start the other members; if a majority has lost its data, see docs/recovery.md. Errors: {}",
        problems.join("; ")
    ))
}

async fn send(dialer: &Dialer, addr: &str, request: JoinRequest) -> Result<JoinResponse, Status> {
    let channel = connect(dialer, addr, JOIN_TIMEOUT).await;
    let mut request = Request::new(request);
    request.set_timeout(JOIN_TIMEOUT);
    let mut client = JoinServiceClient::new(channel.map_err(Status::unavailable)?);
    Ok(client.join(request).await?.into_inner())
}

/// Logs why this node waits, at most once in [`WAIT_LOG_INTERVAL`].
#[derive(Default)]
struct WaitLog(Option<Instant>);

impl WaitLog {
    fn report(&mut self, reason: &str) {
        if self.0.is_none_or(|logged| logged.elapsed() > WAIT_LOG_INTERVAL) {
            self.0 = Some(Instant::now());
            tracing::warn!(reason, "cannot join the cluster yet, retrying");
        }
    }
}
