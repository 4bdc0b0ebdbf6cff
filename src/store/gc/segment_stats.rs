//! Gathers the segment statistics that the GC planner works from.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use nezha_gc::plan::{KeyRange, LEVEL_HISTORY, LEVEL_LOG, SegmentStat, Usage};
use nezha_vlog::{LogId, SegmentId, Seq};

use crate::Store;
use crate::error::StoreError;

/// Statistics of a store, for the GC planner.
#[derive(Debug, Clone)]
pub struct StoreStats {
    /// Number of the live store, as in `store-<n>/`.
    pub store: u64,
    /// All sealed segments.
    pub segments: Vec<SegmentStat>,
    /// Total size.
    pub usage: Usage,
    /// The part of the live bytes that belongs to the history.
    pub history_value_bytes: u64,
    /// The active log segment, which is never eligible.
    pub active: Option<SegmentStat>,
    /// Size of the segments that GC or a snapshot has replaced, and that are not deleted yet.
    pub obsolete_bytes: u64,
}

/// Counters that change whenever the [`StoreStats`] do, except during a GC job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreActivity {
    store: u64,
    log_writes: Seq,
    applied: Option<LogId>,
    credit_bytes: u64,
    corrupt_segments: usize,
    obsolete: usize,
}

impl Store {
    /// Returns the activity of the live store, without visiting its segments.
    pub fn activity(&self) -> StoreActivity {
        let super_version = self.reader.super_version();
        let obsolete = self.obsolete_files().count();
        StoreActivity {
            store: super_version.number,
            log_writes: self.log.durable_seq(),
            applied: super_version.index.state().applied,
            credit_bytes: super_version.scan_credit.total_bytes(),
            corrupt_segments: super_version.marks.quarantined().len(),
            obsolete,
        }
    }

    /// Samples the records of sealed `segments`, because their mean length hides large values among many
    /// small ones. Returns whether a sample is new, and so may change the statistics.
    ///
    /// Blocking: reads a small part of each segment, once.
    pub fn sample_records(&self, segments: &[SegmentId]) -> bool {
        let mut has_new_sample = false;
        for id in segments {
            if !self.sampled_record_bytes.lock().contains_key(id) {
                // The job reports an unreadable segment.
                let bytes = match self.reader.super_version().values().get(*id) {
                    Some(sorted) => sorted.median_record_bytes().unwrap_or(0),
                    None => self.log.median_record_bytes(*id).unwrap_or(0),
                };
                self.sampled_record_bytes.lock().insert(*id, bytes);
                has_new_sample = true;
            }
        }
        has_new_sample
    }

    /// Returns the statistics of the live store.
    ///
    /// Log segments beyond the log index `purgeable` are not eligible, because Raft needs them. Corrupt
    /// segments with live bytes are not eligible either, because each job would fail there. Blocking: the
    /// first call reads the key ranges of value segments.
    pub fn segment_stats(&self, purgeable: u64) -> Result<StoreStats, StoreError> {
        let super_version = self.reader.super_version();
        let live = super_version.index.live_bytes();
        let live_of = |id: &SegmentId| live.get(id).copied().unwrap_or(0);
        let history = super_version.history_value_bytes();
        // The two numbers may be from different commits.
        let history_of = |id: &SegmentId| history.get(id).map_or(0, |bytes| live_of(id).min(*bytes));
        let credit = super_version.scan_credit.of_segments(&live);
        let sampled = {
            let mut sampled = self.sampled_record_bytes.lock();
            sampled.retain(|id, _| live.contains_key(id));
            sampled.clone()
        };
        let sampled_of = |id: &SegmentId| sampled.get(id).copied().unwrap_or(0);
        let obsolete = self.obsolete_files().segments();
        let corrupt = self.reader.marks().quarantined();
        let is_eligible =
            |id: &SegmentId| !obsolete.contains(id) && (live_of(id) == 0 || !corrupt.contains(id));
        let mut stats = Vec::new();
        let segments = self.log.segments();
        let mut file_bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        file_bytes += self.gc_output.load(Ordering::Relaxed);
        let mut last = 0;
        let mut active = None;
        for segment in &segments {
            last = last.max(segment.last.unwrap_or(0));
            let mean_bytes = segment.bytes / u64::from(segment.record_count.max(1));
            let stat = SegmentStat {
                id: segment.id,
                level: LEVEL_LOG,
                bytes: segment.bytes,
                live_bytes: live_of(&segment.id),
                overhead_bytes: 0,
                record_bytes: mean_bytes.max(sampled_of(&segment.id)),
                credit_bytes: credit.get(&segment.id).copied().unwrap_or(0),
                history_value_bytes: history_of(&segment.id),
                keys: None,
                eligible: segment.sealed && last <= purgeable && is_eligible(&segment.id),
            };
            if segment.sealed {
                stats.push(stat);
            } else {
                active = Some(stat);
            }
        }
        for segment in super_version.values.segments() {
            let summary = segment.summary();
            let (keys, readable) = match super_version.key_range(&segment) {
                Ok(keys) => (keys, true),
                // The key range is unknown. The empty range overlaps no other segment.
                Err(StoreError::Corruption { .. }) => (
                    KeyRange {
                        first: Bytes::new(),
                        last: Bytes::new(),
                    },
                    live_of(&summary.id) == 0,
                ),
                Err(error) => return Err(error),
            };
            file_bytes += summary.file_bytes;
            stats.push(SegmentStat {
                id: summary.id,
                level: summary.level,
                bytes: summary.file_bytes,
                live_bytes: live_of(&summary.id),
                overhead_bytes: summary.file_bytes - summary.record_bytes,
                record_bytes: (summary.file_bytes / summary.records.max(1)).max(sampled_of(&summary.id)),
                credit_bytes: credit.get(&summary.id).copied().unwrap_or(0),
                history_value_bytes: history_of(&summary.id),
                keys: (summary.level != LEVEL_HISTORY).then_some(keys),
                eligible: readable && is_eligible(&summary.id),
            });
        }
        let live_bytes = live.values().sum();
        let replaced = stats.iter().filter(|stat| obsolete.contains(&stat.id));
        let obsolete_bytes = replaced.map(|stat| stat.bytes).sum::<u64>()
            + self.obsolete_files().replaced_store_bytes(super_version.number);
        Ok(StoreStats {
            store: super_version.number,
            segments: stats,
            history_value_bytes: history.values().sum(),
            active,
            obsolete_bytes,
            usage: Usage {
                file_bytes,
                live_bytes,
            },
        })
    }
}
