//! Process tests: real `kvd` processes on real files, with faults that the kernel injects.
//!
//! Goal: the guarantees of the README hold through kills, network partitions, power cuts, disk failures and
//! invalid input.
//! Method: each file tests one property. Each test starts its own clusters on its own addresses, and prints
//! its seed; `NEZHA_SEED` replays it. The slow tests and those that need root have `#[ignore]`.
#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "the exceptions of the lints for tests do not cover helpers; a failed unwrap is a failed test"
)]

mod harness;

mod planted_bugs;

/// The calls of both APIs, at the leader and at followers.
mod api {
    mod alarms;
    pub(crate) mod batches;
    mod calls;
    pub(crate) mod clocks;
    pub(crate) mod compression;
    mod deadlines;
    mod etcd;
    pub(crate) mod followers;
    mod forwarding;
    pub(crate) mod history;
    mod pipeline;
    pub(crate) mod reads;
    mod scans;
    mod unix_sockets;
    mod watch_clients;
    pub(crate) mod watches;
}

mod auth;

mod backup;

/// Gc, limits on disk space, and full disks.
mod disk_space {
    mod defrag;
    mod full_cluster;
    mod full_disk;
    mod gc;
    mod gc_raft;
    mod history_space;
    mod readers;
    mod refused_writes;
    mod snapshot_space;
    pub(crate) mod space;
}

/// Acknowledged writes survive kills, power cuts and failed syncs.
mod durability {
    pub(crate) mod flush_order;
    mod kills;
    mod power_cut;
    mod stops;
    mod sync_failure;
    pub(crate) mod sync_trace;
    pub(crate) mod uncommitted;
}

/// The leader dies, hangs or has a bad disk.
mod failover {
    mod calls;
    mod elections;
    mod health;
    pub(crate) mod leaders;
    mod links;
    mod sites;
    mod transactions;
    pub mod write_ids;
}

/// Corrupt files, replicas that differ, and recovery.
mod integrity {
    mod corrupt_replica;
    pub(crate) mod corruption;
    mod last_write;
    mod marks;
    pub(crate) mod older_copy;
    pub(crate) mod recover;
    mod repair;
    mod repair_space;
    pub(crate) mod replicas;
}

/// Memory, CPU time, invalid input and slow connections.
mod limits {
    mod bad_input;
    mod bad_neighbour;
    mod idle;
    pub(crate) mod large_ranges;
    mod large_values;
    mod range_memory;
    mod range_streams;
    mod slow_clients;
    mod slow_network;
}

/// Members join, leave, fall behind and catch up.
mod membership {
    mod addresses;
    pub(crate) mod auto_membership;
    mod formation;
    mod interrupted_removal;
    mod members;
    mod partition;
    mod read_replicas;
    mod snapshots;
    mod upgrade;
}

/// Start, command line, monitoring and security.
mod operations {
    mod certs;
    mod cli;
    mod clients;
    mod etcd_mixin;
    mod etcd_name;
    mod exit;
    mod local;
    pub(crate) mod monitoring;
    mod permissions;
    mod refusals;
    mod signals;
    mod tls;
}
