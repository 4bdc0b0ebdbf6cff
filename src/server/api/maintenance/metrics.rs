//! Exports this node's state as Prometheus metrics, read afresh for each request.

use nezha_api::v1::{GcLevel, GcStatusResponse};
use nezha_raft::LinkStatus;
use nezha_raft::ServerState;
use nezha_store::StoreError;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec, Opts, TextEncoder};

use super::MaintenanceHandler;
use crate::metrics::disk_writes::written_bytes;

/// Names of the GC levels, in the order of [`GcStatusResponse::levels`].
const LEVELS: [&str; 4] = ["log", "sorted", "bottom", "history"];

/// Metrics that exist only while one request is served.
#[derive(Default)]
struct NodeMetrics(Vec<MetricFamily>);

impl NodeMetrics {
    fn gauge(&mut self, name: &str, help: &str, value: impl Into<Number>) {
        self.gauges(name, help, "", &[("", value.into().0)]);
    }

    /// Adds a gauge with the label `label`, or without one if it is empty. Without values, the metric is
    /// absent.
    fn gauges(&mut self, name: &str, help: &str, label: &str, values: &[(&str, f64)]) {
        if values.is_empty() {
            return;
        }
        let opts = Opts::new(name, help);
        if label.is_empty() {
            let gauge = Gauge::with_opts(opts).expect("the name is valid");
            gauge.set(values.iter().map(|(_, value)| value).sum());
            return self.0.extend(gauge.collect());
        }
        let gauges = GaugeVec::new(opts, &[label]).expect("the names are valid");
        for (of, value) in values {
            gauges.with_label_values(&[of]).add(*value);
        }
        self.0.extend(gauges.collect());
    }

    fn links(&mut self, links: Vec<LinkStatus>) {
        if links.is_empty() {
            return;
        }
        let opts = Opts::new(
            "nezha_peer_unreachable_seconds",
            "Time for which this member has been unable to call another one. 0 if the link works.",
        );
        let gauges = GaugeVec::new(opts, &["peer", "cause"]).expect("the names are valid");
        for link in links {
            let (seconds, cause) = match link.outage {
                Some(outage) => (outage.duration.as_secs_f64(), outage.failure.cause.label()),
                None => (0.0, "none"),
            };
            gauges
                .with_label_values(&[link.name.as_str(), cause])
                .set(seconds);
        }
        self.0.extend(gauges.collect());
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        let counter = IntCounter::new(name, help).expect("the name is valid");
        counter.inc_by(value);
        self.0.extend(counter.collect());
    }

    fn counters(&mut self, name: &str, help: &str, label: &str, values: &[(&str, u64)]) {
        let counters = IntCounterVec::new(Opts::new(name, help), &[label]).expect("the names are valid");
        for (of, value) in values {
            counters.with_label_values(&[of]).inc_by(*value);
        }
        self.0.extend(counters.collect());
    }
}

/// A value of a gauge.
struct Number(f64);

impl From<u64> for Number {
    fn from(value: u64) -> Self {
        Number(value as f64)
    }
}

impl From<bool> for Number {
    fn from(value: bool) -> Self {
        Number(f64::from(u8::from(value)))
    }
}

impl MaintenanceHandler {
    /// Returns all metrics in Prometheus's text format. Its thread holds `slot`, even if the caller stops
    /// waiting. Errors: files or disk space cannot be read.
    pub(crate) async fn metrics(&self, slot: impl Send + 'static) -> Result<String, String> {
        let this = self.clone();
        let encoded = self.store.executor().spawn_blocking(move || {
            let _slot = slot;
            let metrics = this.gather().map_err(|error| error.to_string())?;
            crate::metrics::calls::register();
            let mut families = crate::metrics::gather();
            families.extend(metrics.0);
            let encoded = TextEncoder::new().encode_to_string(&families);
            encoded.map_err(|error| error.to_string())
        });
        encoded.await.map_err(|error| error.to_string())?
    }

    fn gather(&self) -> Result<NodeMetrics, StoreError> {
        let mut metrics = NodeMetrics::default();
        self.raft_metrics(&mut metrics);
        metrics.gauge(
            "nezha_client_memory_bytes",
            "Memory that clients hold.",
            self.accountant.refresh(),
        );
        metrics.gauge(
            "nezha_client_memory_max_bytes",
            "Limit of the memory for clients (--client-memory-bytes).",
            self.accountant.budget,
        );
        if let Some(bytes) = written_bytes() {
            metrics.counter(
                "nezha_disk_written_bytes_total",
                "Bytes that this member has written to disk: log with its zeros, gc, index and snapshots.",
                bytes,
            );
        }
        self.store_metrics(&mut metrics)?;
        gc_metrics(&mut metrics, &self.gc.status()?);
        Ok(metrics)
    }

