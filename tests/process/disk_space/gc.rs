//! Goal: gc neither loses nor changes data, even if nodes are killed or have different gc settings. It
//! deletes no data that a lagging member or an open scan needs, and it frees the space.
//! Method: small segments, so that gc has many segments to rewrite. Gc runs are requested continuously on
//! every node, during overwrites and kills. Afterwards the test compares every value on every node. The
//! history is short, so that overwritten values soon become garbage.

use std::time::Duration;

use nezha_api::v1::ScanRequest;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::harness::collection::{
    GcRequests, SEGMENT_BYTES, SHORT_HISTORY, assert_filled, collect, collect_all, fill, fill_value, jobs,
    logged, run, with_small_segments,
};
use crate::harness::load::{Ledger, assert_same_on_every_node};
use crate::harness::membership::wait_logged;
use crate::harness::random;

const KILLS: usize = 6;

/// Enough keys that some are overwritten during a gc job, and few enough that all are soon overwritten.
const HOT_KEYS: usize = 100;

#[test]
#[ignore = "slow"]
fn gc_under_kills_loses_nothing() {
    let seed = random::seed("gc_under_kills_loses_nothing", 21);
    let mut rng = random::rng(seed, 0);
    let mut cluster = with_small_segments(Cluster::new(3), &[SHORT_HISTORY]);
    cluster.start_all();
    let ledger = Ledger::new(seed);
    let overwrites = Ledger::of_overwrites(seed, HOT_KEYS);
    block_on(async {
        cluster.wait_serving().await;
        let load = ledger.start(&cluster.nodes, 8, random::mixed_size);
        let churn = overwrites.start(&cluster.nodes, 8, |_| 9_000);
        let collecting = GcRequests::start(cluster.conns(), Duration::from_millis(100));
        for kill in 0..KILLS {
            load.wait_acknowledged(1_500, SERVING_PATIENCE).await;
            match kill % 3 {
                0 => {
                    let leader = cluster.leader().await;
                    cluster.nodes[leader].kill();
                }
                1 => cluster.nodes[rng.random_range(0..3)].kill(),
                _ => cluster.kill_all(),
            }
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
            cluster.start_all();
            cluster.wait_serving().await;
        }
        load.wait_acknowledged(1_500, SERVING_PATIENCE).await;
        load.stop().await;
        churn.stop().await;
        collecting.stop().await;
        for collected in [false, true] {
            if collected {
                for i in 0..3 {
                    let status = collect_all(&cluster, i).await;
                    let name = &cluster.nodes[i].name;
                    let sum = jobs(&cluster, i);
                    println!(
                        "{name}: {} bytes in files, {} live; {sum:?}; since its last start {} jobs, {} \
                         files removed",
                        status.file_bytes, status.live_bytes, status.jobs_finished, status.files_deleted
                    );
                    assert!(status.jobs_finished > 0 && status.files_deleted > 0, "{status:?}");
                    assert!(
                        sum.records > 0 && sum.overtaken > 0,
                        "no key was overwritten during a gc job on {name}"
                    );
                }
            }
            ledger.assert_holds(&cluster).await;
            overwrites.assert_holds(&cluster).await;
            assert_same_on_every_node(&cluster).await;
        }
    });
    cluster.kill_and_check();
}

/// Gc runs never on one node, automatically on another one, and continuously on the third.
#[test]
#[ignore = "slow"]
fn nodes_with_different_gc_settings_stay_equal() {
    let seed = random::seed("nodes_with_different_gc_settings_stay_equal", 25);
    let mut rng = random::rng(seed, 0);
    let mut cluster = Cluster::new(3);
    let options = [
        "--gc manual --log-segment-bytes 64MiB",
        "--gc auto --log-segment-bytes 1MiB --log-cache-bytes 1MiB",
        "--gc manual --log-segment-bytes 1MiB --log-cache-bytes 64MiB",
    ];
    for (node, options) in cluster.nodes.iter_mut().zip(options) {
        node.extra = options
            .split(' ')
            .chain([SHORT_HISTORY])
            .map(String::from)
            .collect();
    }
    cluster.start_all();
    let ledger = Ledger::new(seed);
    let overwrites = Ledger::of_overwrites(seed, HOT_KEYS);
    block_on(async {
        cluster.wait_serving().await;
        let load = ledger.start(&cluster.nodes, 4, random::mixed_size);
        let churn = overwrites.start(&cluster.nodes, 8, |_| 9_000);
        let collecting = GcRequests::start(vec![cluster.nodes[2].conn()], Duration::from_millis(20));
        let mut order = [0, 1, 2];
        order.shuffle(&mut rng);
        for i in order {
            churn.wait_acknowledged(1_000, SERVING_PATIENCE).await;
            cluster.nodes[i].kill();
            churn.wait_acknowledged(200, SERVING_PATIENCE).await;
            cluster.start_all();
            cluster.wait_serving().await;
        }
        // From now on segments contain only values that are soon overwritten, so that they exceed even the
        // default limits of gc.
        load.stop().await;
        eventually("an automatic gc job on n2", SERVING_PATIENCE, || async {
            match jobs(&cluster, 1).count {
                0 => Err("no job yet".to_string()),
                _ => Ok(()),
            }
        })
        .await;
        churn.stop().await;
        collecting.stop().await;
        ledger.assert_holds(&cluster).await;
        overwrites.assert_holds(&cluster).await;
        assert_same_on_every_node(&cluster).await;
        let sums = [0, 1, 2].map(|i| jobs(&cluster, i));
        println!("jobs of the nodes: {sums:?}");
        assert_eq!(sums[0].count, 0, "n1 must not run gc without a request");
        assert!(sums[2].records > 0, "n3 has moved records");
    });
    cluster.kill_and_check();
}

