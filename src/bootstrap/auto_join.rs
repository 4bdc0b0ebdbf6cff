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

use super::discovery::{WAIT_LOG_INTERVAL, connect, identify, other_members};
use super::{BootstrapError, Established, check, configured_cluster_id, initial_identity, request};
use crate::cluster_size::ClusterSize;
use crate::config::{Bootstrap, Config};
use crate::data_dir::{DataDir, Identity};

/// Timeout of a request to join, for which the leader changes the membership up to twice.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two attempts to create or join the cluster.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Attempts to ask for a removal while no other member responds. Each one waits up to three seconds.
const REMOVAL_CHECK_ATTEMPTS: usize = 5;

/// Another node that the configuration names.
struct Peer {
    /// `None` for an address of `--join`.
    name: Option<String>,
    addr: String,
}

/// Returns whether another member reports that the removal of `identity`, the member in `data`, is committed. Asks the configured
/// members, and logs a warning for each one that belongs to another cluster.
pub async fn was_removed(dialer: &Dialer, config: &Config, data: &DataDir, identity: &Identity) -> bool {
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
    // A corrupt file must not prevent the replacement of this member. Opening the store reports it.
    let records = data.peers().ok();
    let mut is_removed = false;
    for other in responses
        .into_iter()
        .flatten()
        .filter(|other| other.response.node_id != 0)
    {
        // A cluster that was created again has the same id, but other incarnations.
        let known = records
            .as_ref()
            .and_then(|records| records.known(other.response.node_id));
        if check(identity, &other).is_ok() && known.is_none_or(|known| known == other.response.incarnation) {
            is_removed |= other.response.removed;
        } else {
            tracing::warn!(
                member = other.response.name,
                "member belongs to another cluster than this data directory; after a recovery or a new installation, delete the \
                 directory of the older cluster"
            );
        }
    }
    is_removed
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
    let request = JoinRequest {
        cluster_id: removed.map_or(0, |removed| removed.cluster_id),
        configured_cluster_id: configured_cluster_id(config).unwrap_or(0),
        incarnation,
        name: config.name.clone(),
        peer_addr: config.advertise_peer.clone(),
        client_addr: config.advertise_client.clone(),
    };
    let mut logged: Option<Instant> = None;
    let joined = loop {
        let mut peers = configured_peers(config);
        let is_complete = scalable_peers(config, size).await.map(|more| peers.extend(more));
        let is_first = match removed {
            Some(_) => Ok(false),
            None => is_first_start(dialer, config, &peers, incarnation).await,
        };
        let reason = match (is_first, is_complete) {
            (Ok(true), Ok(())) => return super::establish(dialer, config, data, incarnation).await,
            (Ok(true), Err(problem)) | (Err(problem), _) => {
                format!("cannot determine whether the cluster exists: {problem}")
            }
            (Ok(false), _) => match send_to_leader(dialer, &peers, &request).await {
                Ok(joined) => break joined,
                Err(reason) => reason,
            },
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
    data.reset(&identity, configured_cluster_id(config))?;
    tracing::info!(id = identity.node_id, "joined the cluster as a learner");
    Ok(Established {
        identity,
        others: joined.other_peer_addrs,
    })
}

/// Returns the other members of `--initial-cluster` or `--join`.
fn configured_peers(config: &Config) -> Vec<Peer> {
    let peer = |name: Option<&String>, addr: &String| Peer {
        name: name.cloned(),
        addr: addr.clone(),
    };
    match &config.bootstrap {
        Bootstrap::InitialCluster(members) => other_members(config, members)
            .map(|member| peer(Some(&member.name), &member.peer_addr))
            .collect(),
        Bootstrap::Join(addrs) => addrs.iter().map(|addr| peer(None, addr)).collect(),
        Bootstrap::None => Vec::new(),
    }
}

/// Returns the other members that scaling adds at the current size. If all initial members have lost their disks, only these members
/// can prevent a new, empty cluster. Their addresses are known only if the address of this node contains its name.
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

/// Returns whether this node is an initial member that has never run: all `peers` respond, and none has a record of this node.
///
/// Errors: no peer has such a record, but one does not respond.
async fn is_first_start(
    dialer: &Dialer,
    config: &Config,
    peers: &[Peer],
    incarnation: u64,
) -> Result<bool, String> {
    let Bootstrap::InitialCluster(members) = &config.bootstrap else {
        return Ok(false);
    };
    let Some(identity) = initial_identity(config, members, incarnation) else {
        return Ok(false);
    };
    // Members that were added, removed or recovered may have no record of the initial members.
    let is_initial = |other: &IdentifyResponse| {
        other.cluster_id == identity.cluster_id && (1..=members.len() as u64).contains(&other.node_id)
    };
    let has_run = |other: &IdentifyResponse| {
        other.known_incarnation != 0 || other.removed || other.initialized && !is_initial(other)
    };
    let responses = join_all(
        peers
            .iter()
            .map(|peer| identify(dialer, &peer.addr, request(&identity))),
    )
    .await;
    let mut result = Ok(true);
    for (Peer { name, addr }, response) in peers.iter().zip(responses) {
        let name = name.as_deref().unwrap_or_default();
        match response.map(|identified| identified.response) {
            Ok(other) if other.name != name => {
                result = Err(format!("'{}' responds at {addr}, expected '{name}'", other.name));
            }
            Ok(other) if has_run(&other) => return Ok(false),
            Ok(_) => {}
            Err(reason) => result = Err(format!("{name} does not respond at {addr}: {reason}")),
        }
    }
    result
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
