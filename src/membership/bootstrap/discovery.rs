//! Finds the other members, and retries until enough of them have responded.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::errors::describe_status;
use nezha_api::peer::{IdentifyRequest, IdentifyResponse};
use nezha_api::v1::cluster_service_client::ClusterServiceClient;
use nezha_api::v1::{Member, MemberListRequest};
use nezha_config::{Bootstrap, Config, InitialMember};
use nezha_raft::Timing;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use super::BootstrapError;
use super::calls::PeerCaller;

/// Every this many intervals, a member calls all the others. That is also how it learns that it was removed,
/// since the leader sends nothing to a removed member.
pub(super) const CHECK_ALL_TICKS: u64 = 25;
/// Delay before a starting node repeats a call.
pub(super) const RETRY_DELAY: Duration = Timing::DISCOVERY_INTERVAL.checked_div(2).expect("2 is not 0");
/// Interval between log messages while waiting.
pub(super) const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn other_members<'m>(
    config: &'m Config,
    members: &'m [InitialMember],
) -> impl Iterator<Item = &'m InitialMember> {
    members.iter().filter(|member| member.name != config.name)
}

/// Another node that the configuration names.
pub(super) struct Peer {
    /// `None` if only its address is known.
    pub(super) name: Option<String>,
    pub(super) addr: String,
}