    fn raft_metrics(&self, to: &mut NodeMetrics) {
        let raft = self.raft.metrics();
        to.gauge(
            "etcd_server_has_leader",
            "Whether this member has a leader that a majority has recently confirmed.",
            raft.leader.is_some(),
        );
        to.gauge(
            "etcd_server_is_leader",
            "Whether this member is the leader, and has a majority.",
            raft.is_leader(),
        );
        to.gauge(
            "etcd_server_is_learner",
            "Whether this member is a learner.",
            raft.role == ServerState::Learner,
        );
        to.counter(
            "etcd_server_proposals_committed_total",
            "Last committed log index that this member knows.",
            raft.committed,
        );
        to.counter(
            "etcd_server_proposals_applied_total",
            "Last log index that this member has applied.",
            raft.applied,
        );
        to.gauge("nezha_raft_term", "Raft term of this member.", raft.term);
        to.gauge(
            "nezha_raft_last_log_index",
            "Last log index on this member.",
            raft.last_log_index,
        );
        to.gauge(
            "nezha_raft_flushed_index",
            "Log index up to which the index is flushed. A restart replays later entries.",
            raft.flushed,
        );
        to.gauge(
            "nezha_raft_purged_index",
            "Log index up to which the log is purged.",
            raft.purged,
        );
        let lags: Vec<(&str, f64)> = (raft.members.iter())
            .filter_map(|member| {
                let lag = raft.last_log_index.saturating_sub(member.matched?);
                Some((member.node.name.as_str(), lag as f64))
            })
            .collect();
        to.gauges(
            "nezha_raft_member_lag_entries",
            "Log entries that a member lacks. Only on the leader.",
            "member",
            &lags,
        );
        to.links(self.raft.links());
        let pending = self.raft.pending_commit();
        to.gauge(
            "nezha_raft_pending_commit_seconds",
            "Age of the oldest log entry that is not committed. 0 on followers.",
            pending.map_or(0, |pending| pending.age.as_secs()),
        );
        to.gauge(
            "nezha_ready",
            "Whether this member has replayed its log.",
            self.readiness.is_ready(),
        );
        to.gauge(
            "nezha_healthy",
            "Whether this member finds no fault in its disk, its index and apply.",
            self.raft.health().why_unready().is_none(),
        );
    }

    fn store_metrics(&self, to: &mut NodeMetrics) -> Result<(), StoreError> {
        let store = &self.store;
        let index = store.index();
        let state = index.state();
        let disk_bytes = self.disk_usage.disk_bytes()?;
        let disk = self.disk_usage.disk_budget().space()?;
        let reserve_bytes = self.gc.write_controller().disk().reserve.bytes();
        self.backup_metrics(to);
        to.gauge(
            "nezha_alarms",
            "Number of alarms that clients have activated.",
            store.system().alarms().active.len() as u64,
        );
        to.gauge(
            "nezha_disk_used_ratio",
            "Used part of the disk, as in df.",
            Number(disk.used_ratio()),
        );
        to.gauge(
            "nezha_history_shortened",
            "Whether this member has dropped revisions for lack of space in the last hour.",
            self.compactor.has_shortened(),
        );
        to.gauge("nezha_keys", "Number of keys.", state.keys);
        to.gauge(
            "nezha_data_original_bytes",
            "Size of the current keys and values with their record headers, before compression.",
            state.original_bytes(),
        );
        to.gauge(
            "nezha_data_stored_bytes",
            "Size of the current keys and values with their record headers, after compression.",
            state.live_bytes,
        );
        to.gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            "Disk space that the data directory uses.",
            disk_bytes,
        );
        to.gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Disk space of keys, values and history, without garbage.",
            self.disk_usage.bytes_in_use(disk_bytes),
        );
        // Without a size, the quota would always look exhausted.
        if disk.is_known() {
            to.gauge(
            "etcd_server_quota_backend_bytes",
            "Size of the data directory at which puts fail: used and free space, without the reserve for gc.",
            disk_bytes + disk.free.saturating_sub(reserve_bytes),
        );
        }
        self.index_cache_metrics(to);
        self.integrity_metrics(to);
        Ok(())
    }

    fn backup_metrics(&self, to: &mut NodeMetrics) {
        let store = &self.store;
        let backups = store.system().backups();
        let times = [
            ("continuous", backups.continuous_ms),
            ("single", backups.single_ms),
        ];
        let times = times.into_iter().filter(|(_, time_ms)| *time_ms > 0);
        to.gauges(
            "nezha_backup_timestamp_seconds",
            "Newest time that a backup can restore.",
            "kind",
            &Vec::from_iter(times.map(|(kind, time_ms)| (kind, time_ms as f64 / 1000.0))),
        );
        to.gauge(
            "nezha_backup_oldest_timestamp_seconds",
            "Oldest time that a running continuous backup can restore without a gap. 0: unknown.",
            backups
                .oldest_restorable_ms(store.executor().clock_ms())
                .unwrap_or(0)
                / 1000,
        );
    }

    fn index_cache_metrics(&self, to: &mut NodeMetrics) {
        let cache = self.store.index().cache_stats();
        to.gauge(
            "nezha_index_cache_bytes",
            "Size of the index cache.",
            cache.used_bytes,
        );
        to.gauge(
            "nezha_index_cache_capacity_bytes",
            "Maximum size of the index cache.",
            cache.capacity_bytes,
        );
        to.counter(
            "nezha_index_reads_total",
            "Number of lookups of index blocks.",
            cache.reads,
        );
        to.counter(
            "nezha_index_misses_total",
            "Number of lookups of index blocks that were not in the cache.",
            cache.misses,
        );
    }

    /// Adds the metrics of corrupt files, scrubs and the comparison of replicas.
    fn integrity_metrics(&self, to: &mut NodeMetrics) {
        let store = &self.store;
        to.gauge(
            "nezha_corrupt_files",
            "Number of files with corrupt records.",
            store.marks().corrupt_files().len() as u64,
        );
        to.counter(
            "nezha_repaired_files_total",
            "Number of corrupt segments that were replaced.",
            self.gc.files_repaired(),
        );
        let scrub = self.scrubber.status();
        to.gauge(
            "nezha_scrub_running",
            "Whether a scrub is running.",
            scrub.running,
        );
        to.gauge(
            "nezha_scrub_last_finished_timestamp_seconds",
            "End of the last complete scrub; 0 before the first one.",
            scrub.last_finished_ms / 1000,
        );
        to.gauge(
            "nezha_scrub_last_corrupt_files",
            "Number of corrupt files that the last complete scrub has found.",
            scrub.last_corrupt_files,
        );
        to.gauge(
            "nezha_replica_inconsistent",
            "Whether the keys of this member differ from those of another member that may be correct.",
            store.marks().difference().is_some(),
        );
        to.gauge(
            "nezha_replica_in_minority",
            "Whether the keys of this member differ from those of the majority.",
            store.is_minority(),
        );
    }
}

