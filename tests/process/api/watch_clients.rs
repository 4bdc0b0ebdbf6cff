//! Goal: the Rust client and `kvctl watch` deliver each change once and in order, and `kvctl lock` runs one
//! command at a time, also while members fail.
//! Method: real clusters and the real kvctl. The commands under a lock report their state in their output.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nezha_api::etcd::{RangeRequest, RequestOp, TxnRequest, WatchCreateRequest};
use nezha_api::prefix_range;
use nezha_client::{Client, ClientError, ClientOptions, Lock, Watch};
use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::programs::program;
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, tls};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::random::value_of;

fn client(nodes: &[Node]) -> Client {
    let options = ClientOptions {
        timeout: SERVING_PATIENCE,
        dialer: tls::dialer().with_ping_interval(Duration::from_millis(200)),
        ..ClientOptions::default()
    };
    Client::connect(nodes.iter().map(|node| &node.client), options).unwrap()
}

/// Starts kvctl in the directory of the cluster, without a controlling terminal. Its log has stdout and
/// stderr.
fn start(cluster: &Cluster, args: &[&str]) -> Process {
    static STARTED: AtomicU32 = AtomicU32::new(0);
    let log = format!("kvctl-{}.out", STARTED.fetch_add(1, Ordering::Relaxed));
    let endpoints: Vec<&str> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    let root = cluster.root().display().to_string();
    let kvctl = program("kvctl");
    let kvctl = std::path::absolute(kvctl).unwrap().display().to_string();
    let line = ["env", "-C", &root, &kvctl, "--endpoints", &endpoints.join(",")].map(String::from);
    let line: Vec<String> = line
        .into_iter()
        .chain(args.iter().map(|&arg| arg.into()))
        .collect();
    let certificates = tls::certificates().unwrap().client_environment();
    let env: Vec<(String, String)> = certificates
        .into_iter()
        .map(|(name, file)| (name.into(), file.display().to_string()))
        .collect();
    Process::start("setsid".as_ref(), &line, &env, &cluster.root().join(log)).unwrap()
}

/// Asserts the exit code, and returns the output.
fn exits(mut process: Process, code: i32) -> String {
    assert_eq!(
        process.exit_code(SERVING_PATIENCE).unwrap(),
        code,
        "{}",
        process.log()
    );
    process.log()
}

