//! Metrics for the log, apply and peers.

use nezha_support::metric;
use prometheus::{
    Histogram, HistogramVec, IntCounter, IntCounterVec, exponential_buckets, histogram_opts,
    register_histogram, register_histogram_vec, register_int_counter, register_int_counter_vec,
};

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
    /// Bytes of keys and values in the entries that this member has appended, before compression.
    PUT_BYTES: IntCounter = register_int_counter!(
        "nezha_put_bytes_total",
        "Bytes of keys and values that this member has appended to its log, before compression."
    )
}
metric! {
    /// Stored size of the entries that this member has appended, with their headers and requests.
    LOG_ENTRY_BYTES: IntCounter = register_int_counter!(
        "nezha_log_entry_bytes_total",
        "Size of the entries that this member has appended to its log, with headers and after compression."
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
