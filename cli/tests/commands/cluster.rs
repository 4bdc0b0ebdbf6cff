//! Goal: the member, health and status commands have the documented output and exit codes.
//! Method: the real binary against fake servers, and against real nodes for changes.

use std::time::{Duration, Instant};

use nezha_api::v1::{CorruptFile, MemberListVersion};

use crate::support::{Fake, Kvd, Output, Server, closed_endpoint};

const HEADER: &str =
    "NODE ENDPOINT ROLE VOTER TERM APPLIED LAG KEYS ORIGINAL LIVE ON DISK FREE INDEX HITS VERSION ERRORS";

#[test]
fn status_of_a_healthy_cluster() {
    let nodes = Fake::cluster(3);
    // One configured endpoint; the others are discovered.
    let status = nodes[1].run(&["status"]);
    assert_eq!(status.code, Some(0), "{status:?}");
    let row = |at: usize, role: &str, applied: u64, lag: u64| {
        let endpoint = &nodes[at].endpoint;
        let id = at + 1;
        format!("n{id} {endpoint} {role} yes 3 {applied} {lag} 12 9MiB 3MiB 5MiB 7GiB 97.5% 0.1.0 -")
    };
    let expected = [
        "The cluster is healthy: 3 of 3 voters are reachable, leader n1 (term 3).".to_owned(),
        HEADER.to_owned(),
        row(0, "leader", 100, 0),
        row(1, "follower", 99, 1),
        row(2, "follower", 98, 2),
    ];
    assert_eq!(status.words(), expected);
}

/// Regression: the cluster was healthy while no write succeeded.
#[test]
fn status_and_health_name_the_entry_and_the_members_that_delay_writes() {
    let nodes = Fake::cluster(3);
    let text = "log entry 7 has waited 42 s for its commit: n2 is slow (lacks 1 log entries)";
    nodes[0].state.lock().status.slow_commit = text.into();
    let status = nodes[1].run(&["status"]);
    assert_eq!(status.code, Some(6), "{status:?}");
    assert_eq!(
        status.words()[0],
        format!("The cluster serves reads, but writes wait: {text}.")
    );
    let json = nodes[1].run(&["status", "-w", "json"]).json();
    assert_eq!(json["slow_commit"], text);
    assert_eq!(
        (&json["healthy"], &json["available"]),
        (&false.into(), &true.into())
    );
    // A container must not be restarted for this.
    let health = nodes[0].run(&["health"]);
    assert_eq!(health.code, Some(0), "{health:?}");
    assert!(
        health
            .text()
            .trim_end()
            .ends_with(&format!("ms; writes wait: {text}")),
        "{health:?}"
    );
}

#[test]
fn an_unreachable_member_stays_in_the_table() {
    let mut nodes = Fake::cluster(3);
    let lost = nodes.remove(2).endpoint.clone();
    let status = nodes[0].run(&["status"]);
    assert_eq!(status.code, Some(6), "{status:?}");
    let words = status.words();
    assert_eq!(
        words[0],
        "The cluster is available, but unhealthy: no response from n3."
    );
    assert!(
        words[4].starts_with(&format!("n3 {lost} unreachable yes - - - - - - - - - ")),
        "{words:?}"
    );
    assert!(words[4].contains("refused"), "{words:?}");
    assert!(words[5].starts_with("Next step for n3: Start"), "{words:?}");
    let json = nodes[0].run(&["status", "-w", "json"]);
    assert_eq!(json.code, Some(6));
    let json = json.json();
    assert_eq!(
        (json["healthy"].as_bool(), json["available"].as_bool()),
        (Some(false), Some(true))
    );
    assert_eq!(json["members"][2]["reachable"], false);
    assert_eq!(json["problems"][0]["kind"], "unreachable");
    assert_eq!(json["members"][0]["original_bytes"], 9 << 20);
    assert_eq!(json["members"][0]["live_bytes"], 3 << 20);
    assert_eq!(json["cluster_id"], "0000000000000abc");
}

#[test]
fn status_without_a_majority() {
    let mut nodes = Fake::cluster(3);
    nodes.truncate(1);
    nodes[0].state.lock().status.read_error = "no majority".into();
    let status = nodes[0].run(&["status"]);
    assert_eq!(status.code, Some(6), "{status:?}");
    assert_eq!(
        status.words()[0],
        "The cluster is not available: only 1 of 3 voters are reachable."
    );
}

