//! Process tests: real `kvd` processes on real files, with faults that the kernel injects.
//!
//! Goal: the guarantees of the README hold through kills, network partitions, power cuts, disk failures and invalid
//! input.
//! Method: each file tests one property. Each test starts its own clusters on its own addresses. The tests need root.
//! Run them one at a time (`--test-threads=1`), because several measure memory or count system calls. Each test prints
//! its seed; `NEZHA_SEED` replays it.
#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "the exceptions of the lints for tests do not cover helpers; a failed unwrap is a failed test"
)]

mod harness;

mod addresses;
mod alarms;
mod api;
mod auto_membership;
mod bad_input;
mod cli;
mod clocks;
mod corrupt_replica;
mod corruption;
mod etcd;
mod flush_order;
mod followers;
mod formation;
mod forwarding;
mod gc;
mod gc_raft;
mod history;
mod history_space;
mod idle;
mod interrupted_removal;
mod kills;
mod large_ranges;
mod large_values;
mod last_write;
mod local;
mod marks;
mod members;
mod monitoring;
mod older_copy;
mod partition;
mod permissions;
mod pipeline;
mod planted_bugs;
mod power_cut;
mod range_memory;
mod reads;
mod recover;
mod refusals;
mod refused_writes;
mod replicas;
mod scans;
mod slow_clients;
mod slow_network;
mod snapshots;
mod space;
mod stops;
mod sync_failure;
mod sync_trace;
mod tls;
mod uncommitted;
mod upgrade;
mod watch_clients;
mod watches;
