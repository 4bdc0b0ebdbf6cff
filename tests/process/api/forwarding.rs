//! Goal: the router knows each method of both APIs, and a follower serves only those that need no leader.
//! Method: the test sends an empty request to each method of the .proto files, with and without forwarding.

use etcd_client::{Client, Compare, CompareOp, DeleteOptions, PutOptions, Txn, TxnOp, TxnOpResponse};
use nezha_api::codec::SizedCodec;
use nezha_api::etcd::DefragmentResponse;
use nezha_api::v1::StatusRequest;
use nezha_api::v1::maintenance_service_client::MaintenanceServiceClient;
use nezha_client::Dialer;
use nezha_jepsen::cluster::{Cluster, Conn, Node, SERVING_PATIENCE, assert_refused, block_on, eventually};
use prost::Message;
use prost_reflect::DescriptorPool;
use rustix::process::Signal;
use tonic::client::Grpc;
use tonic::{Code, Request, Status};

async fn call<A: Message + Default + 'static>(
    node: &Node,
    path: &str,
    no_forward: &str,
) -> Result<A, Status> {
    let mut request = Request::new(());
    let metadata = request.metadata_mut();
    metadata.insert("nezha-no-forward", no_forward.parse().unwrap());
    metadata.insert("hasleader", "true".parse().unwrap());
    let mut grpc = Grpc::new(node.conn().channel());
    grpc.ready().await.unwrap();
    let response = grpc.unary(request, path.parse().unwrap(), SizedCodec::default());
    Ok(response.await?.into_inner())
}

/// Whether each member serves an empty request itself.
fn is_local(path: &str) -> bool {
    let services = [
        "Maintenance",
        "OutcomeService",
        "PipelineService",
        "etcdserverpb.Cluster/MemberList",
    ];
    let reads = [
        "/Get",
        "/Scan",
        "/ListChildren",
        "/BatchGet",
        "/BatchWrite",
        "KvService/DeleteRange",
        "/Range",
        "/RangeStream",
        "/Txn",
        "/Versions",
        "/RevisionAt",
        "/GetTime",
    ];
    let backup_reads = ["/GetPosition", "/ReadSnapshot", "/ReadLog"];
    let auth_reads = [
        "/Authenticate",
        "/AuthStatus",
        "/UserGet",
        "/UserList",
        "/RoleGet",
        "/RoleList",
        "/Can",
    ];
    services.iter().any(|service| path.contains(service)) && !path.ends_with("/Alarm")
        || reads
            .iter()
            .chain(&auth_reads)
            .chain(&backup_reads)
            .any(|read| path.ends_with(read))
}

fn needs_leader(result: &Result<(), Status>) -> bool {
    let text = result.as_ref().err().map_or("", Status::message);
    text.contains("is not the leader") || text.contains("no leader")
}

#[test]
#[ignore = "slow"]
fn each_method_is_served_by_the_right_member() {
    let cluster = Cluster::serving_steadily(3);
    let mut paths = Vec::new();
    for service in DescriptorPool::decode(nezha_api::FILE_DESCRIPTOR_SET)
        .unwrap()
        .services()
    {
        paths.extend(
            service
                .methods()
                .map(|method| format!("/{}/{}", service.full_name(), method.name())),
        );
    }
    // These calls may wait without an end. `watches.rs` and `tests/e2e/etcd/` make them at followers.
    paths.retain(|path| !path.ends_with("/Watch") && !path.starts_with("/v3electionpb."));
    assert!(paths.len() > 40, "{paths:?}");
    // This call changes the leader, so it comes last.
    paths.sort_by_key(|path| path.ends_with("/LeaderTransfer"));
    block_on(async {
        let follower = (cluster.leader().await + 1) % 3;
        let id = cluster.status(follower).await.header.unwrap().node_id;
        let follower = &cluster.nodes[follower];
        // This type decodes the header of each response of etcd.
        for method in [
            "KV/Txn",
            "Lease/LeaseGrant",
            "Lease/LeaseKeepAlive",
            "Maintenance/Alarm",
        ] {
            let response: DefragmentResponse = call(follower, &format!("/etcdserverpb.{method}"), "0")
                .await
                .unwrap();
            let header = response.header.unwrap();
            assert_eq!((header.member_id, header.revision), (id, 1), "{method}");
        }
        for path in &paths {
            let alone = call(follower, path, "1").await;
            assert_eq!(needs_leader(&alone), !is_local(path), "{path}: {alone:?}");
            let forwarded = call(follower, path, "0").await;
            assert!(!needs_leader(&forwarded), "{path}: {forwarded:?}");
            assert_ne!(
                forwarded.err().map(|status| status.code()),
                Some(Code::Unimplemented),
                "{path}"
            );
        }
    });
}