/// A member that lags within the bound catches up from the log. Beyond the bound it receives a snapshot.
fn one_lags(name: &str, default_seed: u64, bound: &str, by_snapshot: bool) {
    let seed = random::seed(name, default_seed);
    let mut cluster = with_small_segments(
        Cluster::new(3).steady(),
        &[SHORT_HISTORY, "--lagging-log-bytes-max", bound],
    );
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        fill(&cluster, seed, 20, 1..=1).await;
        cluster.wait_caught_up().await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.nodes[away].kill();
        fill(&cluster, seed, 60, 1..=20).await;
        let leader = cluster.leader().await;
        let status = collect(&cluster, leader).await;
        let pinned: u64 = status
            .pins
            .iter()
            .filter(|pin| pin.reason == "log")
            .map(|pin| pin.bytes)
            .sum();
        println!("bound {bound}: {pinned} bytes pinned by the log");
        assert_eq!(pinned > 4 * SEGMENT_BYTES, !by_snapshot, "{status:?}");
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        assert_filled(&cluster, seed, 60, 20).await;
        if by_snapshot {
            wait_logged(&cluster.nodes[away], "installed a snapshot").await;
        }
        let installed = logged(&cluster, away, "installed a snapshot");
        assert_eq!(installed > 0, by_snapshot, "bound {bound}");
        // A snapshot transfer pins the log for a minute. After catching up from the log alone, nothing is
        // pinned.
        if !by_snapshot {
            collect_all(&cluster, leader).await;
        }
        assert_filled(&cluster, seed, 60, 20).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_member_that_lags_finds_its_log() {
    one_lags("a_member_that_lags_finds_its_log", 22, "1GiB", false);
}

#[test]
#[ignore = "slow"]
fn a_member_that_lags_beyond_the_bound_gets_a_snapshot() {
    one_lags(
        "a_member_that_lags_beyond_the_bound_gets_a_snapshot",
        23,
        "2MiB",
        true,
    );
}

#[test]
#[ignore = "slow"]
fn an_open_scan_keeps_its_files_and_gives_them_back() {
    let seed = random::seed("an_open_scan_keeps_its_files_and_gives_them_back", 24);
    let mut cluster = with_small_segments(Cluster::new(3), &[SHORT_HISTORY]).steady();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        fill(&cluster, seed, 900, 1..=1).await;
        let request = ScanRequest {
            prefix: "fill/".into(),
            ..ScanRequest::default()
        };
        let mut kv = cluster.nodes[leader].conn().kv();
        let mut stream = kv.scan(request).await.unwrap().into_inner();
        let mut rows = stream.message().await.unwrap().unwrap().rows;
        fill(&cluster, seed, 900, 2..=2).await;
        let status = collect(&cluster, leader).await;
        assert!(status.pins.iter().any(|pin| pin.reason == "read"), "{status:?}");
        while let Some(mut chunk) = stream.message().await.unwrap() {
            rows.append(&mut chunk.rows);
        }
        assert_eq!(rows.len(), 900);
        for row in rows {
            let key = String::from_utf8(row.key.to_vec()).unwrap();
            assert!(
                row.value == fill_value(seed, &key, 1),
                "{key} differs from its value at the start of the scan"
            );
        }
        drop(stream);
        let status = collect_all(&cluster, leader).await;
        assert!(status.pins.iter().all(|pin| pin.reason != "read"), "{status:?}");
        assert_filled(&cluster, seed, 900, 2).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn new_keys_are_sorted_only_after_many_scans_or_on_request() {
    let options = [SHORT_HISTORY, "--space-floor-bytes=8MiB"];
    let mut cluster = with_small_segments(Cluster::new(1), &options);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let conn = cluster.nodes[0].conn();
        let load = async |numbers: std::ops::Range<u64>| {
            for n in numbers {
                conn.put_surely(&format!("{}/{n}", n % 10), random::value_of(n, b"", 16 << 10))
                    .await;
            }
        };
        load(0..1000).await;
        let status = conn.gc_status().await.unwrap();
        assert_eq!((status.bytes_copied, status.debt.unwrap().l0_bytes), (0, 0));

        let status = collect(&cluster, 0).await;
        assert!(
            status.levels[2].files > 0 && status.bytes_copied <= 2 * status.live_bytes,
            "{status:?}"
        );

        load(1000..3000).await;
        let scan = async || assert_eq!(conn.scan(ScanRequest::default()).await.unwrap().0.len(), 3000);
        scan().await;
        let scanned = conn.gc_status().await.unwrap();
        let debt = scanned.debt.unwrap();
        assert!(debt.credit_bytes > 0 && debt.l0_bytes == 0, "{scanned:?}");
        assert_eq!(scanned.bytes_copied, status.bytes_copied);
        eventually("a sorted log", SERVING_PATIENCE, || async {
            scan().await;
            match conn.gc_status().await.unwrap().bytes_copied - status.bytes_copied {
                0 => Err("nothing is copied".to_string()),
                _ => Ok(()),
            }
        })
        .await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn all_members_sort_a_store_beyond_their_memory_without_a_scan() {
    // Each member has a thousandth of the memory of this machine.
    let options = [SHORT_HISTORY, "--machine-nodes=1000"];
    let mut cluster = with_small_segments(Cluster::new(3), &options);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let conn = cluster.nodes[0].conn();
        // The load ends when the store has outgrown the memory.
        for batch in 0.. {
            assert!(batch < 1000, "no sort has started");
            for n in 0..64 {
                conn.put_surely(&format!("{n}/{batch}"), random::value_of(n, b"", 15 << 10))
                    .await;
            }
            let status = conn.gc_status().await.unwrap();
            if status.bytes_copied > 0 || status.debt.unwrap().l0_bytes > 0 {
                break;
            }
        }
        for node in &cluster.nodes {
            eventually("a sorted store", SERVING_PATIENCE, || async {
                let status = node.conn().gc_status().await.unwrap();
                let is_sorted = status.levels[1].live_bytes > status.live_bytes / 10 * 9;
                is_sorted.then_some(()).ok_or_else(|| format!("{status:?}"))
            })
            .await;
        }
    });
    cluster.kill_and_check();
}

/// Regression: up to 128 MiB in the active log segment stayed unsorted, and kept their garbage.
#[test]
#[ignore = "slow"]
fn a_requested_run_includes_the_active_log_segment() {
    let mut cluster = Cluster::new(3).with_options(&[SHORT_HISTORY]).start_and_serve();
    block_on(async {
        fill(&cluster, 1, 300, 1..=4).await;
        assert_same_on_every_node(&cluster).await;
        for i in 0..3 {
            assert!(collect(&cluster, i).await.jobs_finished > 0);
            collect_all(&cluster, i).await;
        }
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_serving().await;
        assert_filled(&cluster, 1, 300, 4).await;
    });
    cluster.kill_and_check();
}

/// Regression: the status reported a failed job until the next request or restart.
#[test]
#[ignore = "slow"]
fn a_successful_job_clears_the_last_error() {
    let cluster = with_small_segments(Cluster::new(1), &[SHORT_HISTORY]).start_and_serve();
    let values = cluster.nodes[0].dir.join("store-1/values");
    block_on(async {
        fill(&cluster, 1, 300, 1..=1).await;
        std::fs::remove_dir(&values).unwrap();
        assert_ne!(run(&cluster, 0).await.last_error, "");
        std::fs::create_dir(&values).unwrap();
        fill(&cluster, 1, 300, 2..=4).await;
        let conn = cluster.nodes[0].conn();
        eventually("a status without an error", SERVING_PATIENCE, || async {
            let error = conn.gc_status().await.map_err(|s| s.to_string())?.last_error;
            error.is_empty().then_some(()).ok_or(error)
        })
        .await;
        assert_ne!(
            conn.gc_status().await.unwrap().run_error,
            "",
            "the run has still failed"
        );
        assert_eq!(run(&cluster, 0).await.run_error, "");
    });
}
