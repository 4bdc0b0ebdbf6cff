//! Goal: the HTTP endpoints, the gRPC health service and the log tell whether a member serves, and why not.
//! Method: requests to a cluster that has lost its majority, and slow requests behind a paused majority.

use std::time::{Duration, Instant};

use futures::future::join_all;
use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, Node, block_on, eventually};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use crate::harness::membership::wait_logged;
use crate::harness::random::value_of;
use crate::integrity::corruption::active_log;

const PATIENCE: Duration = Duration::from_secs(30);
/// Status of `grpc.health.v1`.
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Sends bytes to `addr`, and returns the response up to the end of the connection.
async fn exchange(addr: &str, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut response = Vec::new();
    let _ = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut response))
        .await
        .unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

/// Returns status code and body.
pub async fn http(addr: &str, path: &str) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    let response = exchange(addr, request.as_bytes()).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.unwrap_or(0), body.to_owned())
}

/// Returns the sum of all series of a metric; `None` if there is none.
pub async fn metric(node: &Node, name: &str) -> Option<u64> {
    metric_at(&node.client, name).await
}

async fn metric_at(addr: &str, name: &str) -> Option<u64> {
    let (_, metrics) = http(addr, "/metrics").await;
    let series = metrics
        .lines()
        .filter(|line| line.split([' ', '{']).next() == Some(name));
    let values = series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64);
    values.reduce(|sum, value| sum + value)
}

async fn grpc_health(node: &Node, service: &str) -> Result<i32, String> {
    let service = service.to_owned();
    let checked = HealthClient::new(node.conn().channel())
        .check(HealthCheckRequest { service })
        .await;
    checked
        .map(|status| status.into_inner().status)
        .map_err(|status| status.to_string())
}

/// Starts three members with an additional port for metrics, and returns its addresses.
fn monitored(options: &[&str]) -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::new(3).with_options(options);
    let mut addrs = Vec::new();
    for node in &mut cluster.nodes {
        let addr = node.client.replace(":7379", ":2381");
        node.extra.push(format!("--listen-metrics-urls=http://{addr}"));
        addrs.push(addr);
    }
    (cluster.start_and_serve(), addrs)
}