/// Regression: the client port ran `Join`, and believed a header that said that a member had forwarded the
/// call.
#[test]
#[ignore = "slow"]
fn the_port_states_where_a_call_comes_from() {
    let cluster = Cluster::new(3).steady().plaintext().start_and_serve();
    block_on(async {
        let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
        let call = async |address: &str, path: &str| {
            let mut request = Request::new(());
            let claim = "1".parse().unwrap();
            request.metadata_mut().insert("nezha-forwarded", claim);
            let mut grpc = Grpc::new(Conn::to(address, &Dialer::default()).channel());
            grpc.ready().await.unwrap();
            let codec = SizedCodec::<(), ()>::default();
            let response = grpc.unary(request, path.parse().unwrap(), codec).await;
            response.map_or_else(|status| status.code(), |_| Code::Ok)
        };
        let join = "/nezha.peer.v1.JoinService/Join";
        let members = "/nezha.v1.ClusterService/MemberList";
        let leases = "/nezha.v1.LeaseService/List";
        for (address, path, expected) in [
            (&follower.client, join, Code::Unimplemented),
            (
                &follower.client,
                "/nezha.peer.v1.LeaseService/Renew",
                Code::Unimplemented,
            ),
            (
                &follower.client,
                "/nezha.peer.v1.HealthService/CheckLeader",
                Code::Unimplemented,
            ),
            // Despite the header, the follower forwards the call.
            (&follower.client, leases, Code::Ok),
            // A node that is not a member may only find the members, and ask to join.
            (&follower.peer, members, Code::Ok),
            (&follower.peer, join, Code::FailedPrecondition),
            (&follower.peer, leases, Code::Unimplemented),
        ] {
            assert_eq!(call(address, path).await, expected, "{path} at {address}");
        }
    });
}

/// The shared stream discards a large response, and the follower then repeats the call.
#[test]
#[ignore = "slow"]
fn a_forwarded_write_with_a_large_response_runs_once() {
    let cluster = Cluster::new(3).steady().plaintext().start_and_serve();
    block_on(async {
        let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
        let mut etcd = Client::connect([&follower.client], None).await.unwrap();
        let value = vec![7; 20 << 10];
        let put = |options| TxnOp::put("key", value.clone(), options);
        let get = TxnOp::get("key", None);
        let previous = PutOptions::new().with_prev_key();
        let if_absent = Txn::new().when([Compare::version("key", CompareOp::Equal, 0)]);
        let create = if_absent
            .and_then([put(None)])
            .or_else([get.clone(), get.clone()]);
        assert!(etcd.txn(create.clone()).await.unwrap().succeeded());
        for (txn, version) in [
            (create, 1),
            (Txn::new().and_then([put(None), get.clone(), get]), 2),
            (Txn::new().and_then([put(Some(previous.clone()))]), 2),
        ] {
            let returned = match etcd.txn(txn).await.unwrap().op_responses().pop().unwrap() {
                TxnOpResponse::Get(range) => range.kvs()[0].clone(),
                TxnOpResponse::Put(mut put) => put.take_prev_key().unwrap(),
                other => panic!("{other:?}"),
            };
            assert_eq!(
                (returned.version(), returned.value().len()),
                (version, value.len())
            );
        }
        let large = value.repeat(2);
        etcd.put("key", large.clone(), None).await.unwrap();
        let put = etcd.put("key", "small", Some(previous)).await.unwrap();
        assert_eq!(put.prev_key().unwrap().version(), 4);
        etcd.put("key", large, None).await.unwrap();
        let deleted = etcd
            .delete("key", Some(DeleteOptions::new().with_prev_key()))
            .await;
        assert_eq!(deleted.unwrap().prev_kvs()[0].version(), 6);
    });
}

/// Regression: relayed calls to a hung member took all slots of the calls to the leader.
#[test]
#[ignore = "slow"]
fn calls_for_a_hung_member_block_no_write() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let hung = (leader + 1) % 3;
        let hung_id = cluster.status(hung).await.header.unwrap().node_id;
        let follower = cluster.nodes[(leader + 2) % 3].conn();
        follower.put_surely("key", "before").await;
        cluster.nodes[hung].process().signal(Signal::STOP);
        // Repeats, because a slow disk can also delay the puts until the relayed calls fail.
        eventually("puts during relayed calls", SERVING_PATIENCE, || async {
            let mut relayed = tokio::task::JoinSet::new();
            for _ in 0..300 {
                let mut client = MaintenanceServiceClient::new(follower.channel());
                let mut request = Request::new(StatusRequest::default());
                request.metadata_mut().insert("nezha-to", hung_id.into());
                relayed.spawn(async move { client.status(request).await });
            }
            // The first puts may overtake the relayed calls.
            for _ in 0..3 {
                follower.put_surely("key", "after").await;
            }
            match relayed.try_join_next() {
                None => Ok(()),
                Some(ended) => Err(format!("the puts have waited for {ended:?}")),
            }
        })
        .await;
    });
}

/// Regression: a member's name in `nezha-to` counted as no id, so the call ran on the wrong member.
#[test]
fn a_malformed_addressee_is_refused() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let conn = cluster.nodes[0].conn();
        for (name, id) in [("nezha-to", "n2"), ("nezha-to", ""), ("nezha-cluster-id", "3fa9")] {
            let mut request = Request::new(nezha_api::v1::GcPauseRequest {});
            request.metadata_mut().insert(name, id.parse().unwrap());
            let paused = MaintenanceServiceClient::new(conn.channel())
                .gc_pause(request)
                .await;
            let error = assert_refused(paused, Code::InvalidArgument, "INVALID_REQUEST");
            assert_eq!(error.violations[0].0, name);
        }
        assert!(!conn.gc_status().await.unwrap().paused);
    });
}
