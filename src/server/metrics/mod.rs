//! Prometheus metrics that accumulate while the process runs. `/metrics` returns them together with the state
//! that `server/api/maintenance/metrics.rs` reads for each request.
//!
//! Where etcd has an equivalent metric we use its name, so that its dashboards and alerts keep working; all
//! other names start with `nezha_`. The metrics are global because a process runs only one node. Simulations
//! run several, but never read them.

pub(crate) mod calls;
pub(crate) mod disk_writes;

use std::sync::LazyLock;

use nezha_connection::metrics::{
    CLIENT_RECEIVED_BYTES, CLIENT_SENT_BYTES, PEER_RECEIVED_BYTES, PEER_SENT_BYTES,
};
use nezha_raft::metrics::APPLY_SECONDS;
pub use nezha_raft::metrics::{LOG_SYNC_SECONDS, PUT_BYTES, seconds};
use nezha_support::metric;
use nezha_watch::metrics::{WATCH_EVENTS, WATCHES};
use prometheus::proto::MetricFamily;
use prometheus::{
    HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, histogram_opts, register_histogram_vec,
    register_int_counter, register_int_counter_vec, register_int_gauge, register_int_gauge_vec,
};

/// Returns all metrics. etcd's are registered even while they are zero, or `rate()` would miss their first
/// event.
pub fn gather() -> Vec<MetricFamily> {
    for counter in [
        &LEADER_CHANGES,
        &PROPOSALS_FAILED,
        &WATCH_EVENTS,
        &CLIENT_RECEIVED_BYTES,
        &CLIENT_SENT_BYTES,
        &PEER_RECEIVED_BYTES,
        &PEER_SENT_BYTES,
    ] {
        LazyLock::force(counter);
    }
    for gauge in [&PROPOSALS_PENDING, &WATCHES, &LEASES, &EXPIRY_BACKLOG_SECONDS] {
        LazyLock::force(gauge);
    }
    LazyLock::force(&LOG_SYNC_SECONDS);
    LazyLock::force(&APPLY_SECONDS);
    prometheus::gather()
}

metric! {
    /// Leader changes that this member has seen.
    LEADER_CHANGES: IntCounter = register_int_counter!(
        "etcd_server_leader_changes_seen_total",
        "Number of leader changes that this member has seen."
    )
}
metric! {
    /// When the certificates of this member expire, by port.
    CERTIFICATE_EXPIRY: IntGaugeVec = register_int_gauge_vec!(
        "nezha_certificate_expiry_timestamp_seconds",
        "Time at which the certificate of a port expires, in seconds since 1970.",
        &["port"]
    )
}
metric! {
    /// Lines that were dropped instead of being written to the audit log.
    AUDIT_LINES_DROPPED: IntCounter = register_int_counter!(
        "nezha_audit_lines_dropped_total",
        "Number of lines that were not written to the audit log."
    )
}
metric! {
    /// Proposed writes that are still waiting for their outcome.
    PROPOSALS_PENDING: IntGauge = register_int_gauge!(
        "etcd_server_proposals_pending",
        "Number of proposed writes without an outcome."
    )
}
metric! {
    /// Proposed writes that failed.
    PROPOSALS_FAILED: IntCounter = register_int_counter!(
        "etcd_server_proposals_failed_total",
        "Number of writes that found no leader, that Raft has dropped, or whose outcome is unknown."
    )
}
metric! {
    /// Number of leases in the cluster. Only the leader counts them.
    LEASES: IntGauge = register_int_gauge!("nezha_leases", "Number of leases. 0 on followers.")
}
metric! {
    /// How far expiry lags behind the deadlines. Only the leader knows it.
    EXPIRY_BACKLOG_SECONDS: IntGauge = register_int_gauge!(
        "nezha_expiry_backlog_seconds",
        "Time since the deadline of the oldest key that has yet to expire. 0 on followers."
    )
}
metric! {
    /// Calls whose headers have arrived, by method.
    CALLS_STARTED: IntCounterVec = register_int_counter_vec!(
        "grpc_server_started_total",
        "Number of started calls. An operation on a pipeline counts as a unary call of KvService.",
        &["grpc_type", "grpc_service", "grpc_method"]
    )
}
metric! {
    /// Completed calls, by method and gRPC code.
    CALLS_HANDLED: IntCounterVec = register_int_counter_vec!(
        "grpc_server_handled_total",
        "Number of completed calls by gRPC code.",
        &["grpc_type", "grpc_service", "grpc_method", "grpc_code"]
    )
}
metric! {
    /// Call latency in seconds, by method.
    CALL_SECONDS: HistogramVec = register_histogram_vec!(
        histogram_opts!(
            "grpc_server_handling_seconds",
            "Duration of calls, from the arrival of the request to the response.",
            seconds()
        ),
        &["grpc_type", "grpc_service", "grpc_method"]
    )
}
