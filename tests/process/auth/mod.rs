//! Users and permissions (I17). Each numbered test repeats a mistake that etcd has made.

mod audit;
mod identities;
mod isolated_follower;
mod key_rights;
mod method_table;
mod peer_port;
pub(crate) mod random_requests;
pub(crate) mod replicated_users;
pub(crate) mod session;
mod shared_threads;
mod status_page;
pub(crate) mod streams;
mod token_key;

use nezha_jepsen::cluster::{Cluster, block_on};
use serde_json::json;

use session::Session;

/// Starts `cluster`, enables authentication, and runs `body` with sessions of `root` and `alice` at the
/// leader. The user `alice` may read and write one prefix.
pub(crate) fn scenario<T>(
    cluster: Cluster,
    body: impl AsyncFnOnce(&mut Cluster, Session, Session) -> T,
) -> T {
    let mut cluster = cluster.start_and_serve();
    block_on(async {
        let leader = &cluster.nodes[cluster.leader().await];
        let mut root = Session::with_certificate(leader, "root");
        root.add_user("root").await;
        root.ok("Auth/UserGrantRole", json!({"user": "root", "role": "root"}))
            .await;
        root.add_user("alice").await;
        root.grant("alice", "READWRITE", "a/", "a0").await;
        root.ok("Auth/AuthEnable", "{}").await;
        if leader.tls.is_empty() {
            root = root.login("root").await;
        }
        let alice = Session::anonymous(leader).login("alice").await;
        body(&mut cluster, root, alice).await
    })
}