#[test]
fn status_without_a_leader() {
    let nodes = Fake::cluster(3);
    for node in &nodes {
        let mut state = node.state.lock();
        state.status.role = nezha_api::v1::Role::Candidate.into();
        state.members[0].leader = false;
    }
    let status = nodes[0].run(&["status"]);
    assert_eq!(status.code, Some(6), "{status:?}");
    assert_eq!(
        status.words()[0],
        "The cluster is not available: no leader; 3 of 3 voters are reachable."
    );
}

#[test]
fn corrupt_files_and_starting_members_are_shown() {
    let nodes = Fake::cluster(3);
    nodes[1].state.lock().status.corrupt_files = vec![CorruptFile {
        file: "vlog/7".into(),
        offset: 4096,
        reason: "CRC differs".into(),
        first_seen_ms: 1,
        count: 3,
        ..CorruptFile::default()
    }];
    nodes[2].state.lock().status.ready = false;
    let status = nodes[0].run(&["status"]);
    assert_eq!(status.code, Some(6), "{status:?}");
    let words = status.words();
    assert_eq!(
        words[0],
        "The cluster is available, but unhealthy: see the errors of n2, n3."
    );
    assert!(
        words[3].ends_with("vlog/7 offset 4096: CRC differs (3 times)"),
        "{words:?}"
    );
    assert!(words[4].ends_with("not ready: still catching up"), "{words:?}");
}

#[test]
fn status_without_a_reachable_endpoint() {
    let closed = closed_endpoint();
    let status = closed.run(&["status"]);
    assert_eq!(status.code, Some(3), "{status:?}");
    assert_eq!(
        status.words()[0],
        "The state of the cluster is unknown: no endpoint has returned its status."
    );
    assert!(
        status.words()[2].starts_with(&format!("? {closed} unreachable ?")),
        "{status:?}"
    );
}

#[test]
fn unreachable_endpoints_stay_in_the_table() {
    let node = Fake::one();
    let closed = closed_endpoint();
    let both = format!("{},{closed}", node.endpoint);
    let status = both.run(&["status"]);
    assert_eq!(status.code, Some(6), "{status:?}");
    let text = format!("The cluster is available, but unhealthy: no response from {closed}.");
    assert_eq!(status.words()[0], text);
}

/// Checks that n1 and n2 have removed n3 without its knowledge, whichever endpoints kvctl starts from.
fn assert_n3_is_removed(nodes: &[Fake]) {
    for order in [&[0, 1, 2][..], &[2, 1, 0], &[1, 2], &[2]] {
        let endpoints = Vec::from_iter(order.iter().map(|at| &*nodes[*at].endpoint)).join(",");
        let purge = endpoints.run(&["purge", "--cluster"]);
        let called = [0, 1, 2].map(|at| purge.words().concat().contains(&nodes[at].endpoint));
        assert_eq!(called, [true, true, false], "{order:?}: {purge:?}");
    }
}

/// Regression: a membership change raises neither the term nor the revision, so the last endpoint won.
#[test]
fn the_newest_member_list_wins() {
    let nodes = Fake::cluster(3);
    let version = |term, index| {
        Some(MemberListVersion {
            term,
            leader_id: 1,
            index,
        })
    };
    for node in &nodes {
        node.state.lock().members[0].leader = false;
    }
    for node in &nodes[..2] {
        let mut state = node.state.lock();
        state.members.pop();
        state.list_version = version(3, 10);
    }
    // n3 has missed the change, or has a longer log from a deposed leader.
    for outdated in [version(3, 9), version(2, 11)] {
        nodes[2].state.lock().list_version = outdated;
        assert_n3_is_removed(&nodes);
    }
}

#[test]
fn among_member_lists_without_a_version_one_with_a_leader_wins() {
    let nodes = Fake::cluster(3);
    for node in &nodes[..2] {
        node.state.lock().members.pop();
    }
    // n3 only lags at first, and then has lost its leader.
    for has_leader in [true, false] {
        nodes[2].state.lock().members[0].leader = has_leader;
        assert_n3_is_removed(&nodes);
    }
}

#[test]
fn a_member_without_a_leader_is_overruled_by_slow_members() {
    let nodes = Fake::cluster(3);
    for node in &nodes[..2] {
        let mut state = node.state.lock();
        state.members.pop();
        state.delay = Duration::from_millis(500);
    }
    nodes[2].state.lock().members[0].leader = false;
    let purge = nodes[2].endpoint.run(&["purge", "--cluster"]);
    let called = [0, 1, 2].map(|at| purge.words().concat().contains(&nodes[at].endpoint));
    assert_eq!(called, [true, true, false], "{purge:?}");
}

