//! Goal: `kvd local` runs a whole cluster, restarts nodes that die, and stops the cluster gracefully.
//! Method: the test runs the command, kills a child process, and stops the parent with SIGTERM.

use std::path::Path;
use std::time::Duration;

use nezha_client::{CertificateFiles, ConnectorOptions, Dialer};
use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::programs::{kvd, program, run};
use nezha_jepsen::cluster::{Conn, block_on, eventually};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tonic::transport::Endpoint;

const PATIENCE: Duration = Duration::from_secs(60);

/// Returns ports that no other test uses. They are below the ephemeral port range of the kernel.
fn ports(dir: &Path) -> (u16, u16) {
    // The directory name distinguishes two tests of one process.
    let test = dir
        .as_os_str()
        .as_encoded_bytes()
        .iter()
        .map(|byte| u32::from(*byte))
        .sum::<u32>();
    let base = 10_000 + ((std::process::id() * 31 + test) % 1_500) as u16 * 12;
    (base, base + 6)
}

fn pid_of(dir: &Path, node: &str) -> Result<Pid, String> {
    let path = dir.join(node).join("kvd.pid");
    let text = std::fs::read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
    let number: i32 = text
        .trim()
        .parse()
        .map_err(|_| format!("{}: {text:?}", path.display()))?;
    Pid::from_raw(number).ok_or_else(|| "pid 0".to_string())
}

fn start(dir: &Path, log: &Path, extra: &[&str]) -> (Process, Vec<Conn>) {
    let (client, peer) = ports(dir);
    let args = ["local", "--nodes", "3", "--data-dir", dir.to_str().unwrap()];
    let ports = [
        "--client-port",
        &client.to_string(),
        "--peer-port",
        &peer.to_string(),
    ]
    .map(String::from);
    let args: Vec<String> = args
        .map(String::from)
        .into_iter()
        .chain(ports)
        .chain(extra.iter().map(|s| s.to_string()))
        .collect();
    let process = Process::start(&kvd(), &args, &[], log).unwrap();
    (
        process,
        (0..3)
            .map(|i| Conn::to(&format!("127.0.0.1:{}", client + i), &Dialer::default()))
            .collect(),
    )
}

async fn serves(conn: &Conn) {
    eventually("a node to serve", PATIENCE, || async {
        conn.get("local/serving")
            .await
            .map(|_| ())
            .map_err(|s| s.to_string())
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn local_cluster_restarts_its_nodes_and_stops_gracefully() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (dir, log) = (root.path().join("cluster"), root.path().join("local.out"));
    block_on(async {
        let (mut process, conns) = start(&dir, &log, &[]);
        for conn in &conns {
            serves(conn).await;
        }
        conns[0].put_surely("local/key", "kept").await;
        let before = pid_of(&dir, "n2").unwrap();
        kill_process(before, Signal::KILL).unwrap();
        eventually("a new process", PATIENCE, || async {
            let now = pid_of(&dir, "n2")?;
            if now != before {
                Ok(())
            } else {
                Err("still the old pid".to_string())
            }
        })
        .await;
        serves(&conns[1]).await;
        assert_eq!(conns[1].get("local/key").await.unwrap().value, "kept");
        let children: Vec<Pid> = ["n1", "n2", "n3"].map(|n| pid_of(&dir, n).unwrap()).into();
        process.signal(Signal::TERM);
        assert_eq!(
            process.exit_code(PATIENCE).unwrap(),
            0,
            "{}",
            process.log_tail(40)
        );
        for child in children {
            assert!(
                test_kill_process(child).is_err(),
                "a child process is still running"
            );
        }
    });
    // Start the same cluster again with `--no-restart`.
    block_on(async {
        let (mut process, conns) = start(&dir, &log, &["--no-restart"]);
        for conn in &conns {
            serves(conn).await;
        }
        let killed = pid_of(&dir, "n3").unwrap();
        kill_process(killed, Signal::KILL).unwrap();
        eventually("the message that n3 has ended", PATIENCE, || async {
            let said = |line: &str| line.starts_with("n3: ended") && line.contains("not restarting");
            if process.log().lines().any(said) {
                Ok(())
            } else {
                Err(process.log_tail(10))
            }
        })
        .await;
        // The killed node may have been the leader.
        conns[0].put_surely("local/key", "with two").await;
        serves(&conns[1]).await;
        assert_eq!(conns[1].get("local/key").await.unwrap().value, "with two");
        assert!(pid_of(&dir, "n3").is_err(), "n3 was restarted");
        process.signal(Signal::TERM);
        process.wait(PATIENCE).unwrap();
    });
}

/// Regression test: the second cluster gave up on all nodes, because those of the first one still locked
/// their directories.
#[test]
#[ignore = "slow"]
fn a_cluster_starts_again_after_its_supervisor_was_killed() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (dir, log) = (root.path().join("cluster"), root.path().join("local.out"));
    block_on(async {
        let (mut first, conns) = start(&dir, &log, &["--no-restart"]);
        for conn in &conns {
            serves(conn).await;
        }
        conns[0].put_surely("local/again", "kept").await;
        first.kill().unwrap();
        let (mut second, conns) = start(&dir, &root.path().join("second.out"), &["--no-restart"]);
        eventually("the nodes of the second cluster", PATIENCE, || async {
            if second.log().contains("The cluster is ready") {
                Ok(())
            } else {
                Err(second.log_tail(10))
            }
        })
        .await;
        assert_eq!(conns[0].get("local/again").await.unwrap().value, "kept");
        // A second supervisor for the same directory is a permanent error and must exit immediately.
        let (mut third, _) = start(&dir, &root.path().join("third.out"), &[]);
        assert_eq!(third.exit_code(PATIENCE).unwrap(), 14, "{}", third.log_tail(10));
        second.signal(Signal::TERM);
        assert_eq!(second.exit_code(PATIENCE).unwrap(), 0, "{}", second.log_tail(40));
    });
}

/// Regression test: a node ran for ever if its supervisor was killed just after starting it.
#[test]
fn a_node_stops_if_its_supervisor_is_already_gone() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (dir, log) = (root.path().join("n1"), root.path().join("n1.out"));
    let (client, peer) = ports(&dir);
    let args = [
        "--name=n1".to_owned(),
        format!("--data-dir={}", dir.display()),
        format!("--listen-client=127.0.0.1:{client}"),
        format!("--listen-peer=127.0.0.1:{peer}"),
        format!("--initial-cluster=n1=127.0.0.1:{peer}"),
    ];
    // No process has this pid.
    let env = [("KVD_SUPERVISED".to_owned(), u32::MAX.to_string())];
    let mut node = Process::start(&kvd(), &args, &env, &log).unwrap();
    assert_eq!(node.exit_code(PATIENCE).unwrap(), 0, "{}", node.log_tail(10));
}

