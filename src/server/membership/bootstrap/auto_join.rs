//! `--auto-membership` on a node that is not a member: it creates the cluster with the others, or asks the
//! leader for a new id.
//!
//! The leader decides whether the node may join: see `tasks/auto_membership/mod.rs`.

use std::time::Duration;

use futures::future::join_all;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::peer::join_service_client::JoinServiceClient;
use nezha_api::peer::{JoinRequest, JoinResponse};
use nezha_store::data_dir::{DataDir, Identity};
use nezha_transport::Dialer;
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use super::discovery::{Peer, WAIT_LOG_INTERVAL, configured_peers, connect, identify};
use super::formation::{Formation, NewNode, Obstacle};
use super::{BootstrapError, Established, configured_hash, create_identity, request, stated_others};
use crate::config::{Bootstrap, Config};
use crate::membership::cluster_size::ClusterSize;
use crate::node_state::Phase;

/// Timeout of a request to join, for which the leader changes the membership up to twice.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two attempts to create or join the cluster.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Attempts to ask for a removal while no other member responds. Each one waits up to three seconds.
const REMOVAL_CHECK_ATTEMPTS: usize = 5;

/// Returns whether another member reports that the removal of `identity` is committed. Asks the configured
/// members, and logs a warning for each one that belongs to another cluster.
pub async fn was_removed(dialer: &Dialer, config: &Config, identity: &Identity) -> bool {
    let peers = configured_peers(config);
    let mut responses = Vec::new();
    // A short stall of this process or of the network makes all requests time out.
    for _ in 0..REMOVAL_CHECK_ATTEMPTS {
        let requests = peers
            .iter()
            .map(|peer| identify(dialer, &peer.addr, request(identity)));
        responses = join_all(requests).await;
        if responses.iter().any(Result::is_ok) {
            break;
        }
    }
    let mut is_removed = false;
    for other in responses
        .into_iter()
        .flatten()
        .filter(|other| other.response.node_id != 0)
    {
        if other.response.cluster_id == identity.cluster_id {
            is_removed |= other.response.removed;
        } else {
            tracing::warn!(
                member = other.response.name,
                "member belongs to another cluster than this data directory; after a recovery or a new \
                 installation, delete the directory of the older cluster"
            );
        }
    }
    is_removed
}

