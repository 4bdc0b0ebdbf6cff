//! Loopback addresses that are unique to each cluster.

use std::sync::atomic::{AtomicU32, Ordering};

/// Number of clusters that this process has created.
static CLUSTERS: AtomicU32 = AtomicU32::new(0);

/// Returns the number of a new cluster, unique in this process.
pub fn next_cluster() -> u32 {
    CLUSTERS.fetch_add(1, Ordering::Relaxed)
}

/// Returns the loopback address of one node. Every node of every cluster has its own, so that ports never
/// collide.
pub fn loopback_host(cluster: u32, node: usize) -> String {
    let pid = std::process::id();
    format!(
        "127.{}.{}.{}",
        16 + pid % 200,
        1 + (pid / 200 + cluster) % 250,
        node + 1
    )
}
