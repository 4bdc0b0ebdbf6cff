//! Goal: both ports reject clients without a valid certificate. Operators can replace certificates during
//! load. Connections that never complete a handshake do not block other clients.
//! Method: clients with each kind of invalid certificate; clients that connect for every request while all
//! certificates and the CA are replaced; a member of another cluster; more silent connections than a node
//! accepts.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_api::peer::{IdentifyRequest, VoteRequest};
use nezha_api::v1::Consistency;
use nezha_client::{Client, ClientOptions, ConnectorOptions, Dialer};
use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::{Cluster, Node, block_on, eventually, tls};
use nezha_transport::{Authority, CertificateFiles, ClusterCertificates, IssuedCertificate};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::harness::membership::wait_logged;

const PATIENCE: Duration = Duration::from_secs(20);
/// A rejection is immediate; only a hanging handshake takes longer.
const REJECTION_PATIENCE: Duration = Duration::from_secs(5);
const GROWTH_MAX: u64 = 64 << 20;

fn certificates() -> &'static ClusterCertificates {
    tls::certificates().expect("the cluster has enabled TLS")
}

/// Client options with `certificate`, or without one.
fn client_options(dir: &Path, certificate: Option<&IssuedCertificate>) -> ConnectorOptions {
    let name = format!("{:?}", SystemTime::now());
    ConnectorOptions {
        client_cert: certificate.map(|certificate| certificate.write(dir, &name).unwrap()),
        ..certificates().client_options()
    }
}

fn connect(address: &str, dialer: &Dialer) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    dialer.lazy(endpoint.connect_timeout(Duration::from_secs(2)))
}

#[test]
#[ignore = "slow"]
fn each_port_rejects_invalid_certificates_with_the_cause() {
    let mut cluster = Cluster::new(1);
    let ca = certificates().ca();
    let dir = cluster.root().to_owned();
    let revoked = ca.issue("revoked", &[]).unwrap();
    let list = dir.join("revoked.pem");
    ca.revoke(&[&revoked], &list).unwrap();
    for option in ["client-crl-file", "peer-crl-file"] {
        cluster.nodes[0]
            .extra
            .push(format!("--{option}={}", list.display()));
    }
    cluster.start_all();
    block_on(cluster.wait_serving());
    // Regression: the health check of a service did not accept the scheme that an endpoint may have.
    let endpoint = format!("https://{}", cluster.nodes[0].client);
    let (code, _, err) = kvctl(false, &["--endpoints", &endpoint, "health", "--service"]);
    assert_eq!(code, 0, "{err}");
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    let foreign = Authority::new("another CA")
        .unwrap()
        .issue("client", &[])
        .unwrap();
    let expired = ca.issue_until("client", &[], yesterday).unwrap();
    for (certificate, cause) in [
        (None, "requires a client certificate"),
        (Some(&foreign), "not from a CA that the server trusts"),
        (Some(&expired), "expired"),
        (Some(&revoked), "revoked"),
    ] {
        let options = client_options(&dir, certificate);
        let dialer = Dialer::with_tls_options(options.clone()).unwrap();
        let node = &cluster.nodes[0];
        block_on(async {
            let call = async {
                let mut peer = PeerServiceClient::new(connect(&node.peer, &dialer));
                peer.identify(IdentifyRequest::default()).await
            };
            let answer = tokio::time::timeout(REJECTION_PATIENCE, call).await.expect(cause);
            let status = answer.expect_err(cause);
            assert!(nezha_api::errors::is_connect_error(&status), "{status:?}");
        });
        // kvctl prints the cause, and knows that nothing was written.
        let mut args = vec!["--endpoints", &node.client, "--timeout", "2s"];
        if let Some(CertificateFiles { cert, key }) = &options.client_cert {
            args.extend(["--cert", cert.to_str().unwrap(), "--key", key.to_str().unwrap()]);
        }
        args.extend(["put", "key", "value"]);
        let (code, _, err) = kvctl(certificate.is_none(), &args);
        assert_eq!(code, 3, "{err}");
        assert!(
            err.contains(cause) && err.contains("nothing was changed"),
            "{err}"
        );
    }
}

