//! Goal: one client cannot hurt another, whichever method it calls and however it misbehaves.
//! Method: a bad neighbour misbehaves at one member, while a victim at each member puts, gets, lists, watches
//! and renews a lease. No call of a victim may fail, and each member must stay below its stated memory.
//!
//! A *case* is a request, a path, a protocol, a way to misbehave, and the role of the member. The seed draws
//! some cases, and `NEZHA_TEST_ALL` selects all. `NEZHA_NEIGHBOUR` selects those whose names have all of its
//! words, such as `NEZHA_NEIGHBOUR="zero-window grpc leader"`. Commas separate several such lists.

mod connections;
mod distant;
mod shared_resources;
mod stage;
mod victim;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nezha::internals::{Ports, ROUTES, all_methods, json_paths};
use nezha_jepsen::cluster::block_on;
use nezha_jepsen::neighbour::{Attack, Protocol, REQUESTS, Request, Way};
use parking_lot::Mutex;
use rand::seq::IndexedRandom;

use crate::harness::random;
use stage::Stage;

/// Cases that each run includes, because they once stopped the calls of other clients or leaked memory. The
/// first would do so if a read counted the stored size of its values.
const REGRESSIONS: [&str; 9] = [
    "many-calls grpc /nezha.v1.KvService/Get compressed follower",
    "zero-window grpc /grpc.reflection.v1.ServerReflection/ServerReflectionInfo file follower",
    "cancels grpc /v3lockpb.Lock/Lock waiter follower",
    "unread-socket json-http1 /v3/watch idle follower",
    "zero-window grpc /nezha.v1.PipelineService/Pipeline get follower",
    "zero-window grpc /etcdserverpb.KV/Range value leader",
    "zero-window grpc /etcdserverpb.KV/Range range leader",
    "stalled-large grpc /etcdserverpb.KV/Txn put leader",
    "slow-reader grpc /v3electionpb.Election/Proclaim value follower",
];

/// Number of cases after which a new cluster starts. The bound on the memory has no room for the memtables
/// that hundreds of cases would fill.
const CASES_PER_CLUSTER: usize = 30;
/// Number of clusters that run at the same time.
const CLUSTERS_MAX: usize = 4;

/// An attack on one member.
#[derive(Clone, Copy)]
struct Case {
    attack: Attack,
    is_at_leader: bool,
    /// Whether the neighbour calls the peer port, as a stranger.
    is_at_peer_port: bool,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_at_leader { "leader" } else { "follower" };
        write!(f, "{} {role}", self.attack)
    }
}

/// Returns the requests for one path of a method. A path without its own has those of the first path.
fn requests(path: &str, first_path: &str) -> Vec<&'static Request> {
    let of = |path| Vec::from_iter(REQUESTS.iter().filter(|request| request.path == path));
    let requests = [of(path), of(first_path)].into_iter().find(|of| !of.is_empty());
    requests.unwrap_or_else(|| panic!("{path} has no row in jepsen/src/neighbour/requests.rs"))
}

/// Returns the cases of all methods.
fn all_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for row in all_methods(ROUTES) {
        let grpc = row.paths.iter().map(|path| (*path, Protocol::Grpc));
        let json = [Protocol::JsonHttp1, Protocol::JsonHttp2]
            .into_iter()
            .flat_map(|protocol| json_paths(row).map(move |path| (path, protocol)));
        for (path, protocol) in grpc.chain(json) {
            let requests = requests(path, row.paths[0]).into_iter();
            for attack in requests.flat_map(|request| Attack::each_way(request, path, protocol)) {
                cases.extend([true, false].map(|is_at_leader| Case {
                    attack,
                    is_at_leader,
                    is_at_peer_port: row.ports == Ports::Peer,
                }));
            }
        }
    }
    cases
}

/// Returns the cases whose names have all of these words.
fn named(words: &str) -> Vec<Case> {
    let mut cases = all_cases();
    cases.retain(|case| {
        let name = case.to_string();
        let has = |word| name.split(' ').any(|own| own == word);
        words.split_whitespace().all(has)
    });
    assert!(!cases.is_empty(), "no case has the words {words:?}");
    cases
}

