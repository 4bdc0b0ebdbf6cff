//! `MaintenanceService`: this node's status, metrics, GC, hashes, purge and log level. These calls are about
//! one node, so they are never forwarded to the leader.

mod catch_up;
mod clients;
mod hash;
mod health_checks;
mod mark;
mod metrics;
mod reclaim;
mod scrub;
mod warnings;

use std::sync::Arc;
use std::time::Instant as StdInstant;

use nezha_api::errors::{self, CallError};
use nezha_api::v1::{
    GcPauseRequest, GcPauseResponse, GcResumeRequest, GcResumeResponse, GcRunRequest, GcRunResponse,
    GcStatusRequest, GcStatusResponse, HashRequest, HashResponse, LogLevelRequest, LogLevelResponse,
    PurgeRequest, PurgeResponse, Role, StatusRequest, StatusResponse,
};
use nezha_connection::memory::Accountant;
use nezha_health::MemberFault;
use nezha_raft::{AdminError, LogRetention, RaftMonitor, RaftStatus, ServerState};
use nezha_store::{DiskUsage, KEY_BYTES_MAX, StoreReader};
use nezha_support::panics::Mutex;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::api::proposer::Proposer;
use crate::api::readers::Readers;
use crate::gate::Gate;
use crate::gate::call_context::CallContext;
use crate::logging;
use crate::metrics::{
    PUT_BYTES,
    disk_writes::{includes_log, written_bytes},
};
use crate::node_state::{Readiness, Responder};
use crate::tasks::certificate_expiry::Certificates;
use crate::tasks::compactor::Compactor;
use crate::tasks::gc::GcWorker;
use crate::tasks::scrub::Scrubber;
use health_checks::SERVICE_WAIT;

pub use hash::Hasher;
pub use warnings::disk_size_warning;

/// Implements `MaintenanceService`.
#[derive(Clone)]
pub struct MaintenanceHandler {
    pub(super) responder: Arc<Responder>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) store: Arc<StoreReader>,
    pub(super) disk_usage: Arc<DiskUsage>,
    pub(super) raft: Arc<RaftMonitor>,
    pub(super) log_retention: Arc<LogRetention>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) readers: Arc<Readers>,
    pub(super) gate: Arc<Gate>,
    pub(super) gc: Arc<GcWorker>,
    pub(super) scrubber: Arc<Scrubber>,
    pub(super) compactor: Arc<Compactor>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) accountant: Arc<Accountant>,
    /// Hashes the state of this member.
    pub hasher: Hasher,
    /// Receives the result of the health check that is running.
    pub(super) running_check: Arc<Mutex<Option<Arc<SetOnce<StatusResponse>>>>>,
    /// Version of the program.
    pub(super) version: Arc<str>,
    pub(super) value_bytes_max: u64,
    pub(super) started: StdInstant,
}

fn role(raft: &RaftStatus) -> Role {
    match raft.role {
        ServerState::Leader if raft.is_leader() => Role::Leader,
        // etcd's leader steps down when it loses its majority.
        ServerState::Leader | ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Unspecified,
    }
}

/// The calls of `MaintenanceService`, which `maintenance.proto` describes.
impl MaintenanceHandler {
    /// Returns the state of this member, without asking the others.
    pub async fn status(
        &self,
        request: StatusRequest,
        call: CallContext,
    ) -> Result<StatusResponse, CallError> {
        // One limit for both waits, so that a lagging member still responds before its caller gives up.
        let deadline = call.deadline.min(Instant::now() + SERVICE_WAIT);
        self.readiness.wait_known_revision(call.deadline).await?;
        let service = if request.check_service {
            let checked = self.check_service(deadline, call.account.clone()).await;
            StatusResponse {
                // Only on request, because members also call each other: these counters belong to the real
                // process, and would make a simulation nondeterministic.
                written_bytes: written_bytes().filter(includes_log),
                put_bytes: Some(PUT_BYTES.get()),
                ..checked
            }
        } else {
            StatusResponse {
                slow_commit: self.slow_commit(),
                ..StatusResponse::default()
            }
        };
        let metrics = self.raft.metrics();
        let health = self.raft.health();
        let describe = |fault| health.reported_as(fault).unwrap_or_default().to_owned();
        let index = self.store.index();
        let state = index.state();
        let cache = index.cache_stats();
        let usage = self.disk_usage.clone();
        let store = self.store.clone();
        let sizes = self.readers.run(&call, move || {
            (
                usage.disk_bytes(),
                usage.disk_budget().space(),
                store.data().kept_folders(),
            )
        });
        let unmeasured = |e: &dyn std::fmt::Display| {
            errors::internal(
                &self.responder.name,
                &format!("measuring the disk usage failed: {e}"),
                false,
            )
        };
        let (used, free, kept_folders) = sizes.await?;
        let disk_bytes = used.map_err(|e| unmeasured(&e))?;
        let disk = free.map_err(|e| unmeasured(&e))?;
        let other_files = self.other_files(&disk, disk_bytes);
        let (unreachable_members, unreachable_names) = self.broken_links();
        Ok(StatusResponse {
            header: Some(self.responder.local_header()),
            name: self.responder.name.clone(),
            version: self.version.to_string(),
            role: role(&metrics) as i32,
            ready: self.readiness.is_ready(),
            last_log_index: metrics.last_log_index,
            committed_index: metrics.committed,
            applied_index: metrics.applied,
            flushed_index: metrics.flushed,
            purged_index: metrics.purged,
            snapshot_index: metrics.snapshot,
            feature_level: state.feature_level,
            feature_level_max: nezha_store::index::feature_level::supported(),
            keys: state.keys,
            live_bytes: state.live_bytes,
            original_bytes: state.original_bytes(),
            disk_bytes,
            disk_free_bytes: disk.free,
            // In this order: a scrub that has ended has set its marks.
            scrub: Some(self.scrubber.status()),
            corrupt_files: self.corrupt_files(&call),
            value_bytes_max: self.value_bytes_max,
            key_bytes_max: KEY_BYTES_MAX,
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            clock_ms: self.store.executor().clock_ms(),
            importing: self.store.system().is_importing(),
            inconsistency: self
                .store
                .marks()
                .difference()
                .map_or_else(String::new, |found| found.description),
            index_cache_bytes: cache.capacity_bytes,
            index_cache_used_bytes: cache.used_bytes,
            index_reads: cache.reads,
            index_misses: cache.misses,
            disk_full: self
                .store
                .log()
                .disk_full()
                .map_or_else(String::new, |error| error + &other_files),
            disk_hang: describe(MemberFault::DiskHang),
            file_error: describe(MemberFault::FileError),
            apply_stall: describe(MemberFault::ApplyStall),
            unreachable_members,
            unreachable_names,
            disk_low: self.disk_low(&other_files),
            warnings: self.warnings(&disk, &kept_folders.unwrap_or_default()).await,
            ..service
        })
    }