#[test]
#[ignore = "slow"]
fn the_client_certificate_does_not_open_the_peer_port() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (dir, log) = (root.path().join("cluster"), root.path().join("local.out"));
    block_on(async {
        let (mut process, _) = start(&dir, &log, &["--tls"]);
        let file = |name: &str| dir.join("tls").join(name);
        let dialer = eventually("the certificates", PATIENCE, || async {
            let options = ConnectorOptions {
                trusted_ca_file: Some(file("ca.pem")),
                client_cert: Some(CertificateFiles {
                    cert: file("client.pem"),
                    key: file("client-key.pem"),
                }),
                ..ConnectorOptions::default()
            };
            Dialer::with_tls_options(options).map_err(|error| error.to_string())
        })
        .await;
        let (client, peer) = ports(&dir);
        serves(&Conn::to(&format!("127.0.0.1:{client}"), &dialer)).await;
        let peer_port = Endpoint::from_shared(format!("http://127.0.0.1:{peer}")).unwrap();
        let is_accepted = dialer.connect(peer_port).await.is_ok();
        process.signal(Signal::TERM);
        process.wait(PATIENCE).unwrap();
        assert!(!is_accepted);
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_on_the_ports_of_another_one_is_not_ready() {
    let root = tempfile::tempdir().unwrap();
    // Both names have the same letters, and so the same ports.
    let (_first, mut second) = block_on(async {
        let (first, conns) = start(&root.path().join("ab"), &root.path().join("first.log"), &[]);
        serves(&conns[0]).await;
        (
            first,
            start(&root.path().join("ba"), &root.path().join("second.log"), &[]).0,
        )
    });
    let _ = second.wait(Duration::from_secs(4));
    assert!(!second.log().contains("is ready"), "{}", second.log());
}

#[test]
#[ignore = "slow"]
fn a_script_gets_temporary_clusters_without_arguments() {
    const SCRIPT: &str = r#"export TMPDIR=$2; unset "${!KVCTL_@}"
        read -r first < <("$0" local); pids=$!
        read -r second < <("$0" local); pids+=" $!"
        trap 'kill $pids; for pid in $pids; do while kill -0 $pid; do sleep 0.1; done; done' EXIT
        "$1" --endpoints "$first" put key value
        "$1" --endpoints "$second" scan
        echo "$first" | tr , '\n' | wc -l; ls "$TMPDIR" | wc -l"#;
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let paths = [kvd(), program("kvctl"), root.path().to_owned()];
    let paths = paths.each_ref().map(|path| path.to_str().unwrap());
    let (code, out, error) = run(
        Path::new("bash"),
        &[&["-ec", SCRIPT][..], &paths].concat(),
        2 * PATIENCE,
    );
    assert_eq!((code, out.as_str()), (0, "OK\n3\n2\n"), "{error}");
    assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0, "{error}");
}

#[test]
fn a_temporary_cluster_ends_at_once_if_a_node_cannot_start() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let tmpdir = format!("TMPDIR={}", root.path().display());
    let kvd = kvd();
    let args = [
        &tmpdir,
        kvd.to_str().unwrap(),
        "local",
        "--nodes=1",
        "--client-port",
        &port,
    ];
    let (code, out, error) = run(Path::new("env"), &args, PATIENCE);
    assert_eq!((code, out.as_str()), (15, ""), "{error}");
    assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 1, "{error}");
}
