//! Counters and histograms of this process, which `/metrics` returns together with the state that
//! `server/api/maintenance/metrics.rs` reads at each request.
//!
//! Metrics that exist in etcd have its names, so that its dashboards and alerts work; the others start with
//! `nezha_`. They are global: a process has only one node, except in simulations, which do not read them.

pub mod calls;

use std::sync::LazyLock;

use prometheus::proto::MetricFamily;
use prometheus::{
    Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, exponential_buckets,
    histogram_opts, register_histogram, register_histogram_vec, register_int_counter,
    register_int_counter_vec, register_int_gauge, register_int_gauge_vec,
};

/// Defines a metric in the default registry.
macro_rules! metric {
    ($(#[$doc:meta])* $name:ident: $type:ty = $register:ident!($($arg:expr),+ $(,)?)) => {
        $(#[$doc])*
        pub static $name: LazyLock<$type> =
            LazyLock::new(|| $register!($($arg),+).expect("the name is valid and unique"));
    };
}

/// Returns all metrics. Those of etcd exist before their first event, which a rate would otherwise miss.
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
    LazyLock::force(&PROPOSALS_PENDING);
    LazyLock::force(&LOG_SYNC_SECONDS);
    LazyLock::force(&APPLY_SECONDS);
    prometheus::gather()
}

/// Upper bounds from 0.1 ms to 13 s.
pub fn seconds() -> Vec<f64> {
    exponential_buckets(1e-4, 2.0, 18).expect("the bounds are valid")
}

metric! {
    /// Duration of a write and sync of the log, including the callbacks.
    LOG_SYNC_SECONDS: Histogram = register_histogram!(histogram_opts!(
        "etcd_disk_wal_fsync_duration_seconds",
        "Duration of writing and syncing one group of log entries.",
        seconds()
    ))
}
metric! {
    /// Bytes of keys and values in the entries that this member has appended.
    PUT_BYTES: IntCounter = register_int_counter!(
        "nezha_put_bytes_total",
        "Bytes of keys and values that this member has appended to its log."
    )
}
metric! {
    /// Duration of applying a batch of entries to the index.
    APPLY_SECONDS: Histogram = register_histogram!(histogram_opts!(
        "etcd_disk_backend_commit_duration_seconds",
        "Duration of applying one batch of log entries to the index.",
        seconds()
    ))
}
metric! {
    /// Changes of the leader that this member has seen.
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
    /// Lines that the audit log lacks.
    AUDIT_LINES_DROPPED: IntCounter = register_int_counter!(
        "nezha_audit_lines_dropped_total",
        "Number of lines that were not written to the audit log."
    )
}
metric! {
    /// Proposed writes without an outcome.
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
    /// Round trip of a heartbeat, by member id.
    PEER_ROUND_TRIP_SECONDS: HistogramVec = register_histogram_vec!(
        histogram_opts!(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time of a heartbeat to another member.",
            seconds()
        ),
        &["To"]
    )
}
metric! {
    /// Failed requests to other members, by member id.
    PEER_SEND_FAILURES: IntCounterVec = register_int_counter_vec!(
        "etcd_network_peer_sent_failures_total",
        "Number of failed requests to another member.",
        &["To"]
    )
}
metric! {
    /// Bytes that other members have sent, on connections of both directions.
    PEER_RECEIVED_BYTES: IntCounter = register_int_counter!(
        "etcd_network_peer_received_bytes_total",
        "Number of bytes received from other members."
    )
}
metric! {
    /// Bytes sent to other members.
    PEER_SENT_BYTES: IntCounter = register_int_counter!(
        "etcd_network_peer_sent_bytes_total",
        "Number of bytes sent to other members."
    )
}
metric! {
    /// Bytes that clients have sent.
    CLIENT_RECEIVED_BYTES: IntCounter = register_int_counter!(
        "etcd_network_client_grpc_received_bytes_total",
        "Number of bytes received on the client port."
    )
}
metric! {
    /// Bytes sent to clients.
    CLIENT_SENT_BYTES: IntCounter = register_int_counter!(
        "etcd_network_client_grpc_sent_bytes_total",
        "Number of bytes sent on the client port."
    )
}
metric! {
    /// Open connections, by port.
    CONNECTIONS: IntGaugeVec = register_int_gauge_vec!(
        "nezha_connections",
        "Number of open connections by port.",
        &["port"]
    )
}
metric! {
    /// Connections that this member has closed to protect others, by reason.
    CLIENT_CUTOFFS: IntCounterVec = register_int_counter_vec!(
        "nezha_client_cutoffs_total",
        "Number of connections that were cut off to protect other clients.",
        &["reason"]
    )
}
metric! {
    /// Failed TLS handshakes, by port.
    TLS_HANDSHAKE_FAILURES: IntCounterVec = register_int_counter_vec!(
        "nezha_tls_handshake_failures_total",
        "Number of failed TLS handshakes by port.",
        &["port"]
    )
}
metric! {
    /// Watch streams, waiting locks and observed elections.
    WATCH_STREAMS: IntGauge = register_int_gauge!(
        "nezha_watch_streams",
        "Number of watch streams, waiting locks and observed elections."
    )
}
metric! {
    /// Watches on all streams.
    WATCHES: IntGauge = register_int_gauge!("nezha_watches", "Number of watches.")
}
metric! {
    /// Events, counted for each watch that receives them.
    WATCH_EVENTS: IntCounter = register_int_counter!(
        "etcd_debugging_mvcc_events_total",
        "Number of events sent to watches."
    )
}
metric! {
    /// Pages of the history that watches have read.
    WATCH_HISTORY_READS: IntCounter = register_int_counter!(
        "nezha_watch_history_reads_total",
        "Number of reads of the history for watches that were slow or started in the past."
    )
}
metric! {
    /// Started calls.
    CALLS_STARTED: IntCounterVec = register_int_counter_vec!(
        "grpc_server_started_total",
        "Number of started calls. An operation on a pipeline counts as a unary call of KvService.",
        &["grpc_type", "grpc_service", "grpc_method"]
    )
}
metric! {
    /// Completed calls.
    CALLS_HANDLED: IntCounterVec = register_int_counter_vec!(
        "grpc_server_handled_total",
        "Number of completed calls by gRPC code.",
        &["grpc_type", "grpc_service", "grpc_method", "grpc_code"]
    )
}
metric! {
    /// Duration of calls.
    CALL_SECONDS: HistogramVec = register_histogram_vec!(
        histogram_opts!(
            "grpc_server_handling_seconds",
            "Duration of calls, from the arrival of the request to the response.",
            seconds()
        ),
        &["grpc_type", "grpc_service", "grpc_method"]
    )
}
