//! Goal: the output of `kvd certs` is enough for a closed cluster, kvd refuses an open peer port, and no
//! connection outlives its certificate.
//! Method: a cluster with the printed options; connections to every port while certificates become invalid.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, block_on, eventually, tls};
use nezha_transport::{Authority, CertificateFiles, ConnectorOptions, Http2Stream, TlsConnector};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::harness::membership::wait_logged;

/// Shorter than the timeout of a connection without progress, which would also close it.
const PATIENCE: Duration = Duration::from_secs(30);

fn host(address: &str) -> &str {
    address.rsplit_once(':').unwrap().0
}

fn certs(dir: &Path, args: &[&str]) -> (i32, String, String) {
    run(
        &kvd(),
        &[&["certs", "--dir", dir.to_str().unwrap()], args].concat(),
        PATIENCE,
    )
}

/// Returns the options that `kvd certs` has printed for `holder`.
fn printed<'a>(out: &'a str, holder: &str) -> Vec<&'a str> {
    let (_, rest) = out.split_once(&format!("{holder}:\n")).expect(out);
    rest.lines().next().unwrap().split_whitespace().collect()
}

/// Connects with the files `NAME.pem`, `NAME-key.pem` and `ca.pem` of `dir`.
async fn connect(address: &str, dir: &Path, name: &str) -> std::io::Result<Http2Stream> {
    let connector = TlsConnector::new(ConnectorOptions {
        trusted_ca_file: Some(dir.join("ca.pem")),
        client_cert: Some(CertificateFiles::in_dir(dir, name)),
        ..ConnectorOptions::default()
    })?;
    connector
        .connect(TcpStream::connect(address).await?, host(address))
        .await
}

async fn closes(mut stream: impl AsyncRead + Unpin, patience: Duration) -> bool {
    timeout(patience, stream.read_to_end(&mut Vec::new()))
        .await
        .is_ok()
}

#[test]
#[ignore = "slow"]
fn the_printed_options_start_a_cluster_in_which_users_are_not_members() {
    let mut cluster = Cluster::new(2);
    let dir = cluster.root().join("certs");
    let read = |file: &str| std::fs::read(dir.join(file)).unwrap();
    // Each run adds a member to the same CA.
    for node in &mut cluster.nodes {
        let (code, out, err) = certs(&dir, &[&format!("{}={}", node.name, host(&node.peer))]);
        assert_eq!(code, 0, "{err}");
        node.tls = printed(&out, &node.name).into_iter().map(String::from).collect();
    }
    cluster.start_all();
    let node = &cluster.nodes[0];
    let (ca, old) = (read("ca.pem"), read("members/n1.pem"));
    let renewed = format!("n1={}", host(&node.peer));
    block_on(wait_logged(node, "listening"));
    let (_, out, _) = certs(&dir, &[&renewed, "root=localhost", "--user=n2"]);
    assert_eq!(read("ca.pem"), ca);
    assert_ne!(read("members/n1.pem"), old);
    for key in ["ca-key.pem", "members/n1-key.pem", "users/root-key.pem"] {
        assert_eq!(
            dir.join(key).metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    let put = [printed(&out, "user root"), vec!["put", "key", "value"]].concat();
    block_on(async {
        eventually("a write", PATIENCE, || async {
            let (code, _, err) = node.kvctl(&put);
            if code == 0 { Ok(()) } else { Err(err) }
        })
        .await;
        for (name, is_member) in [("users/root", false), ("users/n2", false), ("members/root", true)] {
            connect(&node.client, &dir, name).await.unwrap();
            assert_eq!(connect(&node.peer, &dir, name).await.is_ok(), is_member, "{name}");
        }
    });
}

#[test]
fn certs_refuses_invalid_names_and_never_replaces_a_ca() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    for arg in [
        "--user=nezha-member",
        "--user=root-key",
        "--user=../ca",
        "n1",
        "n1=a:1",
        "n1=a,n2=b",
    ] {
        assert_eq!(certs(dir, &[arg]).0, 2, "{arg}");
    }
    let (ca, other) = (Authority::new("CA").unwrap(), Authority::new("CA").unwrap());
    let refuses = |days: &str, cause: &str| {
        let (code, _, err) = certs(dir, &["--days", days]);
        assert!(code == 1 && err.contains(cause), "{err}");
    };
    std::fs::write(dir.join("ca.pem"), ca.pem()).unwrap();
    refuses("30", "ca-key.pem");
    std::fs::write(dir.join("ca-key.pem"), other.key_pem()).unwrap();
    refuses("30", "does not belong");
    std::fs::write(dir.join("ca-key.pem"), ca.key_pem()).unwrap();
    refuses("400", "expires before");
    assert_eq!(certs(dir, &["--days=30"]).0, 0);
    assert_eq!(std::fs::read_to_string(dir.join("ca.pem")).unwrap(), ca.pem());
}

#[test]
fn a_peer_port_beyond_loopback_needs_certificates_or_insecure() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    node.extra = vec![
        "--listen-peer=0.0.0.0:0".into(),
        format!("--advertise-peer={}", node.peer),
    ];
    let mut without_ca = node.tls.clone();
    without_ca.retain(|option| !option.starts_with("--peer-trusted-ca-file"));
    for options in [
        without_ca,
        vec!["--auto-tls".into()],
        vec!["--peer-auto-tls".into()],
    ] {
        node.tls = options;
        node.start();
        let (code, log) = node.ends();
        assert!(
            code == 2 && log.contains("kvd certs") && log.contains("--insecure"),
            "{log}"
        );
        assert!(!node.dir.exists());
    }
    node.env.push(("KVD_INSECURE".into(), "true".into()));
    node.start();
    block_on(wait_logged(node, "use it only in a trusted network"));
}