/// Runs kvctl, with the environment of the test cluster unless it is `anonymous`.
fn kvctl(anonymous: bool, args: &[&str]) -> (i32, String, String) {
    let mut args = args.to_vec();
    let ca = certificates()
        .client_options()
        .trusted_ca_file
        .unwrap()
        .display()
        .to_string();
    if anonymous {
        let line = format!(
            "unset KVCTL_CERT KVCTL_KEY; exec {} \"$@\"",
            program("kvctl").display()
        );
        let shell = [&["-c", &line, "kvctl", "--cacert", &ca][..], &args].concat();
        return run(Path::new("/bin/sh"), &shell, PATIENCE);
    }
    args.extend(["--cacert", &ca]);
    run(&program("kvctl"), &args, PATIENCE)
}

#[test]
#[ignore = "slow"]
fn a_side_without_tls_gets_an_error_with_the_next_step() {
    let secure = Cluster::serving(1);
    let plaintext = Cluster::new(1).plaintext().start_and_serve();
    let put = |endpoint: &str, tls: bool| {
        let unset = "unset KVCTL_CACERT KVCTL_CERT KVCTL_KEY; ";
        let line = format!(
            "{}exec {} --endpoints {endpoint} --timeout 2s put a b",
            if tls { "" } else { unset },
            program("kvctl").display()
        );
        let (code, _, err) = run(Path::new("/bin/sh"), &["-c", &line], PATIENCE);
        (code, err)
    };
    let (code, err) = put(&secure.nodes[0].client, false);
    assert_eq!(code, 3, "{err}");
    assert!(
        err.contains("the server requires TLS; set its CA with --cacert"),
        "{err}"
    );
    let (code, err) = put(&plaintext.nodes[0].client, true);
    assert_eq!(code, 3, "{err}");
    assert!(err.contains("the server does not use TLS on this port"), "{err}");
    assert_eq!(put(&plaintext.nodes[0].client, false).0, 0);
}

/// Writes and reads a key with a new connection for each round, until `stop` is set. Returns the number of
/// rounds.
async fn load(endpoints: &[String], dialer: &Dialer, stop: &AtomicBool) -> u64 {
    let mut rounds = 0;
    while !stop.load(Ordering::Relaxed) {
        rounds += 1;
        let options = ClientOptions {
            dialer: dialer.clone(),
            // The client connects again if only one of its own files was replaced.
            timeout: PATIENCE,
            ..ClientOptions::default()
        };
        let client = Client::connect(endpoints, options).unwrap();
        let value = rounds.to_string();
        client.put("rotated", value.clone()).await.unwrap();
        let got = client
            .get_versioned("rotated", Consistency::Linearizable)
            .await
            .unwrap();
        assert_eq!(got.found.unwrap().value, value);
    }
    rounds
}

/// Regression: `kvctl status` reported a healthy cluster although two members could not reach the third one.
#[test]
#[ignore = "slow"]
fn the_status_names_members_that_cannot_reach_each_other() {
    let mut cluster = Cluster::serving(3);
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    let (host, _) = cluster.nodes[2].peer.rsplit_once(':').unwrap();
    let expired = certificates().ca().issue_until("n3", &[host], yesterday).unwrap();
    let CertificateFiles { cert, key } = expired.write(cluster.root(), "expired").unwrap();
    cluster.nodes[2].kill();
    cluster.nodes[2].extra = vec![
        format!("--peer-cert-file={}", cert.display()),
        format!("--peer-key-file={}", key.display()),
    ];
    cluster.nodes[2].start();
    let endpoint = cluster.nodes[0].client.clone();
    block_on(eventually("a status with the cause", PATIENCE, || async {
        let (code, out, _) = kvctl(false, &["--endpoints", &endpoint, "status"]);
        let is_complete = out.contains(") has been unreachable from")
            && out.contains("the certificate of the server has expired")
            && out.contains("the certificate of the peer port has expired");
        if code == 6 && is_complete {
            Ok(())
        } else {
            Err(out)
        }
    }));
}