    /// Returns a description and the name of each member that this one cannot reach.
    fn broken_links(&self) -> (Vec<String>, Vec<String>) {
        let broken_links = self.raft.links().into_iter().filter_map(|link| {
            let outage = link.outage?;
            let text = format!(
                "{} ({}) has been unreachable from {} for {} s: {}",
                link.name,
                link.addr,
                self.responder.name,
                outage.duration.as_secs(),
                outage.failure.text
            );
            Some((text, link.name))
        });
        broken_links.unzip()
    }

    pub(crate) async fn log_level(
        &self,
        request: LogLevelRequest,
        _: CallContext,
    ) -> Result<LogLevelResponse, CallError> {
        let level = request.level;
        if !level.is_empty() {
            logging::set_level(&level).map_err(|error| errors::invalid_request("level", &error))?;
            tracing::info!(level, "log level changed");
        }
        Ok(LogLevelResponse {
            header: Some(self.responder.local_header()),
            level: logging::level(),
        })
    }

    pub(crate) async fn gc_status(
        &self,
        _: GcStatusRequest,
        call: CallContext,
    ) -> Result<GcStatusResponse, CallError> {
        let gc = self.gc.clone();
        let status = self.readers.run(&call, move || gc.status()).await?;
        Ok(GcStatusResponse {
            header: Some(self.responder.local_header()),
            name: self.responder.name.clone(),
            ..status.map_err(|error| self.responder.local_store_error(&error))?
        })
    }

    pub(crate) async fn gc_run(&self, _: GcRunRequest, _: CallContext) -> Result<GcRunResponse, CallError> {
        self.readiness.check_local_read()?;
        self.gc.run_now();
        tracing::info!("gc requested");
        let header = Some(self.responder.local_header());
        Ok(GcRunResponse { header })
    }

    pub(crate) async fn gc_pause(
        &self,
        _: GcPauseRequest,
        _: CallContext,
    ) -> Result<GcPauseResponse, CallError> {
        self.gc.pause();
        tracing::info!("gc paused on request");
        let header = Some(self.responder.local_header());
        Ok(GcPauseResponse { header })
    }

    pub(crate) async fn gc_resume(
        &self,
        _: GcResumeRequest,
        _: CallContext,
    ) -> Result<GcResumeResponse, CallError> {
        self.gc.resume();
        tracing::info!("gc resumed on request");
        let header = Some(self.responder.local_header());
        Ok(GcResumeResponse { header })
    }

    pub(crate) async fn hash(
        &self,
        request: HashRequest,
        call: CallContext,
    ) -> Result<HashResponse, CallError> {
        self.readiness.check_local_read()?;
        self.hasher.hash(request, &call).await
    }

    pub(crate) async fn purge(
        &self,
        request: PurgeRequest,
        call: CallContext,
    ) -> Result<PurgeResponse, CallError> {
        self.readiness.check_local_read()?;
        let retention = self.log_retention.clone();
        let upto = request.log_index;
        let purge = tokio::spawn(async move { retention.purge(upto).await });
        let Ok(joined) = tokio::time::timeout_at(call.deadline, purge).await else {
            return Err(errors::outcome_unknown(
                &self.responder.name,
                "the deadline expired during the purge",
            ));
        };
        let purged = joined.map_err(|e| {
            errors::internal(
                &self.responder.name,
                &format!("the task of the purge failed: {e}"),
                true,
            )
        })?;
        let purged_index = purged.map_err(|error| match error {
            AdminError::Refused { reason, lag } => errors::invalid_state(&self.responder.name, &reason, lag),
            AdminError::NotLeader { .. } => self.responder.not_leader(),
            AdminError::Unknown { reason } => errors::outcome_unknown(&self.responder.name, &reason),
        })?;
        tracing::info!(purged_index, "log purged on request");
        Ok(PurgeResponse {
            header: Some(self.responder.local_header()),
            purged_index,
        })
    }
}
