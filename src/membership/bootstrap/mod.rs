//! Creates a new node's identity and registers it with the other members.
//!
//! A member that has lost its disk must never come back under its old id, or acknowledged writes could be
//! lost. To detect this, each data directory gets a random *incarnation*. Other members record it before the
//! node takes part in Raft, and a node without an identity first asks them whether they know its id under a
//! different incarnation. [`responses_needed`] and [`records_needed`] are chosen so that the members who
//! answer always overlap with those who recorded.
//!
//! Running from an older copy of the data directory is just as dangerous; see [`announce`].

mod addresses;
pub mod announce;
pub mod auto_join;
mod calls;
mod copies;
mod discovery;
mod error;
pub mod etcd_calls;
mod formation;
mod handshake;
mod keyed_tasks;
mod old_data;

use std::collections::{BTreeMap, BTreeSet};

use nezha_api::peer::IdentifyRequest;
use nezha_api::v1::Member;
use nezha_config::{Bootstrap, Config, InitialMember};
use nezha_raft::{MemberAddrs, NodeId};
use nezha_store::data_dir::{DataDir, Identity, Peers};
use nezha_store::index::feature_level;
use tokio::time::{Instant, sleep};

use crate::start_phase::Phase;

pub use calls::PeerCaller;
pub use copies::CopyGuard;
pub use discovery::known_peer_addrs;
use discovery::{
    FoundMember, IdentifiedPeer, RETRY_DELAY, WAIT_LOG_INTERVAL, configured_peers, find_member, identify_all,
    other_members,
};
pub use error::BootstrapError;
use formation::{Formation, Obstacle};
pub use formation::{MemberCall, NewNode, configured_hash, initial_options};

/// A new identity and the other members.
#[derive(Debug)]
pub struct Established {
    /// Identity of this node. It is durable in the data directory when [`establish`] returns.
    pub identity: Identity,
    /// Peer addresses of the other members, without read replicas.
    pub others: Vec<String>,
}

/// Returns how many other members must respond to a node without an identity: a majority of them.
pub fn responses_needed(others: usize) -> usize {
    if others == 0 { 0 } else { others / 2 + 1 }
}

/// Returns how many other members must have recorded a new node before it takes part in Raft, so that any
/// [`responses_needed`] members include one of them.
pub fn records_needed(others: usize) -> usize {
    others - responses_needed(others) + usize::from(others > 0)
}

/// Returns the identity in `data`, after checking it against the configuration; `None` if the directory is
/// new.
///
/// Errors: the directory belongs to another node or cluster, or it is new and the configuration names no
/// cluster.
pub fn existing_identity(config: &Config, data: &DataDir) -> Result<Option<Identity>, BootstrapError> {
    match (data.identity()?, &config.bootstrap) {
        (Some(identity), _) => {
            data.expect(&identity, Some(&config.name), configured_hash(config))?;
            Ok(Some(identity))
        }
        (None, Bootstrap::None) => Err(no_cluster(config)),
        (None, _) => Ok(None),
    }
}

/// Creates the identity of a new data directory, and makes it durable. Waits for the other members
/// without a limit.
///
/// Errors: the cluster knows this node with another incarnation, or not at all.
pub async fn establish(
    caller: &PeerCaller,
    config: &Config,
    data: &DataDir,
    node: &NewNode,
) -> Result<Established, BootstrapError> {
    let new = match &config.bootstrap {
        Bootstrap::InitialCluster(members) => form(caller, config, members, node).await?,
        Bootstrap::Join(endpoints) => {
            node.phase.set(Phase::Joining);
            join(caller, config, endpoints, node.incarnation).await?
        }
        Bootstrap::None => return Err(no_cluster(config)),
    };
    create_identity(config, data, new)
}

/// Returns the backup that a node with this new identity must restore. Only the first member reads it.
pub fn backup_to_restore<'c>(config: &'c Config, identity: &Identity) -> Option<&'c str> {
    config
        .restore
        .restore_from
        .as_deref()
        .filter(|_| identity.node_id == 1)
}

