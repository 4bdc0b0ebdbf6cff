//! Goal: an idle node uses almost no CPU.
//! Method: the test reads the CPU time of each node, and how often its threads wait, from the statistics of
//! the kernel. The CPU time reveals a busy loop, and the waits reveal polling. Neither includes the time
//! that a thread waits for a core, so the test also passes on a loaded machine.

use std::time::Duration;

use nezha_jepsen::cluster::{Cluster, block_on};

/// Heartbeats, checks of files and disks, and the timers of the runtime cause about a hundred waits.
const SLEEPS_PER_SECOND_MAX: u64 = 300;
/// A fifth of a core. An idle node uses about 10 ms per second, and a busy loop all that it can get.
const CPU_MS_PER_SECOND_MAX: u64 = 200;
/// The unit of the times in `/proc`: `USER_HZ` is 100.
const TICK_MS: u64 = 10;
const SECONDS: u64 = 3;

/// Returns the CPU time that all threads of a process have used, in milliseconds.
fn cpu_ms(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    // The name of the program may contain spaces. `utime` and `stime` are the 12th and 13th field after it.
    let (_, fields) = stat.rsplit_once(')').unwrap();
    let times = fields.split_whitespace().skip(11).take(2);
    let ticks: u64 = times.map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    ticks * TICK_MS
}

/// Returns how often all threads of a process have waited in total.
fn sleeps(pid: u32) -> u64 {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    // A thread may have ended since the directory was listed.
    let statuses = tasks.filter_map(|task| std::fs::read_to_string(task.unwrap().path().join("status")).ok());
    statuses
        .map(|status| {
            let line = status
                .lines()
                .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            line.unwrap().trim().parse::<u64>().unwrap()
        })
        .sum()
}

#[test]
#[ignore = "slow"]
fn an_idle_cluster_sleeps() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        cluster.wait_caught_up().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let pids: Vec<u32> = (0..3).map(|i| cluster.nodes[i].process().pid()).collect();
        let sleeps_before: Vec<u64> = pids.iter().map(|pid| sleeps(*pid)).collect();
        let cpu_ms_before: Vec<u64> = pids.iter().map(|pid| cpu_ms(*pid)).collect();
        tokio::time::sleep(Duration::from_secs(SECONDS)).await;
        for (i, pid) in pids.into_iter().enumerate() {
            let slept = sleeps(pid).saturating_sub(sleeps_before[i]);
            let used_ms = cpu_ms(pid).saturating_sub(cpu_ms_before[i]);
            let usage = format!("node {i}: {slept} waits and {used_ms} ms of CPU time in {SECONDS} s");
            println!("{usage}");
            assert!(slept <= SECONDS * SLEEPS_PER_SECOND_MAX, "{usage}");
            assert!(used_ms <= SECONDS * CPU_MS_PER_SECOND_MAX, "{usage}");
        }
    });
}
