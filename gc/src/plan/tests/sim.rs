//! Simulation of a store with GC. It keeps keys and record lengths, but no values.
//!
//! Each write is one step. The policy decides about jobs and rates. As in the real store, writes
//! overwrite and delete keys while a job runs, and the job relocates only unchanged records at its end. The
//! simulation asserts every invariant.

mod check;
mod collector;
mod member;
mod metrics;
mod scan;
mod segment;
pub(super) mod workload;

use std::collections::BTreeMap;

use nezha_vlog::SegmentId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::plan::segment_stat::to_per_mille;
use crate::plan::{LEVEL_LOG, LEVEL_RUNS, Limits, Pressure, SegmentStat, Usage, pressure};

pub(super) use check::check_job;
use member::Member;
pub(super) use metrics::Metrics;
use segment::{OVERHEAD_BYTES, Record, RunningJob, Segment};
pub(super) use segment::{RECORD_BYTES, SEGMENT_BYTES};

/// Length of a delete record.
const DELETE_BYTES: u64 = 64;
const FRAME_BYTES: u64 = 48;

#[derive(Debug, Clone, Copy)]
struct IndexEntry {
    segment: SegmentId,
    offset: u64,
    revision: u64,
    bytes: u64,
}

/// Number of files of the simulated store.
#[derive(Debug)]
pub(super) struct FileCounts {
    /// Number of log segments and value segments.
    pub(super) all: u64,
    /// Number of full files with the same total length.
    pub(super) if_full: u64,
}

/// The simulated store.
pub(super) struct Sim {
    pub(super) rng: StdRng,
    pub(super) limits: Limits,
    /// Highest rate at which GC copies, relative to the rate of writers.
    pub(super) gc_speed: f64,
    /// Each sealed segment has unlimited credit, which is the worst that scans can do.
    pub(super) has_unlimited_credit: bool,
    /// The length of a record that the planner sees.
    pub(super) record_bytes: u64,
    pub(super) metrics: Metrics,
    /// A lagging follower needs the log segments from this one on, so they are not purged.
    pub(super) needed_from: Option<SegmentId>,
    index: BTreeMap<u64, IndexEntry>,
    segments: BTreeMap<SegmentId, Segment>,
    active: SegmentId,
    running: Option<RunningJob>,
    pub(super) member: Member,
    revision: u64,
    value_segments: u64,
    live_bytes: u64,
    file_bytes: u64,
    /// Bytes that GC may copy now.
    copy_budget: f64,
    /// The statistics have changed since the last plan.
    changed: bool,
}

impl Sim {
    pub(super) fn new(seed: u64, limits: Limits) -> Sim {
        let mut sim = Sim {
            rng: StdRng::seed_from_u64(seed),
            limits,
            gc_speed: 6.0,
            has_unlimited_credit: false,
            record_bytes: RECORD_BYTES,
            metrics: Metrics::default(),
            needed_from: None,
            index: BTreeMap::new(),
            segments: BTreeMap::new(),
            active: SegmentId::new(0),
            running: None,
            member: Member::new(),
            revision: 0,
            value_segments: 0,
            live_bytes: 0,
            file_bytes: 0,
            copy_budget: 0.0,
            changed: true,
        };
        sim.rotate_log();
        sim
    }

    /// The default limits, scaled to the size of the simulated segments.
    pub(super) fn limits() -> Limits {
        let scale = |bytes: u64| bytes / (Limits::default().segment_bytes / SEGMENT_BYTES);
        let limits = Limits::default();
        Limits {
            space_floor_bytes: scale(limits.space_floor_bytes),
            job_bytes_max: scale(limits.job_bytes_max),
            segment_bytes: SEGMENT_BYTES,
            ..limits
        }
    }

    pub(super) fn put(&mut self, key: u64) {
        let bytes = self.rng.random_range(RECORD_BYTES / 2..=RECORD_BYTES * 3 / 2);
        self.step(key, Some(bytes));
    }

    pub(super) fn delete(&mut self, key: u64) {
        self.step(key, None);
    }