fn create_identity(config: &Config, data: &DataDir, new: Established) -> Result<Established, BootstrapError> {
    let identity = &new.identity;
    let restore_options = config.restore.command_line();
    match backup_to_restore(config, identity) {
        Some(_) => data.begin_restore(identity, &restore_options)?,
        None => data.create_identity(identity, &restore_options)?,
    }
    tracing::info!(
        cluster = format!("{:016x}", identity.cluster_id),
        node = identity.node_id,
        "created the identity"
    );
    Ok(new)
}

/// Returns the peer addresses of the other members, from the configuration or from the cluster to join. In
/// the latter case, waits for the cluster without a limit.
///
/// Errors: the configuration names no cluster, or the cluster does not know this node.
pub async fn others(caller: &PeerCaller, config: &Config) -> Result<Vec<String>, BootstrapError> {
    match &config.bootstrap {
        Bootstrap::InitialCluster(members) => Ok(stated_others(config, members)),
        Bootstrap::Join(endpoints) => {
            let FoundMember { me, members, .. } = find_member(caller, config, endpoints).await?;
            Ok(join_peer_addrs(&me, members))
        }
        Bootstrap::None => Err(no_cluster(config)),
    }
}

/// Returns peer addresses of other members for a member that has run before: of members that announced a
/// start here, and of those in the configuration. A member that was stopped right after its first start knows
/// only the latter.
pub fn known_others(config: &Config, peers: &Peers) -> Vec<String> {
    let mut addrs = BTreeSet::from_iter(peers.addrs().into_iter().map(|(_, addr)| addr));
    if let Bootstrap::InitialCluster(members) = &config.bootstrap {
        addrs.extend(stated_others(config, members));
    }
    addrs.into_iter().collect()
}

fn stated_others(config: &Config, members: &[InitialMember]) -> Vec<String> {
    other_members(config, members)
        .map(|m| m.peer_addr.clone())
        .collect()
}

/// Returns whether `member` counts for [`responses_needed`] and [`records_needed`] of the new member `me`.
/// Read replicas and unstarted members do not count, so that they cannot block a join while they are down.
fn is_join_peer(me: &Member, member: &Member) -> bool {
    member.id != me.id && !member.read_replica && !member.is_unstarted()
}

fn join_peer_addrs(me: &Member, members: Vec<Member>) -> Vec<String> {
    let others = members.into_iter().filter(|member| is_join_peer(me, member));
    others.map(|member| member.peer_endpoint).collect()
}

fn no_cluster(config: &Config) -> BootstrapError {
    BootstrapError::NoCluster {
        dir: config.data_dir.display().to_string(),
        name: config.name.clone(),
    }
}