/// Creates the identity of this node, and makes it durable. Waits for the cluster without a limit, and logs
/// why.
///
/// `removed` is the identity in `data` if the cluster has removed it. Its data is deleted only after the
/// leader of the same cluster has added this node again.
///
/// Errors: writing the directory failed.
pub async fn establish(
    dialer: &Dialer,
    config: &Config,
    size: Option<&ClusterSize>,
    data: &DataDir,
    removed: Option<&Identity>,
    node: &NewNode,
) -> Result<Established, BootstrapError> {
    let incarnation = node.incarnation;
    let initial = match &config.bootstrap {
        Bootstrap::InitialCluster(members) if removed.is_none() => &members[..],
        _ => &[],
    };
    let formation = Formation::new(dialer, config, initial, node);
    let mut request = JoinRequest {
        cluster_id: removed.map_or(0, |removed| removed.cluster_id),
        has_data: removed.is_some(),
        config_hash: configured_hash(config).unwrap_or(0),
        incarnation,
        name: config.name.clone(),
        peer_addr: config.advertise_peer.clone(),
        client_addr: config.advertise_client.clone(),
        read_replica: config.read_replica,
    };
    let mut logged: Option<Instant> = None;
    let joined = loop {
        let mut peers = configured_peers(config);
        let is_complete = scalable_peers(config, size).await.map(|more| peers.extend(more));
        if request.has_data && request.cluster_id == 0 {
            request.cluster_id = recorded_cluster(dialer, data, &peers).await.unwrap_or(0);
        }
        let formed = match &formation {
            Some(formation) => Some(formation.attempt(&peers).await),
            None => None,
        };
        node.phase.set(match &formed {
            Some(Err(obstacle @ (Obstacle::Undecided(_) | Obstacle::OptionsDiffer(_)))) => obstacle.phase(),
            _ => Phase::Joining,
        });
        let reason = match (formed, is_complete) {
            (Some(Ok(identity)), Ok(())) => {
                return create_identity(config, data, identity, stated_others(config, initial));
            }
            (Some(Ok(_)), Err(problem))
            | (Some(Err(Obstacle::Undecided(problem) | Obstacle::OptionsDiffer(problem))), _) => {
                format!("cannot determine whether the cluster exists: {problem}")
            }
            (formed, _) => {
                // The caller may be the only way to the leader.
                let caller = node
                    .caller_addr()
                    .filter(|addr| peers.iter().all(|peer| peer.addr != *addr));
                peers.extend(caller.map(|addr| Peer { name: None, addr }));
                match (send_to_leader(dialer, &peers, &request).await, formed) {
                    (Ok(joined), _) => break joined,
                    (Err(reason), Some(Err(Obstacle::Exists(cause) | Obstacle::OtherCluster(cause)))) => {
                        format!("{cause}. Joining failed: {reason}")
                    }
                    (Err(reason), _) => reason,
                }
            }
        };
        if logged.is_none_or(|logged| logged.elapsed() > WAIT_LOG_INTERVAL) {
            logged = Some(Instant::now());
            tracing::warn!(reason, "cannot join the cluster yet, retrying");
        }
        sleep(RETRY_DELAY).await;
    };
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
    if config.restore.restore_from.is_some() {
        tracing::warn!("ignoring --restore-from: the cluster is running");
    }
    data.reset(&identity, configured_hash(config))?;
    tracing::info!(
        id = identity.node_id,
        read_replica = config.read_replica,
        "joined the cluster as a learner"
    );
    Ok(Established {
        identity,
        others: joined.other_peer_addrs,
    })
}

/// Returns the cluster of a directory whose IDENTITY is corrupt: that of a peer whose incarnation it has
/// recorded. An incarnation never changes its cluster.
async fn recorded_cluster(dialer: &Dialer, data: &DataDir, peers: &[Peer]) -> Option<u64> {
    let records = data.peers().ok()?;
    let requests = peers
        .iter()
        .map(|peer| identify(dialer, &peer.addr, Default::default()));
    let mut others = join_all(requests)
        .await
        .into_iter()
        .flatten()
        .map(|other| other.response);
    let recorded = others.find(|other| records.known(other.node_id) == Some(other.incarnation))?;
    Some(recorded.cluster_id)
}

/// Returns the other members that scaling adds at the current size. If all initial members have lost their
/// disks, these members may still have the data. Their addresses are known only if the address of this node
/// contains its name.
async fn scalable_peers(config: &Config, size: Option<&ClusterSize>) -> Result<Vec<Peer>, String> {
    let Some(size) = size.filter(|_| config.advertise_peer.contains(&config.name)) else {
        return Ok(Vec::new());
    };
    let peer = |name: String| Peer {
        addr: config.advertise_peer.replacen(&config.name, &name, 1),
        name: Some(name),
    };
    let names = (0..size.read().await?).filter_map(|ordinal| size.scalable_name(ordinal));
    Ok(names.filter(|name| *name != config.name).map(peer).collect())
}

/// Sends `request` to `peers`, until one of them returns the decision of the leader.
async fn send_to_leader(
    dialer: &Dialer,
    peers: &[Peer],
    request: &JoinRequest,
) -> Result<JoinResponse, String> {
    let mut problems = Vec::new();
    for Peer { addr, .. } in peers {
        let status = match send(dialer, addr, request.clone()).await {
            Ok(joined) => return Ok(joined),
            Err(status) => status,
        };
        match ApiError::from_status(&status).reason {
            Some(Reason::InvalidState | Reason::InvalidRequest | Reason::MemberExists) => {
                return Err(status.message().to_owned());
            }
            _ => problems.push(format!("{addr}: {}", status.message())),
        }
    }
    Err(format!(
        "no leader has responded. Next: start the other members; if a majority has lost its data, see \
         docs/operating/recovery.md. Errors: {}",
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
