//! Errors that prevent a node from joining or rejoining its cluster.

use thiserror::Error;

use nezha_raft::NodeId;
use nezha_store::data_dir::DataDirError;
use nezha_support::shell::{self, word};

/// Error that prevents a node from joining or rejoining its cluster. The messages contain the next step.
#[derive(Debug, Error)]
pub enum BootstrapError {
    /// The data directory belongs to another node, is corrupt, or cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data directory is new, and the configuration names no cluster.
    #[error(
        "{dir} is not a member's data directory yet. Next: to create a cluster, start all members with the \
         same --initial-cluster n1=HOST:PORT,... and the default --initial-cluster-state; to join a running \
         one, run `kvctl member add {name} ...` and start with --join PEER_ADDRESS"
    )]
    NoCluster {
        /// The value of `--data-dir`.
        dir: String,
        /// The `--name` of this node.
        name: String,
    },
    /// The cluster knows this id with another incarnation.
    #[error(
        "the data directory of {name} was wiped or replaced: its incarnation is {ours:016x}, but the member \
         at {by} has recorded {known:016x} for id {id}. {}",
        next_commands(name)
    )]
    Wiped {
        /// The `--name` of this node.
        name: String,
        /// The member id that this node would use.
        id: NodeId,
        /// Address of the member that has recorded another incarnation.
        by: String,
        /// The recorded incarnation.
        known: u64,
        /// Incarnation of this directory.
        ours: u64,
    },
    /// The data directory is an older copy.
    #[error(
        "{dir} is an older copy of the data directory of {name}: member {by} has recorded a later start, or \
         log entries that the copy lacks. Starting with it could lose acknowledged writes. {}",
        next_commands(name)
    )]
    OlderCopy {
        /// The `--name` of this member.
        name: String,
        /// The value of `--data-dir`.
        dir: String,
        /// Name of the member with the later record.
        by: String,
    },
    /// Another process runs with the same identity.
    #[error(
        "{name} already runs at {addr}, with another copy of {dir}; this start was refused. Next: start \
         copies only in a separate network. To move the member, stop it first, and then copy its data \
         directory again"
    )]
    AlreadyRunning {
        /// The `--name` of this member.
        name: String,
        /// The value of `--data-dir`.
        dir: String,
        /// Peer address of the other process.
        addr: String,
    },
    /// The cluster has removed this member.
    #[error(
        "{name} was removed from the cluster. Next: keep its data directory until `kvctl status` shows a \
         healthy majority. Then, with --auto-membership, start kvd again to rejoin. Otherwise, to add this \
         machine again, `kvctl member add NEWNAME --peer-addr HOST:PORT --client-addr HOST:PORT`, then start \
         kvd with --name NEWNAME, --join PEER_ADDRESS and an empty --data-dir"
    )]
    Removed {
        /// The `--name` of this member.
        name: String,
    },
    /// This node was a member before, but its data directory is empty.
    #[error(
        "{dir} is empty, but {name} (id {id}) has already received log entries: its data was lost. {}",
        next_commands(name)
    )]
    EmptyDataDir {
        /// The `--name` of this node.
        name: String,
        /// Its id in the member list.
        id: NodeId,
        /// The value of `--data-dir`.
        dir: String,
    },
    /// The cluster to join has no member with this name.
    #[error(
        "{name} is not a member of the cluster; members: {known}. Next: `{}`, then start this node again",
        member_add(name, peer, client, options)
    )]
    NotAdded {
        /// The `--name` of this node.
        name: String,
        /// Name and peer address of each member, separated by commas.
        known: String,
        /// The value of `--advertise-peer`.
        peer: String,
        /// The value of `--advertise-client`.
        client: String,
        /// Further options of `kvctl member add`, each after a space.
        options: &'static str,
    },
    /// This node was added by its peer address, and another member has its name.
    #[error("another member has the name {0}. Next: remove that member, or use another --name")]
    NameInUse(String),
    /// A member of etcd, with these peer URLs, has called this node as a member of its cluster.
    #[error(
        "the etcd at {0} has this node as a member, but kvd and etcd cannot form one cluster. Next: run etcd \
         here, or remove this member from etcd. To move the data, start a separate cluster and run `kvctl \
         import`: see docs/migration.md"
    )]
    EtcdCluster(String),
    /// This node was added with another address.
    #[error(
        "{name} was added with {what} {added}, but is configured with {stated}. Next: start it with \
         --{option} {added}"
    )]
    AddressMismatch {
        /// The `--name` of this node.
        name: String,
        /// "peer address" or "client address".
        what: &'static str,
        /// Address in the member list.
        added: String,
        /// Configured address.
        stated: String,
        /// Name of the option that sets the address, without the leading dashes.
        option: &'static str,
    },
    /// Only one of `kvctl member add` and this node has `--read-replica`.
    #[error(
        "{name} was added {added} --read-replica. Next: start it {added} this option, or run `kvctl member \
         remove {name}` and add it again"
    )]
    RoleMismatch {
        /// The `--name` of this node.
        name: String,
        /// "with" or "without".
        added: &'static str,
    },
    /// The node that creates the cluster has lost its log.
    #[error(
        "the Raft log of {name} was lost: it is empty, but the cluster of the member at {by} is already \
         running. {}",
        next_commands(name)
    )]
    LogLost {
        /// The `--name` of this node.
        name: String,
        /// Address of a running member.
        by: String,
    },
}

fn member_add(name: &str, peer: &str, client: &str, options: &str) -> String {
    let options = format!(
        " --peer-addr {} --client-addr {}{options}",
        word(peer),
        word(client)
    );
    shell::command("kvctl member add", &word(name), &options)
}

/// The next step for a node that lost its data.
fn next_commands(name: &str) -> String {
    let remove = shell::member_remove(name);
    format!(
        "Next: use the latest data directory of {name}, if it exists. Otherwise keep all data until `kvctl \
         status` shows a healthy majority without {name}. Then run `{remove}`, then `kvctl \
         member add NEWNAME --peer-addr HOST:PORT --client-addr HOST:PORT`, then start kvd with --name \
         NEWNAME, --join PEER_ADDRESS and an empty --data-dir. Without a majority, see \
         docs/operating/recovery.md"
    )
}