/// Creates the identity of an initial member.
async fn form(
    caller: &PeerCaller,
    config: &Config,
    members: &[InitialMember],
    node: &NewNode,
) -> Result<Established, BootstrapError> {
    let formation = Formation::new(caller, config, members, node).ok_or_else(|| no_cluster(config))?;
    let peers = configured_peers(config);
    let mut logged = Instant::now();
    let mut has_warned = false;
    loop {
        let is_due = logged.elapsed() > WAIT_LOG_INTERVAL;
        let attempt = formation.attempt(&peers).await;
        match attempt.inspect_err(|obstacle| node.phase.set(obstacle.phase())) {
            Ok(identity) => {
                let others = stated_others(config, members);
                return Ok(Established { identity, others });
            }
            Err(Obstacle::Used(error)) => return Err(error),
            // An exit would be unsafe: the next process might not be called by the member with the data in
            // time.
            Err(Obstacle::Exists(reason) | Obstacle::OtherCluster(reason)) if is_due || !has_warned => {
                logged = Instant::now();
                has_warned = true;
                tracing::warn!(reason, "not creating a cluster: it already exists");
            }
            Err(Obstacle::Undecided(reason) | Obstacle::OptionsDiffer(reason)) if is_due => {
                logged = Instant::now();
                tracing::info!(reason, "waiting for the other members");
            }
            Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Creates the identity of a member that was added to a running cluster.
async fn join(
    caller: &PeerCaller,
    config: &Config,
    endpoints: &[String],
    incarnation: u64,
) -> Result<Established, BootstrapError> {
    let FoundMember {
        cluster_id,
        me,
        members,
    } = find_member(caller, config, endpoints).await?;
    for (what, option, added, stated) in [
        (
            "peer address",
            "advertise-peer",
            &me.peer_endpoint,
            &config.advertise_peer,
        ),
        (
            "client address",
            "advertise-client",
            &me.client_endpoint,
            &config.advertise_client,
        ),
    ] {
        if added != stated && !me.is_unstarted() {
            return Err(BootstrapError::AddressMismatch {
                name: config.name.clone(),
                what,
                added: added.clone(),
                stated: stated.clone(),
                option,
            });
        }
    }
    if me.matched_index > 0 {
        return Err(BootstrapError::EmptyDataDir {
            name: config.name.clone(),
            id: me.id,
            dir: config.data_dir.display().to_string(),
        });
    }
    if me.read_replica != config.read_replica {
        return Err(BootstrapError::RoleMismatch {
            name: config.name.clone(),
            added: if me.read_replica { "with" } else { "without" },
        });
    }
    let identity = Identity {
        cluster_id,
        node_id: me.id,
        incarnation,
        name: config.name.clone(),
    };
    let others = members.iter().filter(|member| is_join_peer(&me, member));
    let needed = responses_needed(others.clone().count());
    let others = others.map(|member| (member.name.as_str(), member.peer_endpoint.as_str()));
    for identified in identify_all(caller, others, &request(&identity), needed).await {
        check(&identity, &identified)?;
    }
    let others = join_peer_addrs(&me, members);
    Ok(Established { identity, others })
}

/// The membership with which a new cluster starts.
pub struct InitialMembership {
    /// The members of `--initial-cluster`. Their ids start at 1, in the order of their names.
    pub members: BTreeMap<NodeId, MemberAddrs>,
    /// The highest feature level that all of them support.
    pub feature_level: u32,
}

/// Returns the first members if this node must create the cluster; this is the member with the lowest id.
///
/// Errors: the cluster is already running, so this node has lost its log.
pub async fn initial_members(
    caller: &PeerCaller,
    config: &Config,
    identity: &Identity,
) -> Result<Option<InitialMembership>, BootstrapError> {
    let Bootstrap::InitialCluster(members) = &config.bootstrap else {
        return Ok(None);
    };
    if identity.node_id != 1 {
        return Ok(None);
    }
    let mut identified = BTreeMap::new();
    let others =
        other_members(config, members).map(|member| (member.name.as_str(), member.peer_addr.as_str()));
    for other in identify_all(caller, others, &request(identity), members.len() - 1).await {
        check(identity, &other)?;
        if other.response.initialized {
            return Err(BootstrapError::LogLost {
                name: config.name.clone(),
                by: other.addr,
            });
        }
        identified.insert(other.response.name.clone(), other);
    }
    let node = |member: &InitialMember| {
        let learned = if member.name == config.name {
            config.advertise_client.clone()
        } else {
            identified
                .get(&member.name)
                .map(|m| m.response.client_addr.clone())
                .unwrap_or_default()
        };
        MemberAddrs {
            name: member.name.clone(),
            peer_addr: member.peer_addr.clone(),
            client_addr: member.client_addr.clone().unwrap_or(learned),
            ..MemberAddrs::default()
        }
    };
    let levels = identified.values().map(|other| other.response.feature_level);
    let level = levels.fold(feature_level::supported(), u32::min);
    Ok(Some(InitialMembership {
        members: (1..).zip(members.iter().map(node)).collect(),
        feature_level: level,
    }))
}

fn request(identity: &Identity) -> IdentifyRequest {
    IdentifyRequest {
        cluster_id: identity.cluster_id,
        node_id: identity.node_id,
        incarnation: identity.incarnation,
        ..IdentifyRequest::default()
    }
}

/// Checks that another member of the cluster has recorded no other incarnation for `identity`.
fn check(identity: &Identity, identified: &IdentifiedPeer) -> Result<(), BootstrapError> {
    let response = &identified.response;
    if response.known_incarnation != 0 && response.known_incarnation != identity.incarnation {
        return Err(BootstrapError::Wiped {
            name: identity.name.clone(),
            id: identity.node_id,
            by: identified.addr.clone(),
            known: response.known_incarnation,
            ours: identity.incarnation,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nezha_api::peer::IdentifyResponse;

    use super::formation::config_hash;
    use super::*;

    fn member(name: &str, addr: &str) -> InitialMember {
        InitialMember {
            name: name.into(),
            peer_addr: addr.into(),
            client_addr: None,
        }
    }

    /// The members that respond and those that have recorded a node overlap, and both numbers are at most a
    /// majority.
    #[test]
    fn responses_and_records_overlap() {
        for members in 1..=9 {
            let others = members - 1;
            let responses = responses_needed(others);
            let records = records_needed(others);
            if others > 0 {
                assert!(responses + records > others, "{members} members");
            }
            assert!(records <= members / 2, "{members} members: {records} records");
            assert!(
                responses <= others && responses <= members / 2 + 1,
                "{members} members: {responses} responses"
            );
        }
    }

    #[test]
    fn the_config_hash_depends_on_members_and_token() {
        let a = [member("n1", "h:1"), member("n2", "h:2")];
        let b = [member("n1", "h:1"), member("n2", "h:3")];
        assert_eq!(config_hash(&a, ""), config_hash(&a, ""));
        assert_ne!(config_hash(&a, ""), config_hash(&b, ""));
        assert_ne!(config_hash(&a, ""), config_hash(&a, "t"));
        assert_ne!(config_hash(&a[..1], ""), 0);
    }

    /// Regression: a member that was stopped right after its first start did not announce the second one to
    /// all members.
    #[test]
    fn a_start_is_announced_to_configured_members_and_to_those_that_came_later() {
        let env = |name: &str| match name {
            "KVD_NAME" => Some("n1".into()),
            "KVD_DATA_DIR" => Some("d".into()),
            "KVD_INITIAL_CLUSTER" => Some("n1=h:1,n2=h:2,n3=h:3".into()),
            _ => None,
        };
        let config = nezha_config::Options::default().resolve(env).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let peers = DataDir::open(dir.path()).unwrap().peers().unwrap();
        assert_eq!(known_others(&config, &peers), ["h:2", "h:3"]);
        peers.record_start(2, 7, 0, 1, "h:2").unwrap();
        peers.record_start(4, 8, 0, 1, "h:4").unwrap();
        assert_eq!(known_others(&config, &peers), ["h:2", "h:3", "h:4"]);
    }

    fn identified(cluster_id: u64, known_incarnation: u64) -> IdentifiedPeer {
        let response = IdentifyResponse {
            cluster_id,
            known_incarnation,
            ..Default::default()
        };
        IdentifiedPeer {
            addr: "h:2".into(),
            response,
        }
    }

    #[test]
    fn a_wiped_directory_is_rejected_with_the_next_commands() {
        let identity = Identity {
            cluster_id: 7,
            node_id: 1,
            incarnation: 5,
            name: "n1".into(),
        };
        assert!(check(&identity, &identified(0, 0)).is_ok());
        assert!(check(&identity, &identified(7, 5)).is_ok());
        let error = check(&identity, &identified(7, 4)).unwrap_err();
        assert!(
            matches!(
                error,
                BootstrapError::Wiped {
                    id: 1,
                    known: 4,
                    ours: 5,
                    ..
                }
            ),
            "{error}"
        );
        let text = error.to_string();
        assert!(
            text.contains("kvctl member remove n1") && text.contains("kvctl member add"),
            "{text}"
        );
    }
}
