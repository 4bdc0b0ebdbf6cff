//! Goal: a bad neighbour also hurts no other client if the members are far apart and its member lags, or if
//! it has the large flow-control window of a distant client.
//! Method: relays delay all messages between members, and strace delays the syncs of a follower. The
//! neighbour delays its responses to pings.

use std::time::Duration;

use nezha_jepsen::cluster::{Cluster, Network, PEER_PORT, block_on};

use super::named;
use super::stage::{Stage, with_small_limits};
use crate::api::followers::slow_down;

const DELAY: Duration = Duration::from_millis(10);
const CASES: &str = "cancels grpc /etcdserverpb.KV/Put follower,\
                     zero-window grpc /etcdserverpb.KV/Range value follower";

#[test]
#[ignore = "needs root"]
fn a_neighbour_at_a_distant_slow_follower_hurts_no_other_client() {
    let lists = std::env::var("NEZHA_NEIGHBOUR").unwrap_or(CASES.into());
    let network = Network::new(3, &[PEER_PORT]).unwrap();
    let check = async || {
        let mut stage = Stage::start_with(with_small_limits(Cluster::on_network(&network))).await;
        for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            network.delay(from, to, DELAY, Duration::ZERO).unwrap();
        }
        let follower = (stage.cluster.leader().await + 1) % 3;
        let _tracer = slow_down(&mut stage.cluster, follower, 3 * DELAY);
        for case in lists.split(',').flat_map(named) {
            match stage.check(&case).await {
                Ok(summary) => println!("{case}: {summary}"),
                Err(error) => panic!("{case}: {error:#}\n{}", stage.log_tails()),
            }
        }
    };
    network.inside(|| block_on(check())).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_neighbour_with_a_grown_window_hurts_no_other_client() {
    let lists = [
        "stalled-large grpc /etcdserverpb.KV/Put",
        "zero-window grpc /nezha.v1.PipelineService/Pipeline put",
    ];
    block_on(async {
        let mut stage = Stage::start().await;
        for mut case in lists.into_iter().flat_map(named) {
            case.attack.pong_delay = 3 * DELAY;
            match stage.check(&case).await {
                Ok(summary) => println!("{case}: {summary}"),
                Err(error) => panic!("{case}: {error:#}\n{}", stage.log_tails()),
            }
        }
    });
}