#[test]
fn member_list() {
    let nodes = Fake::cluster(2);
    let list = nodes[0].run(&["member", "list"]);
    assert_eq!(list.code, Some(0), "{list:?}");
    let expected = [
        "ID NODE ROLE PEER ADDRESS CLIENT ADDRESS MATCHED".to_owned(),
        format!("1 n1 leader 10.0.0.1:7380 {} 100", nodes[0].endpoint),
        format!("2 n2 voter 10.0.0.2:7380 {} 100", nodes[1].endpoint),
    ];
    assert_eq!(list.words(), expected);
    let json = format!(
        "{{\"id\":1,\"name\":\"n1\",\"role\":\"leader\",\"peer_endpoint\":\"10.0.0.1:7380\",\
         \"client_endpoint\":\"{}\",\"matched_index\":100}}",
        nodes[0].endpoint
    );
    let list = nodes[0].run(&["member", "list", "-w", "jsonl"]);
    assert_eq!(list.text().lines().next(), Some(json.as_str()));
}

fn member_add(first: &Kvd, second: &Kvd, options: &[&str]) -> Output {
    let addresses = ["--peer-addr", &second.peer, "--client-addr", &second.endpoint];
    first.run(&[&["member", "add", "n2"], &addresses[..], options].concat())
}

/// Repeats a command while the leader rejects it, which it does until the other member has all entries.
fn change(node: &Kvd, args: &[&str]) -> Output {
    let started = Instant::now();
    loop {
        let output = node.run(args);
        if output.code != Some(4) || started.elapsed() > Duration::from_secs(60) {
            return output;
        }
    }
}

#[test]
fn a_member_is_added_promoted_made_the_leader_and_removed() {
    let first = Kvd::start();
    let second = Kvd::stopped();
    let command = format!(
        "kvd --name n2 --join {} --data-dir DIR --listen-client {} --listen-peer {}",
        first.peer, second.endpoint, second.peer
    );
    let line = format!(
        "member add n2 --peer-addr {} --client-addr {} --timeout 60s",
        second.peer, second.endpoint
    );
    let (_process, add) = std::thread::scope(|scope| {
        let adding = scope.spawn(|| first.run(&Vec::from_iter(line.split(' '))));
        // A node that starts before it is added exits.
        while !adding.is_finished() && !first.run(&["member", "list"]).text().contains("n2") {}
        (second.execute(&command), adding.join().unwrap())
    });
    assert_eq!(add.code, Some(0), "{add:?}");
    let added = format!("n2 is added as a learner with id 2; start it with:\n  {command}\n");
    assert_eq!(add.text(), added);
    let promote = format!("kvctl member promote n2 --endpoints '{}'", first.endpoint);
    let caught_up = format!("n2 has caught up; promote it with: {promote}\n");
    assert!(add.stderr.ends_with(&caught_up), "{add:?}");
    for member in ["n2", "2"] {
        let promoted = change(&first, &["member", "promote", member]);
        promoted.is(0, "n2 (id 2) is promoted to a voter\n");
    }

    change(&first, &["leader", "transfer"]).is(0, "n2 (id 2) is the leader now\n");
    change(&first, &["leader", "transfer", "n1"]).is(0, "n1 (id 1) is the leader now\n");
    first.run(&["leader", "transfer", "n9"]).is(4, "");

    let removed = "n2 (id 2) is removed; you can delete its data directory\n";
    first.run(&["member", "remove", "n2"]).is(0, removed);
    let unknown = first.run(&["member", "remove", "n2"]);
    assert_eq!(
        unknown.is(4, "").stderr,
        "member n2 not found; members are: n1 (id 1)\n"
    );
}

#[test]
fn member_add_no_wait() {
    let first = Kvd::start();
    let second = Kvd::stopped();
    let add = member_add(&first, &second, &["--no-wait", "-w", "jsonl"]);
    assert_eq!(add.code, Some(0), "{add:?}");
    let json = add.json();
    assert_eq!(json["id"], 2);
    let command = json["start_command"].as_str().unwrap();
    assert!(command.starts_with("kvd --name n2 --join "), "{command}");
    assert!(add.stderr.contains("kvctl member promote n2"), "{add:?}");
    let taken = member_add(&first, &Kvd::stopped(), &["--no-wait"]);
    assert!(taken.is(4, "").stderr.contains("n2 already exists"), "{taken:?}");
}