/// Draws two cases for each way. The first one has a request with a load, because most methods have none.
fn draw(seed: u64) -> Vec<Case> {
    let all = all_cases();
    let mut rng = random::rng(seed, 0);
    let mut cases = REGRESSIONS.map(named).concat();
    for way in Way::ALL {
        for needs_load in [true, false] {
            let fits =
                |case: &&Case| case.attack.way == way && !(needs_load && case.attack.request.load.is_empty());
            cases.push(**Vec::from_iter(all.iter().filter(fits)).choose(&mut rng).unwrap());
        }
    }
    cases
}

#[test]
#[ignore = "slow"]
fn a_bad_neighbour_hurts_no_other_client() {
    let seed = random::seed("a_bad_neighbour_hurts_no_other_client", 14056544091213886540);
    let cases = match std::env::var("NEZHA_NEIGHBOUR") {
        Ok(lists) => lists.split(',').flat_map(named).collect(),
        Err(_) if nezha_seeds::is_complete() => all_cases(),
        Err(_) => draw(seed),
    };
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    let check_cases = async || {
        let mut reusable = None;
        while let number = next.fetch_add(1, Ordering::Relaxed)
            && let Some(case) = cases.get(number)
        {
            let (mut stage, used) = match reusable.take() {
                Some(reused) => reused,
                None => (Stage::start().await, 1),
            };
            let name = format!("{}/{} {case}", number + 1, cases.len());
            match stage.check(case).await {
                Ok(summary) => {
                    println!("{name}: {summary}");
                    reusable = (used < CASES_PER_CLUSTER).then_some((stage, used + 1));
                }
                Err(error) => {
                    println!("{name}: FAILED: {error:#}\n{}", stage.log_tails());
                    failures
                        .lock()
                        .push(format!("NEZHA_NEIGHBOUR=\"{case}\": {error:#}"));
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..(cases.len() / CASES_PER_CLUSTER).clamp(1, CLUSTERS_MAX) {
            scope.spawn(|| block_on(check_cases()));
        }
    });
    let failures = failures.into_inner();
    assert!(failures.is_empty(), "failed cases:\n{}", failures.join("\n"));
}

/// Prints the 99th percentile of the victims' calls: alone, next to a neighbour that replaces each refused
/// call, and next to one that only holds its resources.
#[test]
#[ignore = "a measurement, which needs an idle machine"]
fn latency_next_to_a_bad_neighbour() {
    const PERIOD: Duration = Duration::from_secs(10);
    let lists = std::env::var("NEZHA_NEIGHBOUR").unwrap_or("grpc leader".into());
    let mut cases = Vec::from_iter(lists.split(',').flat_map(named));
    cases.retain(|Case { attack, .. }| {
        let holds = matches!(
            attack.way,
            Way::ZeroWindow | Way::UnreadSocket | Way::StalledLarge
        );
        holds && attack.path == attack.request.path && !attack.request.load.is_empty()
    });
    block_on(async {
        let mut stage = Stage::start().await;
        for case in cases {
            let alone = stage.p99(PERIOD).await.unwrap();
            let neighbour = stage.start_neighbour(&case).await.unwrap();
            let calling = stage.p99(PERIOD).await.unwrap();
            neighbour.hold();
            // The calls that wait for admission time out first.
            stage.p99(PERIOD).await.unwrap();
            let holding = stage.p99(PERIOD).await.unwrap();
            let held = stage.counted_mib().await;
            let activity = neighbour.stop().unwrap();
            stage.wait_for_release().await.unwrap();
            let [calling, holding] = [calling, holding].map(|p99| p99.div_duration_f64(alone));
            println!(
                "{case}: alone {alone:.1?}; calling {calling:.1} times; holding {held} MiB {holding:.1} \
                 times; {activity:?}"
            );
        }
    });
}
