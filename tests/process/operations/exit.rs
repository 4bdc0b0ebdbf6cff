//! Goal: kvd exits without running static destructors, because its threads may still use RocksDB.
//! Method: the destructor of a preloaded library aborts the process.

use nezha_jepsen::cluster::Cluster;
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::wall_clock::build_preload_library;

use crate::integrity::corruption::active_log;

const LIBRARY: &str = "
#include <stdlib.h>
__attribute__((destructor)) static void fail(void) { abort(); }";
const LOG_FAILED: i32 = 11;

fn serve_with_aborting_destructor() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].env = vec![build_preload_library(cluster.root(), LIBRARY).unwrap()];
    let mut cluster = cluster.start_and_serve();
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", cluster.nodes[0].process().pid())).unwrap();
    assert!(maps.contains("preload.so"), "kvd has not loaded the library");
    cluster
}

#[test]
fn sigterm_runs_no_static_destructor() {
    serve_with_aborting_destructor().nodes[0].stop();
}

#[test]
#[ignore = "needs root"]
fn a_fatal_error_runs_no_static_destructor() {
    let mut cluster = serve_with_aborting_destructor();
    let output = cluster.root().join("trace");
    let node = &mut cluster.nodes[0];
    let file = active_log(&node.dir);
    let _tracer = Tracer::inject_into(node.process().pid(), output, "fdatasync:error=EIO", &file).unwrap();
    node.kvctl(&["put", "k", "v"]);
    let (code, log) = node.ends();
    assert_eq!(code, LOG_FAILED, "{log}");
}