#[test]
#[ignore = "slow"]
fn health_checks_are_truthful_with_and_without_a_majority() {
    let (mut cluster, addrs) = monitored(&[]);
    block_on(async {
        for (node, addr) in cluster.nodes.iter().zip(&addrs) {
            assert_eq!(http(addr, "/livez").await, (200, "ok\n".to_owned()));
            eventually("a member to be ready", PATIENCE, || async {
                match http(addr, "/readyz").await {
                    (200, _) => Ok(()),
                    (_, body) => Err(body),
                }
            })
            .await;
            assert_eq!(
                http(addr, "/health").await,
                (200, r#"{"health":"true","reason":""}"#.to_owned())
            );
            let (code, metrics) = http(addr, "/metrics").await;
            assert!(
                code == 200 && metrics.contains("\netcd_server_has_leader 1\n"),
                "{metrics}"
            );
            eventually("the health service", PATIENCE, || async {
                match grpc_health(node, "nezha.v1.KvService").await? {
                    SERVING => Ok(()),
                    other => Err(format!("status {other}")),
                }
            })
            .await;
            assert!(grpc_health(node, "unknown").await.is_err());
        }
        cluster.nodes[1].kill();
        cluster.nodes[2].kill();
        eventually(
            "a member without a majority to be unhealthy",
            PATIENCE,
            || async {
                match grpc_health(&cluster.nodes[0], "").await? {
                    NOT_SERVING => Ok(()),
                    other => Err(format!("status {other}")),
                }
            },
        )
        .await;
        let (code, body) = http(&addrs[0], "/readyz").await;
        assert!(
            code == 503 && body.contains("[-]linearizable_read failed: "),
            "{body}"
        );
        eventually("the loss of the leader", PATIENCE, || async {
            match http(&addrs[0], "/health").await {
                (503, body) if body.starts_with(r#"{"health":"false","reason":"n1: no leader"#) => Ok(()),
                (503, body) => Err(body),
                other => panic!("{other:?}"),
            }
        })
        .await;
        let (_, metrics) = http(&addrs[0], "/metrics").await;
        assert!(metrics.contains("\netcd_server_has_leader 0\n"), "{metrics}");
        for (path, code) in [
            ("/health?serializable=true", 200),
            ("/health?exclude=NOSPACE&serializable=true", 200),
            ("/readyz?exclude=linearizable_read", 200),
            ("/readyz/serializable_read", 200),
            ("/readyz/data_corruption", 200),
            ("/readyz/non_learner", 200),
            ("/readyz/linearizable_read", 503),
        ] {
            assert_eq!(http(&addrs[0], path).await.0, code, "{path}");
        }
        // `/livez` does not wait for other checks, of which the member runs 16 at a time.
        let others = join_all((0..60).map(|_| http(&addrs[0], "/readyz")));
        let livez = async {
            for _ in 0..15 {
                assert_eq!(http(&addrs[0], "/livez").await.0, 200);
            }
        };
        tokio::join!(others, livez);
        let endpoint = ["--endpoints", &cluster.nodes[0].client, "--timeout", "3s"];
        let (code, out, _) = run(
            &program("kvctl"),
            &[&endpoint[..], &["health", "--service"]].concat(),
            PATIENCE,
        );
        assert!(code == 6 && out.contains("serves no linearizable reads"), "{out}");
        let maintenance = grpc_health(&cluster.nodes[0], "nezha.v1.MaintenanceService").await;
        assert_eq!(maintenance, Ok(SERVING));
    });
}

/// Regression: `kvctl status` reported a healthy cluster while no write succeeded for minutes.
#[test]
#[ignore = "needs root"]
fn a_slow_commit_is_reported_with_the_slow_members() {
    // A sync that takes longer than this timeout counts as a hang.
    let (mut cluster, addrs) = monitored(&["--election-timeout=30s"]);
    block_on(async {
        let leader = cluster.leader().await;
        // A follower that lacks this entry after its commit would serve no reads.
        wait_logged(&cluster.nodes[leader], "limit of the history changed").await;
        cluster.wait_caught_up().await;
        let mut tracers = Vec::new();
        for i in (0..3).filter(|i| *i != leader) {
            let log = active_log(&cluster.nodes[i].dir);
            let pid = cluster.nodes[i].process().pid();
            let output = cluster.root().join(format!("trace{i}"));
            let delay = "fdatasync:delay_enter=12000000";
            tracers.push(Tracer::inject_into(pid, output, delay, &log).unwrap());
        }
        let conn = cluster.nodes[leader].conn().patience(PATIENCE);
        let put = tokio::spawn(async move { conn.put("slow", "write").await });
        let slow = format!("n{} is slow", (leader + 1) % 3 + 1);
        for addr in &addrs {
            eventually("a slow commit", PATIENCE, || async {
                // The code stays right: orchestrators must not restart a member for this.
                match http(addr, "/health").await {
                    (200, body) if body.contains("for its commit") && body.contains(&slow) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
        }
        let (code, out, _) = cluster.nodes[leader].kvctl(&["status"]);
        assert!(
            code == 6 && out.contains("but writes wait: log entry") && out.contains(&slow),
            "{out}"
        );
        let (code, body) = http(&addrs[leader], "/readyz?verbose").await;
        assert!(
            code == 200 && body.contains("[+]commit slow: log entry"),
            "{body}"
        );
        let (_, metrics) = http(&addrs[leader], "/metrics").await;
        let age = metrics
            .lines()
            .find_map(|line| line.strip_prefix("nezha_raft_pending_commit_seconds "));
        assert!(age.unwrap().parse::<u64>().unwrap() >= 5, "{age:?}");
        drop(tracers);
        put.await.unwrap().unwrap();
        assert!(http(&addrs[0], "/health").await.1.contains(r#""reason":"""#));
    });
}

#[test]
fn reflection_lists_the_services() {
    let cluster = Cluster::serving(1);
    block_on(async {
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let mut client = ServerReflectionClient::new(cluster.nodes[0].conn().channel());
        let responses = client.server_reflection_info(tokio_stream::iter([request])).await;
        let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
        let text = format!("{response:?}");
        assert!(
            text.contains("nezha.v1.KvService") && text.contains("grpc.health.v1.Health"),
            "{text}"
        );
    });
}

#[test]
#[ignore = "slow"]
fn slow_writes_are_logged_with_their_stages_and_the_log_level_can_change() {
    let (mut cluster, addrs) = monitored(&["--election-timeout=5s"]);
    let leader = block_on(cluster.leader());
    let endpoint = cluster.nodes[leader].client.clone();
    let level = |level: &[&str]| {
        let (code, out, err) = run(
            &program("kvctl"),
            &[&["--endpoints", &endpoint, "log-level"], level].concat(),
            PATIENCE,
        );
        assert_eq!(code, 0, "{err}");
        out
    };
    let write = |cluster: &mut Cluster| {
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let signal = |cluster: &mut Cluster, signal| {
            for other in others {
                cluster.nodes[other].process().signal(signal);
            }
        };
        signal(cluster, Signal::STOP);
        block_on(async {
            let conn = cluster.nodes[leader].conn();
            let syncs = || metric_at(&addrs[leader], "etcd_disk_wal_fsync_duration_seconds_count");
            let before = syncs().await;
            let put = tokio::spawn(async move { conn.put("slow", "write").await });
            // The wait for the quorum counts from the leader's own sync.
            eventually("the leader's sync", PATIENCE, || async {
                (syncs().await > before)
                    .then_some(())
                    .ok_or(format!("{before:?} syncs"))
            })
            .await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            signal(cluster, Signal::CONT);
            put.await.unwrap().unwrap();
        });
    };
    let slow_writes = |cluster: &mut Cluster| -> Vec<String> {
        let log = cluster.nodes[leader].process().log();
        let lines = log.lines().filter(|line| line.contains("slow write"));
        lines.map(str::to_owned).collect()
    };
    level(&["error"]);
    write(&mut cluster);
    assert_eq!(slow_writes(&mut cluster), Vec::<String>::new());
    let written = Instant::now();
    assert!(level(&["info"]).ends_with(": info\n"));
    write(&mut cluster);
    let lines = loop {
        // The line may arrive after the response to the client.
        let lines = slow_writes(&mut cluster);
        if !lines.is_empty() {
            break lines;
        }
        assert!(written.elapsed() < PATIENCE, "no slow write was logged");
        std::thread::sleep(Duration::from_millis(20));
    };
    assert_eq!(lines.len(), 1, "{lines:?}");
    let quorum = lines[0]
        .split("quorum_ms=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next());
    let quorum: f64 = quorum.and_then(|number| number.parse().ok()).unwrap_or_default();
    assert!(quorum > 500.0, "{}", lines[0]);
    let (code, _, err) = run(
        &program("kvctl"),
        &["--endpoints", &endpoint, "log-level", "nezha=loud"],
        PATIENCE,
    );
    assert!(code == 4 && err.contains("level"), "{err}");
}

/// Oversized and malformed HTTP/1.1 ends the connection, and costs little memory.
#[test]
fn malformed_http1_disturbs_no_client() {
    let mut cluster = Cluster::new(1).plaintext().start_and_serve();
    block_on(async {
        let addr = cluster.nodes[0].client.clone();
        let before = cluster.nodes[0].process().resident_bytes().unwrap();
        let header = format!("GET / HTTP/1.1\r\nHost: x\r\nX: {}\r\n\r\n", "x".repeat(1 << 20));
        let many = format!("GET / HTTP/1.1\r\nHost: x\r\n{}\r\n", "A: b\r\n".repeat(10_000));
        let body = format!(
            "POST /nezha.v1.KvService/Put HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
            u64::MAX / 2
        );
        let chunked =
            "POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffffff\r\n";
        for round in 0..20 {
            for request in [
                &header,
                &many,
                &body,
                chunked,
                "BREW / HTTP/1.1\r\nHost: x\r\n\r\n",
            ] {
                let mut stream = TcpStream::connect(&addr).await.unwrap();
                // The server may close the connection before it has read everything.
                let _ = stream.write_all(request.as_bytes()).await;
                let _ = stream.shutdown().await;
                let mut response = Vec::new();
                let reading = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut response));
                let _ = reading.await.expect("the server must close the connection");
                let response = String::from_utf8_lossy(&response);
                assert!(!response.contains(" 200 "), "{response}");
            }
            cluster.nodes[0]
                .conn()
                .put(format!("http1/{round}"), "served")
                .await
                .unwrap();
        }
        let growth = cluster.nodes[0]
            .process()
            .resident_bytes()
            .unwrap()
            .saturating_sub(before);
        assert!(growth < 32 << 20, "{growth} bytes");
        // A web page can send such a request, so the server must refuse it.
        let put = "POST /nezha.v1.KvService/Put HTTP/1.1\r\nHost: x\r\nContent-Type: \
                   application/grpc\r\nContent-Length: 12\r\n\
                   Connection: close\r\n\r\n\0\0\0\0\x07\x0a\x02h1\x12\x01x";
        let response = exchange(&addr, put.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 405 "), "{response}");
        assert!(!cluster.nodes[0].conn().get("h1").await.unwrap().found);
    });
}

#[test]
#[ignore = "slow"]
fn a_short_disk_is_a_warning_and_a_member_without_space_for_puts_is_unhealthy() {
    let mut cluster = Cluster::new(3).steady().start_and_serve();
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        cluster.nodes[0]
            .conn()
            .put_surely("key", value_of(1, b"key", 1 << 20))
            .await;
        let free = cluster.status(2).await.disk_free_bytes;
        for (reserve, expected, text) in [(free / 2, 0, "left for puts"), (free * 2, 6, "errors of n3")] {
            cluster.nodes[2].stop();
            cluster.nodes[2].origin = vec![format!("--disk-reserve-bytes={reserve}")];
            cluster.nodes[2].start();
            eventually(text, Duration::from_secs(60), || async {
                let (code, output, _) = cluster.nodes[0].kvctl(&["status"]);
                let is_reported = output
                    .lines()
                    .next()
                    .is_some_and(|summary| summary.contains(text));
                (code == expected && is_reported).then_some(()).ok_or(output)
            })
            .await;
            assert_eq!(cluster.nodes[2].kvctl(&["health"]).0, expected);
        }
    });
    let (_, table, _) = cluster.nodes[0].kvctl(&["gc", "status", "--details"]);
    assert!(
        table
            .lines()
            .any(|row| row.contains("active") && row.contains("MiB")),
        "{table}"
    );
}