#[test]
fn leader_show() {
    let nodes = Fake::cluster(3);
    let expected = format!("n1 {} term 3\n", nodes[0].endpoint);
    nodes[0].run(&["leader", "show"]).is(0, &expected);
    assert_eq!(nodes[0].run(&["leader", "show", "-w", "json"]).json()["id"], 1);
}

#[test]
fn no_leader_to_show() {
    let node = Fake::one();
    node.state.lock().members[0].leader = false;
    node.run(&["leader", "show"]).is(3, "");
}

#[test]
fn purge_of_each_endpoint() {
    let node = Kvd::start();
    node.insert(&[("a", "1"), ("b", "2"), ("c", "3")]);
    let line = |index| format!("{}: purged up to {index}\n", node.endpoint);
    node.run(&["purge", "--index", "2"]).is(0, &line(2));
    // One endpoint is unreachable: the other is purged, and the exit code reports the error.
    let both = format!("{},{}", closed_endpoint(), node.endpoint);
    let partly = both.run(&["purge"]);
    let status = node.run(&["status", "-w", "jsonl"]).json();
    let purged = status["purged_index"].as_u64().unwrap();
    assert!(purged > 2, "{status}");
    partly.is(3, &line(purged));
    let early = node.run(&["purge", "--index", "1000000"]);
    early.is(1, "");
    assert!(early.stderr.contains("has not applied 1000000 yet"), "{early:?}");
}

#[test]
fn the_log_level_of_each_endpoint_is_changed() {
    let nodes = [Kvd::start(), Kvd::start()];
    let both = format!("{},{}", nodes[0].endpoint, nodes[1].endpoint);
    let expected = format!("{}: warn\n{}: warn\n", nodes[0].endpoint, nodes[1].endpoint);
    both.run(&["log-level", "warn"]).is(0, &expected);
    let json = nodes[1].run(&["log-level", "-w", "jsonl"]).json();
    assert_eq!(
        (json["endpoint"].as_str(), json["level"].as_str()),
        (Some(&*nodes[1].endpoint), Some("warn"))
    );
}

#[test]
fn health_of_one_member() {
    let nodes = Fake::cluster(2);
    let health = nodes[1].run(&["health"]);
    assert_eq!(health.code, Some(0), "{health:?}");
    let endpoint = &nodes[1].endpoint;
    assert!(
        health
            .text()
            .starts_with(&format!("{endpoint} is healthy: a linearizable read took ")),
        "{health:?}"
    );
    let json = nodes[1].run(&["health", "-w", "jsonl"]).json();
    assert_eq!(
        (json["endpoint"].as_str(), json["healthy"].as_bool()),
        (Some(&**endpoint), Some(true))
    );

    // The second member fails and names the first as the leader: it is unhealthy, although the first one
    // serves.
    let leader = nezha_api::errors::LeaderHint {
        id: 1,
        endpoint: nodes[0].endpoint.clone(),
    };
    nodes[1].fail_with(nezha_api::errors::not_leader("n2", 3, Some(leader)).into());
    let health = nodes[1].run(&["health"]);
    assert_eq!(health.code, Some(6), "{health:?}");
    assert!(
        health.text().starts_with(&format!("{endpoint} is unhealthy: ")),
        "{health:?}"
    );
    let both = nodes[0].run(&["health", "--cluster", "-w", "json"]);
    assert_eq!(both.code, Some(6), "{both:?}");
    let both = both.json();
    assert_eq!(
        (both[0]["healthy"].as_bool(), both[1]["healthy"].as_bool()),
        (Some(true), Some(false))
    );
}

#[test]
fn health_of_a_hanging_or_unreachable_member() {
    let server = Fake::one();
    server.state.lock().hang = true;
    let hung = server.run(&["--timeout", "1s", "health"]);
    assert_eq!(hung.code, Some(6), "{hung:?}");
    let closed = closed_endpoint();
    let lost = closed.run(&["health"]);
    lost.is(6, lost.text());
    assert!(lost.text().contains("refused"), "{lost:?}");
    let lost = closed.run(&["--timeout", "1s", "health", "--cluster"]);
    lost.is(3, "");
}