    /// Deletes keys in no time, as the delete of a range does.
    pub(super) fn delete_at_once(&mut self, keys: impl IntoIterator<Item = u64>) {
        for old in keys.into_iter().filter_map(|key| self.index.remove(&key)) {
            self.segments.get_mut(&old.segment).unwrap().live -= old.bytes;
            self.live_bytes -= old.bytes;
            self.member.add_history(old.bytes);
        }
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.index.keys().next().copied()
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    fn step(&mut self, key: u64, value: Option<u64>) {
        if !self.admit(value.unwrap_or(DELETE_BYTES) + FRAME_BYTES) {
            return;
        }
        self.revision += 1;
        let revision = self.revision;
        self.delete_at_once([key]);
        let segment = self.segments.get_mut(&self.active).unwrap();
        let length = value.unwrap_or(DELETE_BYTES) + FRAME_BYTES;
        let offset = segment.bytes;
        segment.bytes += length;
        self.file_bytes += length;
        self.metrics.log_bytes += length;
        self.metrics.logical_bytes += value.unwrap_or(DELETE_BYTES);
        if let Some(bytes) = value {
            segment.live += bytes;
            segment.records.push(Record { key, revision, bytes });
            self.live_bytes += bytes;
            let entry = IndexEntry {
                segment: self.active,
                offset,
                revision,
                bytes,
            };
            self.index.insert(key, entry);
        }
        if segment.bytes >= 2 * SEGMENT_BYTES {
            self.rotate_log();
        }
        self.sample();
    }

    fn rotate_log(&mut self) {
        self.active = SegmentId::new(self.active.get() + 1);
        self.segments.insert(self.active, Segment::new(LEVEL_LOG));
        self.changed |= self.is_due(self.active.get());
    }

    /// Whether a step that visits all segments is due at its `count`th occasion. It is rare in a large store.
    fn is_due(&self, count: u64) -> bool {
        count.is_multiple_of(1 + self.segments.len() as u64 / 256)
    }

    /// Makes some of the sealed segments ineligible, as a corruption does, and the others eligible.
    pub(super) fn pin(&mut self, per_mille: u64) {
        let active = self.active;
        for (id, segment) in &mut self.segments {
            segment.pinned = *id != active && self.rng.random_range(0..1000) < per_mille;
        }
        self.changed = true;
    }

    /// A follower stops at the end of the log, or catches up.
    pub(super) fn set_lagging(&mut self, lags: bool) {
        self.needed_from = lags.then_some(self.active);
        self.changed = true;
    }

    pub(super) fn stats(&self) -> Vec<SegmentStat> {
        let sealed = self.segments.iter().filter(|(id, _)| **id != self.active);
        sealed.map(|(id, segment)| self.stat(*id, segment)).collect()
    }

    fn stat(&self, id: SegmentId, segment: &Segment) -> SegmentStat {
        let is_sealed = id != self.active;
        SegmentStat {
            id,
            level: segment.level,
            bytes: segment.bytes,
            live_bytes: segment.live,
            overhead_bytes: if id.is_log() { 0 } else { OVERHEAD_BYTES },
            record_bytes: self.record_bytes,
            credit_bytes: if self.has_unlimited_credit && is_sealed {
                u64::MAX
            } else {
                segment.credit
            },
            history_value_bytes: 0,
            keys: (!id.is_log()).then(|| segment.keys()),
            eligible: is_sealed && !segment.pinned && segment.obsolete_after.is_none(),
        }
    }

    fn usage(&self) -> Usage {
        Usage {
            file_bytes: self.file_bytes,
            live_bytes: self.live_bytes,
        }
    }

    /// The limits with the space that the history may take.
    fn limits_with_history(&self) -> Limits {
        Limits {
            history_headroom_bytes: self.member.history.bytes_max,
            ..self.limits.clone()
        }
    }

    /// The pressure of all files, pinned ones included.
    pub(super) fn pressure(&self) -> Pressure {
        pressure(&[], self.usage(), &self.limits_with_history())
    }

    fn sample(&mut self) {
        let now = self.pressure();
        let over = now.file_bytes - now.live_bytes;
        let amplification_per_mille = to_per_mille(now.file_bytes, now.live_bytes);
        let is_due = self.revision.is_multiple_of(64) && self.is_due(self.revision / 64);
        let metrics = &mut self.metrics;
        metrics.allowance_max_per_mille = metrics.allowance_max_per_mille.max((now.share() * 1000.0) as u64);
        if is_due {
            let log = self
                .segments
                .values()
                .filter(|segment| segment.level == LEVEL_LOG);
            metrics.l0_sum +=
                to_per_mille(log.map(|segment| segment.bytes).sum(), now.live_bytes).min(100_000);
            metrics.samples += 1;
            metrics.amplification_sum += amplification_per_mille.min(100_000);
            if over > self.limits.space_floor_bytes {
                let most = metrics.amplification_max_per_mille;
                metrics.amplification_max_per_mille = most.max(amplification_per_mille);
            }
            metrics.files_max = metrics.files_max.max(self.segments.len() as u64);
            if metrics.samples.is_multiple_of(16) {
                let overlap = self.overlap();
                self.metrics.overlap_sum += overlap * 16;
                self.metrics.overlap_max = self.metrics.overlap_max.max(overlap);
            }
        }
    }

    /// Largest number of value segments that cover one key.
    pub(super) fn overlap(&self) -> u64 {
        let sorted = self
            .segments
            .values()
            .filter(|s| s.level >= LEVEL_RUNS && s.live > 0);
        let mut ends: Vec<(u64, i64)> = Vec::new();
        for (first, last) in sorted.map(Segment::first_and_last) {
            ends.extend([(first * 2, 1), (last * 2 + 1, -1)]);
        }
        ends.sort_unstable();
        let mut open = 0;
        ends.iter()
            .map(|(_, by)| {
                open += by;
                open
            })
            .max()
            .unwrap_or(0) as u64
    }

    /// Returns the share of the live bytes that is in the log, including its active segment.
    pub(super) fn unsorted_share(&self) -> f64 {
        let log = self.segments.iter().filter(|(id, _)| id.is_log());
        log.map(|(_, segment)| segment.live).sum::<u64>() as f64 / self.live_bytes as f64
    }

    /// Returns the bytes that GC has copied per live byte.
    pub(super) fn copies(&self) -> f64 {
        self.metrics.copied_bytes as f64 / self.live_bytes as f64
    }

    /// Resets the metrics.
    pub(super) fn reset_metrics(&mut self) {
        self.metrics = Metrics::default();
    }

    pub(super) fn files(&self) -> FileCounts {
        FileCounts {
            all: self.segments.len() as u64,
            if_full: self.file_bytes / SEGMENT_BYTES + 1,
        }
    }
}