fn kvctl(cluster: &Cluster, args: &[&str], code: i32) -> String {
    exits(start(cluster, args), code)
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_done() {
        assert!(started.elapsed() < SERVING_PATIENCE, "timeout: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits for a complete line that contains `text`, and returns it.
fn wait_line(process: &mut Process, text: &str) -> String {
    let find = |log: String| {
        let mut lines = log
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n'));
        lines.find(|line| line.contains(text)).map(str::to_owned)
    };
    wait_until(text, || {
        process.exited().unwrap().is_some() || find(process.log()).is_some()
    });
    find(process.log()).unwrap_or_else(|| panic!("{text:?} is missing in:\n{}", process.log()))
}

/// Waits until the lock `job` has this number of clients.
fn wait_lock_keys(cluster: &Cluster, count: usize) {
    wait_until("the keys of the lock", || {
        kvctl(cluster, &["scan", "job/"], 0).lines().count() == count
    });
}

/// Reads events until the key has reached `version`. Each event must have the version after `last`.
async fn follow(watch: &mut Watch, last: &mut i64, version: i64) {
    while *last < version {
        let update = tokio::time::timeout(SERVING_PATIENCE, watch.next()).await;
        for event in update.unwrap().unwrap().events {
            *last += 1;
            assert_eq!(event.kv.unwrap().version, *last);
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_client_resumes_after_a_kill_and_a_pause() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        let (key, range_end) = prefix_range(b"counter");
        // The client uses its endpoints in turn, so that each member has one of the watches.
        let watcher = client(&cluster.nodes);
        let mut watches = Vec::new();
        for _ in &cluster.nodes {
            let mut watch = watcher.watch(WatchCreateRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                ..WatchCreateRequest::default()
            });
            assert!(watch.next().await.unwrap().events.is_empty());
            watches.push((watch, 0));
        }
        let writer = client(&cluster.nodes);
        let writes = tokio::spawn(async move {
            loop {
                let _ = writer.put("counter", "value").await;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        let mut follow_all = async || {
            let request = RangeRequest {
                key: key.clone(),
                ..RangeRequest::default()
            };
            let current = watcher.range(request).await.unwrap().kvs.pop();
            let version = current.map_or(0, |kv| kv.version) + 20;
            for (watch, last) in &mut watches {
                follow(watch, last, version).await;
            }
        };
        follow_all().await;

        let paused = (cluster.leader().await + 1) % 3;
        cluster.nodes[paused].process().signal(Signal::STOP);
        follow_all().await;
        cluster.nodes[paused].process().signal(Signal::CONT);

        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        follow_all().await;
        writes.abort();
    });
}

#[test]
#[ignore = "slow"]
fn kvctl_watch_prints_changes_and_survives_an_outage() {
    let mut cluster = Cluster::serving(1);
    let mut live = start(&cluster, &["watch", "app/", "--prev-value", "--timeout", "3s"]);
    assert_eq!(wait_line(&mut live, "watching"), "watching from revision 2");
    let started = Instant::now();
    for args in [
        &["put", "app/a", "1"][..],
        &["put", "other", "2"],
        &["put", "app/a", "x\ny"],
    ] {
        kvctl(&cluster, args, 0);
    }
    wait_line(&mut live, "4\tput");
    cluster.kill_all();
    kvctl(&cluster, &["watch", "app/", "--timeout", "500ms"], 3);
    cluster = cluster.start_and_serve();
    wait_until("the end of --timeout", || started.elapsed().as_secs() >= 3);
    kvctl(&cluster, &["del", "app/a"], 0);
    wait_line(&mut live, "5\tdelete");
    live.signal(Signal::INT);
    let output = exits(live, 130);
    let changes: Vec<&str> = output.lines().filter(|line| line.contains('\t')).collect();
    assert_eq!(
        changes,
        [
            "2\tput\tapp/a\t1",
            "4\tput\tapp/a\tx\\ny\t1",
            "5\tdelete\tapp/a\t\tx\\ny"
        ]
    );

    let mut past = start(
        &cluster,
        &["watch", "app/a", "--exact", "--from-revision", "4", "-w", "jsonl"],
    );
    let mut json = |text| serde_json::from_str::<Value>(&wait_line(&mut past, text)).unwrap();
    assert_eq!(json("put")["value"], "x\ny");
    let deleted = json!({"revision": 5, "type": "delete", "key": "app/a", "key_encoding": "utf8"});
    assert_eq!(json("delete"), deleted);

    // The first command ignores its large input; the last one fails.
    let value = value_of(1, b"large", 3 << 20);
    std::fs::write(cluster.root().join("value"), &value).unwrap();
    kvctl(&cluster, &["put", "app/ignored", "--file", "value"], 0);
    kvctl(&cluster, &["put", "app/copied", "--file", "value"], 0);
    let script = "echo $KVCTL_WATCH_REVISION $KVCTL_WATCH_TYPE $KVCTL_WATCH_KEY
        if [ $KVCTL_WATCH_KEY = app/copied ]; then cat > copy; exit 42; fi";
    assert_eq!(
        kvctl(
            &cluster,
            &["watch", "app/", "--from-revision", "5", "--exec", script],
            42
        ),
        "watching from revision 5\n5 delete app/a\n6 put app/ignored\n7 put app/copied\n\
         command failed (exit status: 42); to continue: --from-revision 7\n"
    );
    assert!(std::fs::read(cluster.root().join("copy")).unwrap() == value);

    kvctl(&cluster, &["compact", "6"], 0);
    let output = kvctl(&cluster, &["watch", "app/", "--from-revision", "4"], 4);
    assert!(output.contains("the history starts at revision 6"), "{output}");
}

#[test]
#[ignore = "slow"]
fn kvctl_lock_runs_one_command_at_a_time_while_the_leader_fails() {
    let mut cluster = Cluster::serving(3);
    // `mkdir` fails if another command is running.
    let script = "mkdir running && echo $KVCTL_LOCK_REVISION >> owners && echo locked &&
        until [ -e finish ]; do sleep 0.05; done && sleep 0.05 && rmdir running";
    let lock = ["lock", "job", "--ttl", "1m", "--", "sh", "-c", script];
    let mut first = start(&cluster, &lock);
    wait_line(&mut first, "locked");
    let waiters = [(); 3].map(|()| start(&cluster, &lock));
    wait_lock_keys(&cluster, 4);

    let leader = block_on(cluster.leader());
    cluster.nodes[leader].kill();
    block_on(cluster.wait_serving());
    std::fs::write(cluster.root().join("finish"), "").unwrap();
    for process in waiters.into_iter().chain([first]) {
        exits(process, 0);
    }
    let owners = std::fs::read_to_string(cluster.root().join("owners")).unwrap();
    let tokens: Vec<u64> = owners.lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        tokens.len() == 4 && tokens.is_sorted_by(|a, b| a < b),
        "{tokens:?}"
    );
    assert_eq!(kvctl(&cluster, &["scan", "job/"], 0), "");
}

#[test]
#[ignore = "slow"]
fn kvctl_lock_limits_only_the_wait_and_forwards_signals() {
    let cluster = Cluster::serving(1);
    let script = "trap 'exit 42' TERM; echo locked; for i in $(seq 600); do sleep 0.1; done";
    let mut owner = start(
        &cluster,
        &["lock", "job", "--timeout", "3s", "--", "sh", "-c", script],
    );
    wait_line(&mut owner, "locked");
    let waiter = start(&cluster, &["lock", "job", "--", "touch", "ran"]);
    wait_lock_keys(&cluster, 2);
    let output = kvctl(
        &cluster,
        &["lock", "job", "--timeout", "3s", "--", "touch", "ran"],
        5,
    );
    assert!(output.contains("the lock was not acquired"), "{output}");
    waiter.signal(Signal::INT);
    exits(waiter, 130);
    assert!(!cluster.root().join("ran").exists());

    owner.signal(Signal::TERM);
    exits(owner, 42);
    kvctl(&cluster, &["lock", "job", "--", "./missing"], 2);
    kvctl(&cluster, &["lock", "job", "--", "sh", "-c", "kill -9 $$"], 137);
    assert_eq!(kvctl(&cluster, &["lease", "list"], 0), "");
}

#[test]
#[ignore = "slow"]
fn kvctl_lock_terminates_the_command_when_the_lock_is_lost() {
    let mut cluster = Cluster::serving(1);
    // The script and its child ignore SIGTERM.
    let script = "trap '' TERM; sleep 100 & echo locked $KVCTL_LOCK_KEY $!; wait";
    for cause in ["its lease has ended", "the lease was not renewed"] {
        let mut owner = start(&cluster, &["lock", "job", "--ttl", "3", "--", "sh", "-c", script]);
        let line = wait_line(&mut owner, "locked job/");
        let (lease, child) = line["locked job/".len()..].split_once(' ').unwrap();
        if cause == "its lease has ended" {
            kvctl(&cluster, &["lease", "revoke", lease], 0);
        } else {
            cluster.nodes[0].process().signal(Signal::STOP);
        }
        // An empty command line would prove nothing, because it is also empty while the child starts.
        wait_until("the child to exit", || {
            let status = std::fs::read_to_string(format!("/proc/{child}/status"));
            status.map_or(true, |status| status.contains("(zombie)"))
        });
        cluster.nodes[0].process().signal(Signal::CONT);
        let output = exits(owner, 11);
        assert!(output.contains(cause), "{output}");
    }
}

#[test]
fn the_fence_of_a_lock_rejects_the_writes_of_a_former_owner() {
    let cluster = Cluster::serving(1);
    let client = client(&cluster.nodes);
    let write = async |lock: &Lock<'_>| {
        let txn = TxnRequest::when([lock.fence()], [RequestOp::put("report", "")]);
        client.txn(txn).await.unwrap().succeeded
    };
    block_on(async {
        let session = client.session(600).await.unwrap();
        let former = session.lock("job").await.unwrap();
        assert!(write(&former).await);
        session.unlock("job").await.unwrap();
        assert!(!write(&former).await);

        // The same key exists again.
        let current = session.lock("job").await.unwrap();
        assert!(current.fencing_token() > former.fencing_token());
        assert!(write(&current).await && !write(&former).await);
        assert!(matches!(former.lost().await, ClientError::LockLost));
    });
}