fn gc_metrics(to: &mut NodeMetrics, status: &GcStatusResponse) {
    let history = status.history.unwrap_or_default();
    let space = status.space.clone().unwrap_or_default();
    to.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "Oldest revision that can be read.",
        history.oldest_revision,
    );
    to.gauge(
        "nezha_history_start_timestamp_seconds",
        "Oldest time that can be read or reverted to; 0 without a history.",
        history.start_ms / 1000,
    );
    to.gauge("nezha_history_bytes", "Size of the history.", history.bytes);
    to.gauge(
        "nezha_history_limit_bytes",
        "Limit on the size of the history; 0 while it is off.",
        history.bytes_max,
    );
    let by_level = |of: fn(&GcLevel) -> u64| -> Vec<(&str, f64)> {
        let levels = LEVELS.into_iter().zip(&status.levels);
        levels.map(|(name, level)| (name, of(level) as f64)).collect()
    };
    to.gauges(
        "nezha_gc_files",
        "Number of sealed segments by level.",
        "level",
        &by_level(|level| level.files),
    );
    to.gauges(
        "nezha_gc_file_bytes",
        "Size of the sealed segments by level.",
        "level",
        &by_level(|level| level.bytes),
    );
    to.gauge(
        "nezha_active_segment_bytes",
        "Size of the log segment that receives the writes.",
        status.active_bytes(),
    );
    to.gauges(
        "nezha_gc_garbage_bytes",
        "Bytes that gc would free by level.",
        "level",
        &by_level(|level| level.garbage_bytes),
    );
    to.gauge("nezha_gc_running", "Whether a gc job runs.", status.job.is_some());
    to.counter(
        "nezha_gc_jobs_total",
        "Number of completed gc jobs.",
        status.jobs_finished,
    );
    to.counter(
        "nezha_gc_copied_bytes_total",
        "Bytes that gc has copied.",
        status.bytes_copied,
    );
    to.counter(
        "nezha_gc_deleted_files_total",
        "Number of deleted segments.",
        status.files_deleted,
    );
    let pins: Vec<(&str, f64)> = ["read", "snapshot", "log", "corruption"]
        .map(|reason| {
            let pinned = status.pins.iter().filter(|pin| pin.reason == reason);
            (reason, pinned.map(|pin| pin.bytes).sum::<u64>() as f64)
        })
        .into();
    to.gauges(
        "nezha_pinned_bytes",
        "Size of the segments that gc cannot delete or rewrite, by reason.",
        "reason",
        &pins,
    );
    to.counters(
        "nezha_write_stalls_total",
        "Number of writes that were delayed or rejected for lack of space.",
        "action",
        &[
            ("delayed", space.writes_delayed),
            ("rejected", space.writes_rejected),
        ],
    );
    to.gauge("nezha_disk_free_bytes", "Free disk space.", space.disk_free_bytes);
    to.gauge(
        "nezha_disk_reserve_bytes",
        "Free disk space reserved for gc.",
        space.disk_reserve_bytes,
    );
    to.gauge(
        "nezha_disk_low",
        "Whether writes are rejected because the disk is almost full.",
        space.disk_low,
    );
}
