//! Goal: a member serves clients on a Unix socket, also after a crash, and replaces no file of another owner.
//! Method: a gRPC client connects to the path in `--listen-etcd`.

use nezha_api::etcd::maintenance_client::MaintenanceClient;
use nezha_api::etcd::{DowngradeInfo, StatusRequest};
use nezha_jepsen::cluster::{Cluster, block_on};

#[test]
fn a_member_listens_on_a_unix_socket_and_replaces_only_an_unused_one() {
    // The path of a socket has at most 107 bytes.
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    let path = directory.path().join("socket");
    let address = format!("unix:{}", path.display());
    let option = format!("--listen-etcd={address}");
    let [mut owner, mut other] = [(); 2].map(|()| Cluster::new(1).plaintext().with_options(&[&option]));
    let mut assert_refused = || {
        other.start_all();
        let (code, log) = other.nodes[0].ends();
        assert!(
            code != 0 && log.contains(&address) && log.contains("in use"),
            "{log}"
        );
    };
    std::fs::write(&path, "a file").unwrap();
    assert_refused();
    std::fs::remove_file(&path).unwrap();
    for _ in 0..2 {
        owner = owner.start_and_serve();
        assert_refused();
        let status = block_on(async {
            let mut client = MaintenanceClient::connect(address.clone()).await.unwrap();
            client.status(StatusRequest {}).await.unwrap().into_inner()
        });
        assert_eq!(status.downgrade_info, Some(DowngradeInfo::default()));
        owner.kill_all();
    }
}
