//! Finds the other members, and retries until enough of them have responded.

use std::collections::BTreeMap;
use std::time::Duration;

use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_api::peer::{IdentifyRequest, IdentifyResponse};
use nezha_api::v1::cluster_service_client::ClusterServiceClient;
use nezha_api::v1::{Member, MemberListRequest};
use nezha_transport::Dialer;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::BootstrapError;
use crate::config::{Bootstrap, Config, InitialMember};

/// Interval at which a member calls the members that have not recorded its start, or with which it has lost
/// contact.
pub(super) const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeouts of a connection and of a request.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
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

/// The response of another node to an Identify request.
#[derive(Debug, Clone)]
pub struct IdentifiedPeer {
    /// Peer address of the node.
    pub addr: String,
    /// Its response.
    pub response: IdentifyResponse,
}

/// Sends `request` to `members`, each a name and a peer address, and retries until `needed` of them have
/// responded.
///
/// Responses of another member or cluster do not count, and are no error: an address may lead to another
/// process for some seconds.
pub(super) async fn identify_all(
    dialer: &Dialer,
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
        let (dialer, request) = (dialer.clone(), request.clone());
        requests.spawn(async move {
            sleep(delay).await;
            let identified = identify(&dialer, &addr, request).await;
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

/// Finds this node in the member list of a running cluster, and returns the cluster id, this member and all
/// members. Waits until the cluster has a leader.
pub(super) async fn find_member(
    dialer: &Dialer,
    config: &Config,
    endpoints: &[String],
) -> Result<(u64, Member, Vec<Member>), BootstrapError> {
    let mut logged = Instant::now();
    loop {
        let mut problem = String::new();
        for endpoint in endpoints {
            match list_members(dialer, endpoint).await {
                Ok((cluster_id, members)) => {
                    let named = members.iter().find(|member| member.name == config.name);
                    let mut unstarted = members.iter().filter(|member| member.is_unstarted());
                    let added = unstarted.find(|member| member.peer_endpoint == config.advertise_peer);
                    if named.is_some() && added.is_some() {
                        return Err(BootstrapError::NameInUse(config.name.clone()));
                    }
                    if let Some(me) = named.or(added) {
                        return Ok((cluster_id, me.clone(), members));
                    }
                    // A majority has confirmed this list, so that a retry would not help.
                    return Err(BootstrapError::NotAdded {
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
                    });
                }
                Err(reason) => problem = format!("{endpoint}: {reason}"),
            }
        }
        if logged.elapsed() > WAIT_LOG_INTERVAL {
            logged = Instant::now();
            tracing::warn!(
                problem,
                "waiting for the member list of the cluster: this node has no data. If all members have \
                 lost their data, restore a backup (--restore-from). If they run etcd, see docs/migration.md"
            );
        }
        sleep(RETRY_DELAY * 3).await;
    }
}

/// Sends one Identify request to the peer port at `addr`. Waits at most three seconds. Errors: why it failed.
pub async fn identify(
    dialer: &Dialer,
    addr: &str,
    request: IdentifyRequest,
) -> Result<IdentifiedPeer, String> {
    let response = peer(dialer, addr).await?.identify(request).await;
    Ok(IdentifiedPeer {
        addr: addr.to_owned(),
        response: response
            .map_err(|status| reason(&status, "not a peer port"))?
            .into_inner(),
    })
}

/// Returns a client of the peer port at `addr`.
pub(super) async fn peer(dialer: &Dialer, addr: &str) -> Result<PeerServiceClient<Channel>, String> {
    Ok(PeerServiceClient::new(
        connect(dialer, addr, REQUEST_TIMEOUT).await?,
    ))
}

async fn list_members(dialer: &Dialer, endpoint: &str) -> Result<(u64, Vec<Member>), String> {
    let response = ClusterServiceClient::new(connect(dialer, endpoint, REQUEST_TIMEOUT).await?)
        .member_list(MemberListRequest { local: false })
        .await;
    let hint = "not a port of kvd; set --join to the --listen-peer address of a member";
    let response = response.map_err(|status| reason(&status, hint))?.into_inner();
    let cluster_id = response
        .header
        .map(|header| header.cluster_id)
        .filter(|id| *id != 0);
    Ok((
        cluster_id.ok_or("the response contains no cluster id")?,
        response.members,
    ))
}

/// Returns why a call failed; `wrong_port` if the server does not implement it.
fn reason(status: &Status, wrong_port: &str) -> String {
    match status.code() {
        Code::Unimplemented => wrong_port.to_owned(),
        _ => status.message().to_owned(),
    }
}

/// Connects to `addr`. Each request on the channel fails after `timeout`.
pub(super) async fn connect(dialer: &Dialer, addr: &str, timeout: Duration) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(|e| e.to_string())?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(timeout);
    dialer
        .connect(endpoint)
        .await
        .map_err(|e| format!("{e}: {}", root_cause(&e)))
}

fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    cause.to_string()
}
