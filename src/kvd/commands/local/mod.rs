//! `kvd local`: runs a cluster on one machine, with one child process per node, and restarts nodes that exit.

mod log_file;
mod options;
mod ports;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nezha_api::etcd::AuthStatusRequest;
use nezha_api::v1::GetRequest;
use nezha_api::v1::auth_service_client::AuthServiceClient;
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_store::data_dir::{DataDir, DataDirError, read_cluster_id};
use nezha_support::signals::listen;
use nezha_support::{errln, outln, shell};
use nezha_transport::{ClusterCertificates, Dialer, MEMBER_NAME, MemberChannel};
use nezha_vlog::fs::{OsFs, create_dir_durable};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::Endpoint;

use crate::node::exit;
use crate::node::signals::{SUPERVISED, StopSignals};
pub use options::LocalOptions;

/// Initial and maximum delay before a restart. It doubles with each restart.
const RESTART_DELAY: Duration = Duration::from_millis(250);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// Once a node has run this long, its restart delay is reset.
const HEALTHY_AFTER: Duration = Duration::from_secs(30);
/// Number of attempts to start a temporary cluster, if other programs take its ports first.
const PORT_ATTEMPTS: u32 = 3;
/// Maximum time for nodes to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Debug, Clone)]
struct LocalMember {
    name: String,
    dir: PathBuf,
    client: String,
    args: Vec<String>,
}

/// Runs the cluster until a signal arrives or all nodes have exited. Returns the exit code.
pub fn run_local(options: &LocalOptions) -> i32 {
    // One thread: the kernel signals a child when the thread that started it ends. Another thread could
    // also discard a signal during `StopSignals::listen`.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.and_then(|runtime| match &options.data_dir {
        Some(dir) => runtime.block_on(supervise(options, dir, Arc::default())),
        None => runtime.block_on(supervise_temporary(options)),
    });
    result.unwrap_or_else(|error| {
        errln!("kvd local: {error}");
        exit::OTHER
    })
}

fn members(
    options: &LocalOptions,
    data_dir: &Path,
    tls: Option<&ClusterCertificates>,
) -> Result<Vec<LocalMember>, String> {
    let is_temporary = options.data_dir.is_none();
    let first = ports::select(
        options.nodes,
        options.client_port,
        options.peer_port,
        is_temporary,
    )?;
    let addresses = |i: u16| [first.client, first.peer].map(|port| format!("127.0.0.1:{}", port + i));
    let list = (0..options.nodes).map(|i| {
        let [client, peer] = addresses(i);
        format!("n{}={peer}/{client}", i + 1)
    });
    let list = Vec::from_iter(list).join(",");
    let member = |i: u16| {
        let name = format!("n{}", i + 1);
        let dir = data_dir.join(&name);
        let [client, peer] = addresses(i);
        let mut args: Vec<String> = vec![
            "--name".into(),
            name.clone(),
            "--data-dir".into(),
            dir.display().to_string(),
        ];
        args.extend([
            "--listen-client".into(),
            client.clone(),
            "--listen-peer".into(),
            peer,
        ]);
        args.extend(["--initial-cluster".into(), list.clone()]);
        args.extend(["--machine-nodes".into(), options.nodes.to_string()]);
        if let Some(tls) = tls {
            let certified = tls.node_options(&name, "127.0.0.1");
            args.extend(certified.map_err(|error| error.to_string())?);
            // The certificate of clients is from the same CA.
            args.push(format!("--peer-cert-allowed-cn={MEMBER_NAME}"));
        }
        args.extend(options.node_options.iter().cloned());
        Ok(LocalMember {
            name,
            dir,
            client,
            args,
        })
    };
    (0..options.nodes).map(member).collect()
}

/// Runs a cluster in a new directory, and deletes this unless the start has failed.
async fn supervise_temporary(options: &LocalOptions) -> io::Result<i32> {
    let mut retries = 1..PORT_ATTEMPTS;
    loop {
        let advise = |error| io::Error::other(format!("{error}; set TMPDIR or --data-dir"));
        let dir = TempDir::with_prefix("nezha-").map_err(advise)?;
        let is_starting = Arc::new(AtomicBool::new(true));
        let code = supervise(options, dir.path(), is_starting.clone()).await?;
        if code != 0 && is_starting.load(Ordering::Relaxed) {
            if code == exit::PORT_IN_USE && retries.next().is_some() {
                continue;
            }
            errln!("start failed; the logs remain in {}", dir.keep().display());
        }
        return Ok(code);
    }
}

