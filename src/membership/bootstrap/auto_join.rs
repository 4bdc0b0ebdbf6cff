//! The `--auto-membership` logic of a node that is not a member yet. It either creates the cluster together
//! with the others, or asks the leader for a new id.
//!
//! The leader decides whether the node may join: see `src/membership/auto_membership/mod.rs`.

use std::time::Duration;

use nezha_api::errors::{ApiError, Reason, describe_status, is_connection_refused};
use nezha_api::peer::join_service_client::JoinServiceClient;
use nezha_api::peer::{IdentifyRequest, IdentifyResponse, JoinRequest, JoinResponse};
use nezha_config::{Bootstrap, Config};
use nezha_raft::Timing;
use nezha_store::data_dir::{DataDir, Identity};
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use super::calls::PeerCaller;
use super::discovery::{Peer, WAIT_LOG_INTERVAL, addrs_of, configured_peers};
use super::formation::{Formation, NewNode, Obstacle};
use super::old_data::OldData;
use super::{BootstrapError, Established, configured_hash, create_identity, request, stated_others};
use crate::cluster_size::ClusterSize;
use crate::start_phase::Phase;

/// Delay between two attempts to create or join the cluster.
const RETRY_DELAY: Duration = Timing::DISCOVERY_INTERVAL.saturating_mul(2);

/// Returns whether another member reports that the removal of `identity` is committed. Asks the configured
/// members, and logs a warning for each one that belongs to another cluster.
pub async fn was_removed(caller: &PeerCaller, config: &Config, identity: &Identity) -> bool {
    let peers = configured_peers(config);
    // Members that start together refuse each other here, because they open their ports afterwards.
    let is_decisive =
        |response: &Result<_, Status>| response.as_ref().err().is_none_or(is_connection_refused);
    let responses = caller
        .identify_each(&addrs_of(&peers), &request(identity), is_decisive)
        .await;
    let mut is_removed = false;
    for other in responses.into_iter().flatten().filter(|other| other.node_id != 0) {
        if other.cluster_id == identity.cluster_id {
            is_removed |= other.removed;
        } else {
            tracing::warn!(
                member = other.name,
                "member belongs to another cluster than this data directory; keep both directories until \
                 `kvctl status` shows a healthy majority with the right data, then move the other one away"
            );
        }
    }
    is_removed
}

/// Creates the identity of this node, and makes it durable. Waits for the cluster without a limit, and logs
/// why.
///
/// `removed` is the identity in `data` if the cluster has removed it. Its data stays in place until the
/// leader of the same cluster has added this node again.
///
/// Errors: writing the directory failed.
pub async fn establish(
    caller: &PeerCaller,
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
    let formation = Formation::new(caller, config, initial, node);
    let mut request = JoinRequest {
        cluster_id: removed.map_or(0, |removed| removed.cluster_id),
        has_data: removed.is_some(),
        config_hash: configured_hash(config).unwrap_or(0),
        incarnation,
        name: config.name.clone(),
        peer_addr: config.advertise_peer.clone(),
        client_addr: config.advertise_client.clone(),
        read_replica: config.read_replica,
        ..JoinRequest::default()
    };
    let old_data = removed.map(|_| OldData::read(config, data)).transpose()?;
    let mut logged: Option<Instant> = None;
    let joined = loop {
        let mut peers = configured_peers(config);
        let is_complete = scalable_peers(config, size).await.map(|more| peers.extend(more));
        if request.has_data && request.cluster_id == 0 {
            request.cluster_id = recorded_cluster(caller, data, &peers).await.unwrap_or(0);
        }
        if let Some(old_data) = &old_data {
            old_data.describe(&mut request)?;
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
                let others = stated_others(config, initial);
                return create_identity(config, data, Established { identity, others });
            }
            (Some(Ok(_)), Err(problem))
            | (Some(Err(Obstacle::Undecided(problem) | Obstacle::OptionsDiffer(problem))), _) => {
                format!("cannot determine whether the cluster exists: {problem}")
            }
            (formed, _) => {
                // The member that has called this node may be the only way to the leader.
                let member = node
                    .caller_addr()
                    .filter(|addr| peers.iter().all(|peer| peer.addr != *addr));
                peers.extend(member.map(|addr| Peer { name: None, addr }));
                match (send_to_leader(caller, &peers, &request).await, formed) {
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
    if let Some(old_data) = old_data {
        old_data.keep_if_needed(&joined)?;
    }
    if config.restore.restore_from.is_some() {
        tracing::warn!("ignoring --restore-from: the cluster is running");
    }
    data.reset(&identity, configured_hash(config), &config.restore.command_line())?;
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
async fn recorded_cluster(caller: &PeerCaller, data: &DataDir, peers: &[Peer]) -> Option<u64> {
    let records = data.peers().ok()?;
    let is_recorded = |response: &Result<IdentifyResponse, Status>| {
        response
            .as_ref()
            .is_ok_and(|other| records.known(other.node_id) == Some(other.incarnation))
    };
    let responses = caller
        .identify_each(&addrs_of(peers), &IdentifyRequest::default(), is_recorded)
        .await;
    let recorded = responses.into_iter().find(is_recorded)?.ok()?;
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
    caller: &PeerCaller,
    peers: &[Peer],
    request: &JoinRequest,
) -> Result<JoinResponse, String> {
    // A second request would replace the member that the first one has added. So the requests cannot overlap,
    // and none goes to a silent node.
    let is_member =
        |response: &Result<IdentifyResponse, Status>| response.as_ref().is_ok_and(|other| other.node_id != 0);
    let responses = caller
        .identify_each(&addrs_of(peers), &IdentifyRequest::default(), is_member)
        .await;
    let mut problems = Vec::new();
    for (Peer { addr, .. }, response) in peers.iter().zip(responses) {
        let status = match response {
            Ok(_) => match send(caller, addr, request.clone()).await {
                Ok(joined) => return Ok(joined),
                Err(status) => status,
            },
            Err(status) => status,
        };
        match ApiError::from_status(&status).reason {
            Some(Reason::InvalidState | Reason::InvalidRequest | Reason::MemberExists) => {
                return Err(status.message().to_owned());
            }
            _ => problems.push(format!("{addr}: {}", describe_status(&status))),
        }
    }
    Err(format!(
        "no leader has responded. Next: start the other members; if a majority has lost its data, see \
         docs/operating/recovery.md. Errors: {}",
        problems.join("; ")
    ))
}

async fn send(caller: &PeerCaller, addr: &str, request: JoinRequest) -> Result<JoinResponse, Status> {
    let mut request = Request::new(request);
    request.set_timeout(caller.timing.change_timeout());
    let mut client = JoinServiceClient::new(caller.connect(addr).await?);
    Ok(client.join(request).await?.into_inner())
}