/// Returns the other members of `--initial-cluster` or `--join`.
pub(super) fn configured_peers(config: &Config) -> Vec<Peer> {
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

/// Returns the peer addresses of `peers`.
pub(super) fn addrs_of(peers: &[Peer]) -> Vec<&str> {
    peers.iter().map(|peer| peer.addr.as_str()).collect()
}

/// The response of another node to an Identify request.
#[derive(Debug, Clone)]
pub struct IdentifiedPeer {
    /// Peer address of the node.
    pub addr: String,
    /// Its name, its identity, and its records of this node.
    pub response: IdentifyResponse,
}

/// Sends `request` to `members`, each a name and a peer address, and retries until `needed` of them have
/// responded.
///
/// Responses of another member or cluster do not count, and are no error: an address may lead to another
/// process for some seconds.
pub(super) async fn identify_all(
    caller: &PeerCaller,
    members: impl Iterator<Item = (&str, &str)>,
    request: &IdentifyRequest,
    needed: usize,
) -> Vec<IdentifiedPeer> {
    let names: BTreeMap<&str, &str> = members.map(|(name, addr)| (addr, name)).collect();
    let is_valid = |IdentifiedPeer { addr, response }: &IdentifiedPeer| {
        let wanted = names[addr.as_str()];
        if response.name == wanted && [0, request.cluster_id].contains(&response.cluster_id) {
            return Ok(());
        }
        Err(format!(
            "'{}' of cluster {:016x} responds, expected '{wanted}' of cluster {:016x}",
            response.name, response.cluster_id, request.cluster_id
        ))
    };
    let mut responses: Vec<IdentifiedPeer> = Vec::new();
    let mut requests = JoinSet::new();
    let send = |requests: &mut JoinSet<_>, addr: String, delay: Duration| {
        let caller = caller.clone();
        let request = request.clone();
        requests.spawn(async move {
            sleep(delay).await;
            let identified = match caller.identify(&addr, &request).await {
                Ok(response) => Ok(IdentifiedPeer {
                    addr: addr.clone(),
                    response,
                }),
                Err(status) => Err(describe_status(&status)),
            };
            (addr, identified)
        });
    };
    for addr in names.keys() {
        send(&mut requests, (*addr).to_owned(), Duration::ZERO);
    }
    let mut logged = Instant::now();
    while responses.len() < needed {
        let Some(joined) = requests.join_next().await else {
            break;
        };
        let Ok((addr, identified)) = joined else { continue };
        match identified.and_then(|identified| is_valid(&identified).map(|()| identified)) {
            Ok(identified) => responses.push(identified),
            Err(reason) => {
                if logged.elapsed() > WAIT_LOG_INTERVAL {
                    logged = Instant::now();
                    tracing::info!(
                        addr,
                        reason,
                        responded = responses.len(),
                        needed,
                        "waiting for the other members"
                    );
                }
                send(&mut requests, addr, RETRY_DELAY);
            }
        }
    }
    responses
}

/// This node in the member list of a running cluster.
pub(super) struct FoundMember {
    /// Id of the running cluster; never 0.
    pub(super) cluster_id: u64,
    /// The member with the name of this node, or else the unstarted one with its peer address.
    pub(super) me: Member,
    /// All members, including `me`.
    pub(super) members: Vec<Member>,
}

/// Finds this node in the member list of a running cluster. Waits until the cluster has a leader.
pub(super) async fn find_member(
    caller: &PeerCaller,
    config: &Config,
    endpoints: &[String],
) -> Result<FoundMember, BootstrapError> {
    let (cluster_id, members) = wait_for_members(caller, endpoints).await;
    let named = members.iter().find(|member| member.name == config.name);
    let mut unstarted = members.iter().filter(|member| member.is_unstarted());
    let added = unstarted.find(|member| member.peer_endpoint == config.advertise_peer);
    if named.is_some() && added.is_some() {
        return Err(BootstrapError::NameInUse(config.name.clone()));
    }
    if let Some(me) = named.or(added) {
        return Ok(FoundMember {
            cluster_id,
            me: me.clone(),
            members,
        });
    }
    // A majority has confirmed this list, so that a retry would not help.
    Err(BootstrapError::NotAdded {
        name: config.name.clone(),
        known: members
            .iter()
            .map(|m| format!("{} ({})", m.name, m.peer_endpoint))
            .collect::<Vec<_>>()
            .join(", "),
        peer: config.advertise_peer.clone(),
        client: config.advertise_client.clone(),
        options: if config.read_replica {
            " --read-replica"
        } else {
            ""
        },
    })
}

/// Returns the cluster id and the members from the first of `endpoints` that has a leader.
async fn wait_for_members(caller: &PeerCaller, endpoints: &[String]) -> (u64, Vec<Member>) {
    let list = |endpoint: String, delay| async move {
        sleep(delay).await;
        (list_members(caller, &endpoint, false).await, endpoint)
    };
    let mut calls = FuturesUnordered::new();
    for endpoint in endpoints {
        calls.push(list(endpoint.clone(), Duration::ZERO));
    }
    let mut logged = Instant::now();
    let mut problem = "no response".to_owned();
    loop {
        tokio::select! {
            biased;
            () = sleep_until(logged + WAIT_LOG_INTERVAL) => {
                logged = Instant::now();
                tracing::warn!(
                    problem,
                    "waiting for the member list of the cluster: this node has no data. If all members have \
                     lost their data, restore a backup (--restore-from). If they run etcd, see \
                     docs/migration.md"
                );
            }
            Some((listed, endpoint)) = calls.next() => match listed {
                Ok(listed) => return listed,
                Err(reason) => {
                    problem = format!("{endpoint}: {reason}");
                    calls.push(list(endpoint, Timing::DISCOVERY_INTERVAL));
                }
            },
        }
    }
}

/// Returns the peer addresses of all members that the node at `endpoint` knows; none if it does not respond.
pub async fn known_peer_addrs(caller: &PeerCaller, endpoint: &str) -> Vec<String> {
    let (_, members) = list_members(caller, endpoint, true).await.unwrap_or_default();
    members.into_iter().map(|member| member.peer_endpoint).collect()
}

/// With `local`, the list needs no leader, and may be outdated.
async fn list_members(
    caller: &PeerCaller,
    endpoint: &str,
    local: bool,
) -> Result<(u64, Vec<Member>), String> {
    let list = |channel| async move {
        let request = MemberListRequest { local };
        ClusterServiceClient::new(channel).member_list(request).await
    };
    let response = match caller.call(endpoint, list).await {
        Ok(response) => response.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => {
            return Err("not a port of kvd; set --join to the --listen-peer address of a member".to_owned());
        }
        Err(status) => return Err(describe_status(&status)),
    };
    let cluster_id = response
        .header
        .map(|header| header.cluster_id)
        .filter(|id| *id != 0);
    Ok((
        cluster_id.ok_or("the response contains no cluster id")?,
        response.members,
    ))
}