/// While `is_starting` is set, the end of a node stops the cluster, because a script may wait for the
/// endpoints. Clears it when the cluster is ready.
async fn supervise(options: &LocalOptions, data_dir: &Path, is_starting: Arc<AtomicBool>) -> io::Result<i32> {
    // One supervisor per directory. Nodes of an earlier run may still be stopping.
    let _lock = match DataDir::open(data_dir) {
        Ok(lock) => lock,
        Err(error) => {
            errln!("kvd local: {error}");
            return Ok(match error {
                DataDirError::Locked { .. } => exit::LOCKED,
                _ => exit::OTHER,
            });
        }
    };
    let tls = options
        .tls
        .then(|| ClusterCertificates::create(&data_dir.join("tls")));
    let tls = tls.transpose()?;
    let members = match members(options, data_dir, tls.as_ref()) {
        Ok(members) => members,
        Err(reason) => {
            errln!("kvd local: {reason}");
            return Ok(exit::USAGE);
        }
    };
    let mut signals = StopSignals::listen()?;
    // Under nohup, neither is a terminal, and the signal stays ignored.
    let has_terminal = io::stdin().is_terminal() || io::stderr().is_terminal();
    let hangup = has_terminal.then(|| listen(SignalKind::hangup()));
    let mut hangup = hangup.transpose()?;
    let (stop, stopping) = watch::channel(false);
    let mut nodes = JoinSet::new();
    for member in members.clone() {
        errln!(
            "{}: clients {}, log {}",
            member.name,
            member.client,
            log_file::path(&member.dir).display()
        );
        nodes.spawn(supervise_node(
            member,
            !options.no_restart,
            is_starting.clone(),
            stopping.clone(),
        ));
    }
    let mut guide = Box::pin(print_guide(options, tls.as_ref(), &members));
    let mut waiting = true;
    let mut worst = 0;
    loop {
        tokio::select! {
            () = &mut guide, if waiting => {
                waiting = false;
                is_starting.store(false, Ordering::Relaxed);
            }
            ended = nodes.join_next() => match ended {
                Some(Ok(code)) if is_starting.load(Ordering::Relaxed) => {
                    worst = code;
                    break;
                }
                Some(Ok(code)) => worst = if code == 0 { worst } else { code },
                Some(Err(error)) => return Err(io::Error::other(error)),
                None => return Ok(worst),
            },
            _ = signals.wait() => break,
            Some(()) = async { hangup.as_mut()?.recv().await } => break,
        }
    }
    errln!("stopping {} nodes", nodes.len());
    stop.send_replace(true);
    let all = async {
        while let Some(ended) = nodes.join_next().await {
            worst = ended.unwrap_or(exit::OTHER).max(worst);
        }
        worst
    };
    tokio::select! {
        code = all => Ok(code),
        // When this process exits, the nodes get their second signal and exit immediately.
        _ = signals.wait() => Ok(exit::OTHER),
    }
}