/// etcd has skipped revocation lists on one port (GHSA-3wh4-j44w-pg92), and had no timeout for handshakes
/// (GHSA-6vch-q96h-7gc3).
#[test]
#[ignore = "slow"]
fn each_port_closes_unfinished_handshakes_and_connections_with_invalid_certificates() {
    let cluster = Cluster::new(1);
    let dir = &cluster.root().to_owned();
    let ca = tls::certificates().unwrap().ca();
    let (trusted, list) = (dir.join("ca.pem"), dir.join("list.pem"));
    let removed = Authority::new("removed CA").unwrap();
    std::fs::write(&trusted, ca.pem() + &removed.pem()).unwrap();
    ca.revoke(&[], &list).unwrap();
    let ports = [7379, 7380, 7381, 7382].map(|port| format!("{}:{port}", host(&cluster.nodes[0].peer)));
    let cluster = cluster.with_options(&[
        &format!("--listen-etcd={}", ports[2]),
        &format!("--listen-metrics-urls=https://{}", ports[3]),
        &format!("--trusted-ca-file={}", trusted.display()),
        &format!("--peer-trusted-ca-file={}", trusted.display()),
        &format!("--client-crl-file={}", list.display()),
        &format!("--peer-crl-file={}", list.display()),
    ]);
    let cluster = cluster.start_and_serve();
    let revoked = ca.issue("app", &[]).unwrap();
    revoked.write(dir, "revoked").unwrap();
    ca.issue("app", &[]).unwrap().write(dir, "valid").unwrap();
    removed
        .issue("app", &[])
        .unwrap()
        .write(dir, "untrusted")
        .unwrap();
    let soon = SystemTime::now() + Duration::from_secs(7);
    ca.issue_until("app", &[], soon)
        .unwrap()
        .write(dir, "expired")
        .unwrap();
    block_on(async {
        let (mut unfinished, mut open) = (Vec::new(), Vec::new());
        for port in &ports {
            let mut stream = TcpStream::connect(port).await.unwrap();
            stream.write_all(&[0x16, 0x03, 0x01]).await.unwrap();
            unfinished.push(closes(stream, PATIENCE));
        }
        // The port for metrics asks for no certificate.
        for name in ["expired", "revoked", "untrusted", "valid"] {
            for port in &ports[..3] {
                open.push((name, port, connect(port, dir, name).await.unwrap()));
            }
        }
        std::fs::write(&trusted, &ca.pem()[..100]).unwrap();
        wait_logged(&cluster.nodes[0], "invalid certificate files").await;
        std::fs::write(&trusted, ca.pem()).unwrap();
        ca.revoke(&[&revoked], &list).unwrap();
        for (name, port, stream) in open {
            let is_invalid = name != "valid";
            let patience = if is_invalid {
                PATIENCE
            } else {
                Duration::from_millis(100)
            };
            assert_eq!(closes(stream, patience).await, is_invalid, "{name} at {port}");
            assert_eq!(
                connect(port, dir, name).await.is_err(),
                is_invalid,
                "{name} at {port}"
            );
        }
        assert_eq!(join_all(unfinished).await, [true; 4]);
    });
}

#[test]
#[ignore = "slow"]
fn the_leader_stops_replicating_to_a_member_with_a_revoked_certificate() {
    let mut cluster = Cluster::new(3).steady();
    let ca = tls::certificates().unwrap().ca();
    let list = cluster.root().join("list.pem");
    let revoked = ca.issue("n3", &[host(&cluster.nodes[2].peer)]).unwrap();
    let CertificateFiles { cert, key } = revoked.write(cluster.root(), "revoked").unwrap();
    ca.revoke(&[], &list).unwrap();
    for (i, option, file) in [
        (0, "crl", &list),
        (1, "crl", &list),
        (2, "cert", &cert),
        (2, "key", &key),
    ] {
        cluster.nodes[i]
            .extra
            .push(format!("--peer-{option}-file={}", file.display()));
    }
    let cluster = cluster.start_and_serve();
    block_on(async {
        if cluster.leader().await == 2 {
            cluster.transfer_leader(2, 0).await;
        }
        let (writer, excluded) = (cluster.nodes[0].conn(), cluster.nodes[2].conn());
        writer.put_surely("secret", "old").await;
        cluster.wait_caught_up().await;
        ca.revoke(&[&revoked], &list).unwrap();
        eventually("a write that n3 does not receive", PATIENCE, || async {
            let value = format!("{:?}", SystemTime::now());
            writer.put_surely("secret", value.clone()).await;
            sleep(Duration::from_secs(1)).await;
            let has_received = excluded.get_stale("secret").await.unwrap().value == value;
            if has_received { Err(value) } else { Ok(()) }
        })
        .await;
    });
}