#[test]
#[ignore = "slow"]
fn certificates_and_ca_are_replaced_during_load_without_a_failed_request() {
    let mut cluster = Cluster::new(3).steady();
    let (dir, staging) = (cluster.root().join("used"), cluster.root().join("new"));
    let old = ClusterCertificates::create(&dir).unwrap();
    let new = ClusterCertificates::create(&staging).unwrap();
    let issue = |certificates: &ClusterCertificates, node: &Node| {
        let (host, _) = node.client.rsplit_once(':').unwrap();
        certificates.node_options(&node.name, host).unwrap()
    };
    for node in &mut cluster.nodes {
        node.tls = issue(&old, node);
    }
    cluster.start_all();
    let trust = |authorities: &[&ClusterCertificates]| {
        let pem: Vec<String> = authorities
            .iter()
            .map(|certificates| certificates.ca().pem())
            .collect();
        std::fs::write(staging.join("ca.pem"), pem.concat()).unwrap();
        std::fs::rename(staging.join("ca.pem"), dir.join("ca.pem")).unwrap();
    };
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.client.clone()).collect();
    let dialer = Dialer::with_tls_options(old.client_options()).unwrap();
    let stop = AtomicBool::new(false);
    // Files are read at most once per second.
    let used = || tokio::time::sleep(Duration::from_millis(1500));
    block_on(async {
        eventually("a leader", PATIENCE, || async {
            let options = ClientOptions {
                dialer: dialer.clone(),
                ..ClientOptions::default()
            };
            let client = Client::connect(&endpoints, options).unwrap();
            client
                .get_versioned("x", Consistency::Linearizable)
                .await
                .map_err(|e| e.to_string())
        })
        .await;
        let replace = async {
            trust(&[&old, &new]);
            used().await;
            for _ in 0..5 {
                for node in &cluster.nodes {
                    issue(&new, node);
                }
                new.ca()
                    .issue("client", &[])
                    .unwrap()
                    .write(&staging, "client")
                    .unwrap();
                for file in std::fs::read_dir(&staging).unwrap() {
                    let file = file.unwrap();
                    std::fs::rename(file.path(), dir.join(file.file_name())).unwrap();
                }
                used().await;
            }
            trust(&[&new]);
            // The members close their connections with the old certificates.
            tokio::time::sleep(nezha_transport::REJECTION_GRACE).await;
            used().await;
            stop.store(true, Ordering::Relaxed);
        };
        let (rounds, ()) = tokio::join!(load(&endpoints, &dialer, &stop), replace);
        assert!(rounds > 10, "{rounds}");
    });
    for node in &mut cluster.nodes {
        let log = node.process().log();
        assert!(!log.contains("TLS handshake failed"), "{log}");
    }
    // A restarted member connects to the others with the new certificates.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    block_on(async {
        let status = || async {
            let channel = connect(&endpoints[0], &dialer);
            let mut service =
                nezha_api::v1::maintenance_service_client::MaintenanceServiceClient::new(channel);
            let status = service
                .status(nezha_api::v1::StatusRequest { check_service: true })
                .await;
            let status = status.map_err(|status| status.to_string())?.into_inner();
            let problem = status.read_error;
            if status.ready && problem.is_empty() {
                Ok(())
            } else {
                Err(problem)
            }
        };
        eventually("the restarted member to serve", PATIENCE, status).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_member_of_another_cluster_with_the_same_ca_is_rejected() {
    let mut cluster = Cluster::serving(1);
    let mut other = Cluster::new(1);
    // Its list contains a member of the first cluster.
    let own = other.nodes[0].peer.clone();
    let foreign = cluster.nodes[0].peer.clone();
    other.nodes[0].name = "n2".into();
    other.nodes[0].origin = vec!["--initial-cluster".into(), format!("n1={foreign},n2={own}")];
    other.nodes[0].start();
    block_on(async {
        // The node waits, because a name can lead to another cluster for some seconds.
        wait_logged(&other.nodes[0], "has another --initial-cluster").await;
        assert!(!other.nodes[0].dir.join("IDENTITY").exists());
        // Requests without the identity of a member: of Raft, and a forwarded write.
        let channel = connect(&foreign, &tls::dialer());
        let vote = PeerServiceClient::new(channel.clone())
            .vote(VoteRequest::default())
            .await;
        assert_eq!(vote.unwrap_err().code(), tonic::Code::InvalidArgument);
        let put = nezha_api::v1::PutRequest::default();
        let put = nezha_api::v1::kv_service_client::KvServiceClient::new(channel)
            .put(put)
            .await;
        assert!(put.unwrap_err().message().contains("this is a peer port"));
        cluster.wait_serving().await;
    });

    // With a list of names, such a certificate does not even reach the service.
    cluster.nodes[0].stop();
    cluster.nodes[0].extra.push("--peer-cert-allowed-cn=n1".into());
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let stranger = client_options(
            cluster.root(),
            Some(&certificates().ca().issue("other", &[]).unwrap()),
        );
        let member = client_options(
            cluster.root(),
            Some(&certificates().ca().issue("n1", &[]).unwrap()),
        );
        for (options, is_allowed) in [(stranger, false), (member, true)] {
            let dialer = Dialer::with_tls_options(options).unwrap();
            let mut peer = PeerServiceClient::new(connect(&foreign, &dialer));
            let identified = peer.identify(IdentifyRequest::default()).await;
            assert_eq!(identified.is_ok(), is_allowed, "{identified:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn silent_connections_and_half_handshakes_exclude_no_client() {
    let mut cluster = Cluster::new(1);
    // Leaves 384 connections for clients.
    cluster.nodes[0].wrap = ["prlimit", "--nofile=1024:1024"].map(String::from).into();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let before = cluster.nodes[0].process().resident_bytes().unwrap();
        let mut connections = Vec::new();
        let client_hello = [0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03];
        for n in 0..1500 {
            let mut stream = TcpStream::connect(&cluster.nodes[0].client).await.unwrap();
            if n % 2 == 0 {
                // The connection may be closed already.
                let _ = stream.write_all(&client_hello).await;
            }
            connections.push(stream);
            if n % 100 == 99 {
                let started = Instant::now();
                cluster.nodes[0].conn().put("flood/served", "yes").await.unwrap();
                assert!(started.elapsed() < REJECTION_PATIENCE, "{:?}", started.elapsed());
            }
        }
        let after = cluster.nodes[0].process().resident_bytes().unwrap();
        let growth = after.saturating_sub(before);
        println!(
            "{} KiB resident, {} KiB after 1500 connections",
            before >> 10,
            after >> 10
        );
        assert!(growth < GROWTH_MAX, "{growth} bytes");
    });
}

/// Regression: plain `cargo test` runs several tests in one process. A cluster then replaced the files with
/// which a cluster in another network namespace was starting.
#[test]
fn clusters_with_the_same_addresses_keep_their_certificates() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let read = |options: &[String]| {
        let files = options.iter().map(|option| option.split_once('=').unwrap().1);
        Vec::from_iter(files.map(|file| std::fs::read_to_string(file).unwrap()))
    };
    let before = read(&node.tls);
    let (host, _) = node.client.rsplit_once(':').unwrap();
    tls::node_options(&node.name, host).unwrap();
    assert_eq!(read(&node.tls), before);
}