/// Runs a node and restarts it when it ends. Returns its last exit code if it is not restarted.
async fn supervise_node(
    member: LocalMember,
    restart: bool,
    is_starting: Arc<AtomicBool>,
    mut stopping: watch::Receiver<bool>,
) -> i32 {
    let mut delay = RESTART_DELAY;
    // Start of the first attempt that failed for a transient reason.
    let mut failing_since: Option<Instant> = None;
    loop {
        let started = Instant::now();
        let (mut child, log) = match start(&member) {
            Ok(child) => child,
            Err(error) => {
                errln!("{}: start failed: {error}", member.name);
                return exit::OTHER;
            }
        };
        let ended = tokio::select! {
            ended = child.wait() => Some(ended),
            _ = stopping.wait_for(|stop| *stop) => None,
        };
        let Some(ended) = ended else {
            return stop_node(&member, child).await;
        };
        remove_pid(&member.dir);
        // Then the log is complete.
        let _ = log.join();
        let status = match ended {
            Ok(status) => status,
            Err(error) => {
                errln!("{}: waiting for the process failed: {error}", member.name);
                return exit::OTHER;
            }
        };
        let code = status.code().unwrap_or(exit::OTHER);
        let log = log_file::path(&member.dir);
        let reason = log_file::last_line(&member.dir);
        if is_starting.load(Ordering::Relaxed) {
            errln!("{}: start failed: {reason}", member.name);
            return code;
        }
        if !is_transient(code) {
            failing_since = None;
        } else if failing_since.is_none() {
            errln!("{}: start failed, retrying: {reason}", member.name);
            failing_since = Some(started);
            delay = RESTART_DELAY;
        }
        let gives_up = match failing_since {
            Some(since) => since.elapsed() > STOP_TIMEOUT,
            None => !restart || is_permanent(code),
        };
        if gives_up {
            errln!(
                "{}: ended: {status}; not restarting; see {}: {reason}",
                member.name,
                log.display()
            );
            return code;
        }
        if failing_since.is_none() {
            if started.elapsed() > HEALTHY_AFTER {
                delay = RESTART_DELAY;
            }
            errln!(
                "{}: ended: {status}; restarting in {} ms; see {}",
                member.name,
                delay.as_millis(),
                log.display()
            );
        }
        tokio::select! {
            () = sleep(delay) => {}
            _ = stopping.wait_for(|stop| *stop) => return 0,
        }
        delay = (delay * 2).min(RESTART_DELAY_MAX);
    }
}

/// Whether a restart would fail for the same reason.
fn is_permanent(code: i32) -> bool {
    matches!(
        code,
        exit::USAGE | exit::DATA_REFUSED | exit::WRONG_DIRECTORY | exit::LOG_CONFLICT
    )
}

/// Whether the cause is transient: a node of an earlier run, whose supervisor was killed, holds its directory
/// and its ports until it has stopped.
fn is_transient(code: i32) -> bool {
    matches!(code, exit::LOCKED | exit::PORT_IN_USE)
}

/// Starts a node, and the thread that writes its log.
fn start(member: &LocalMember) -> io::Result<(Child, JoinHandle<()>)> {
    create_dir_durable(&OsFs, &member.dir)?;
    let (output, stderr) = io::pipe()?;
    let child = Command::new(std::env::current_exe()?)
        .args(&member.args)
        .env(SUPERVISED, std::process::id().to_string())
        // Only this process receives Ctrl-C, and forwards it once: a second signal would end a node
        // immediately.
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr)
        .spawn()?;
    let log = log_file::write(&member.dir, output)?;
    // The supervisor does not need the pid file.
    if let Some(pid) = child.id()
        && let Err(error) = write_pid(&member.dir, pid)
    {
        errln!("{}: writing kvd.pid failed: {error}", member.name);
    }
    Ok((child, log))
}

/// Stops a node and returns its exit code.
async fn stop_node(member: &LocalMember, mut child: Child) -> i32 {
    let pid = child
        .id()
        .and_then(|pid| rustix::process::Pid::from_raw(i32::try_from(pid).ok()?));
    if let Some(pid) = pid
        && let Err(error) = rustix::process::kill_process(pid, rustix::process::Signal::TERM)
    {
        errln!("{}: sending SIGTERM failed: {error}", member.name);
    }
    let ended = tokio::time::timeout(STOP_TIMEOUT, child.wait()).await;
    remove_pid(&member.dir);
    match ended {
        Ok(Ok(status)) => status.code().unwrap_or(exit::OTHER),
        Ok(Err(_)) | Err(_) => {
            errln!("{}: did not stop in time, killing", member.name);
            // It may have ended in the meantime.
            drop(child.kill().await);
            exit::OTHER
        }
    }
}

/// Replaces the file atomically: a reader never sees a partial number.
fn write_pid(dir: &Path, pid: u32) -> io::Result<()> {
    let temporary = dir.join("kvd.pid.new");
    std::fs::write(&temporary, format!("{pid}\n"))?;
    std::fs::rename(&temporary, dir.join("kvd.pid"))
}

fn remove_pid(dir: &Path) {
    // The file may be missing.
    drop(std::fs::remove_file(dir.join("kvd.pid")));
}

/// Prints a short guide when all nodes serve reads.
async fn print_guide(options: &LocalOptions, tls: Option<&ClusterCertificates>, members: &[LocalMember]) {
    let dialer = match tls.map_or(Ok(Dialer::default()), |tls| {
        Dialer::with_tls_options(tls.client_options())
    }) {
        Ok(dialer) => dialer,
        Err(error) => return errln!("{error}"),
    };
    let mut state = String::new();
    for member in members {
        state = loop {
            match ready_state(&dialer, member).await {
                Some(state) => break state,
                None => sleep(Duration::from_millis(100)).await,
            }
        };
    }
    let endpoints = members
        .iter()
        .map(|member| member.client.as_str())
        .collect::<Vec<_>>()
        .join(",");
    if !io::stdout().is_terminal() {
        outln!("{endpoints}");
    }
    errln!("\nThe cluster is ready: {} nodes, {state}. Try:\n", members.len());
    errln!("  export KVCTL_ENDPOINTS={endpoints}");
    for (variable, file) in tls.iter().flat_map(|tls| tls.client_environment()) {
        errln!("  export {variable}={}", shell::word(file.display()));
    }
    errln!("  kvctl put greeting 'hello, world'");
    errln!("  kvctl get greeting");
    errln!("  kvctl status\n");
    let pid = members[0].dir.join("kvd.pid");
    errln!(
        "  kill -9 $(cat {})        kill a node; the cluster continues to serve\n",
        shell::word(pid.display())
    );
    match &options.data_dir {
        Some(dir) => errln!("Press Ctrl-C to stop. The data remains in {}.", dir.display()),
        None => errln!("Press Ctrl-C to stop. This deletes the data; --data-dir keeps it."),
    }
}

/// Describes the cluster if the node serves a linearizable read. A node can know a leader that does not
/// accept its calls yet.
async fn ready_state(dialer: &Dialer, member: &LocalMember) -> Option<String> {
    // A node of another cluster may have the port.
    let cluster_id = read_cluster_id(&member.dir)?;
    let endpoint = Endpoint::from_shared(format!("http://{}", member.client)).ok()?;
    let channel = MemberChannel::new(dialer.connect(endpoint).await.ok()?, cluster_id);
    let mut auth = AuthServiceClient::new(channel.clone());
    let status = tokio::time::timeout(Duration::from_secs(5), auth.auth_status(AuthStatusRequest {})).await;
    if status.ok()?.ok()?.into_inner().enabled {
        return Some("authentication is on (kvctl --user)".to_owned());
    }
    let mut service = KvServiceClient::new(channel);
    let request = GetRequest {
        key: "any".into(),
        keys_only: true,
        ..GetRequest::default()
    };
    let response = tokio::time::timeout(Duration::from_secs(5), service.get(request)).await;
    let leader = response.ok()?.ok()?.into_inner().header?.leader_id;
    (leader != 0).then(|| format!("leader n{leader}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_consecutive_ports_and_the_same_list() {
        let options = LocalOptions {
            nodes: 3,
            data_dir: Some("d".into()),
            client_port: None,
            peer_port: None,
            tls: false,
            no_restart: false,
            node_options: vec![],
        };
        let members = members(&options, Path::new("d"), None).unwrap();
        assert_eq!(members[2].name, "n3");
        assert_eq!(members[2].client, "127.0.0.1:7381");
        assert_eq!(members[2].dir, Path::new("d/n3"));
        let list = members[0]
            .args
            .iter()
            .position(|arg| arg == "--initial-cluster")
            .unwrap()
            + 1;
        assert!(members[0].args[list].contains("n3=127.0.0.1:7481/127.0.0.1:7381"));
        assert_eq!(members[0].args[list], members[1].args[list]);
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        for code in [
            exit::WRONG_DIRECTORY,
            exit::DATA_REFUSED,
            exit::USAGE,
            exit::LOG_CONFLICT,
        ] {
            assert!(is_permanent(code) && !is_transient(code), "{code}");
        }
        for code in [exit::OTHER, exit::LOG_FAILED, exit::NO_SPACE, 0] {
            assert!(!is_permanent(code) && !is_transient(code), "{code}");
        }
    }
}
