//! The range of consecutive states that one chain can restore, and the clock jumps within it.

use std::ops::RangeInclusive;

use nezha_api::CLOCK_INTERVAL_MS;
use nezha_api::v1::LogPosition;

use crate::file::BackupFile;

/// A clock that is off from the expected time by more than this many milliseconds has jumped.
pub const JUMP_MS: u64 = 5000;

/// Consecutive states that can be restored: a snapshot, and the files of its chain that follow without a gap.
#[derive(Debug)]
pub struct Span<'c> {
    /// At least one, oldest first.
    pub snapshots: Vec<&'c BackupFile>,
    /// The log after the first snapshot.
    logs: Vec<&'c BackupFile>,
    /// Whether the chain has later log files, but not the next one.
    pub is_broken: bool,
    /// See [`Header::jumps`](crate::Header::jumps).
    jumps: &'c [u64],
}

impl<'c> Span<'c> {
    /// Returns the oldest state.
    pub fn start(&self) -> &'c LogPosition {
        self.snapshots[0].end()
    }

    /// Returns the file with the newest state.
    pub fn last(&self) -> &'c BackupFile {
        self.logs.last().unwrap_or(&self.snapshots[0])
    }

    /// Returns the length of the files whose last log index is in `indices`.
    pub fn bytes(&self, indices: RangeInclusive<u64>) -> u64 {
        let files = self.snapshots.iter().chain(&self.logs);
        let selected = files.filter(|file| indices.contains(&file.end().index));
        selected.map(|file| file.bytes).sum()
    }

    /// Splits the first snapshot and the log files into **stretches**, in each of which the times ascend. The
    /// clock has jumped within the first file of each later stretch.
    pub fn stretches(&self) -> Vec<Vec<&'c BackupFile>> {
        let files = [&self.snapshots[..1], &self.logs].concat();
        // Files of 0.2.0 record no jumps.
        let ascends = |earlier: &&BackupFile, later: &&BackupFile| {
            earlier.end().time_ms <= later.end().time_ms.saturating_add(JUMP_MS)
                && self.jumps.binary_search(&later.end().index).is_err()
        };
        files.chunk_by(ascends).map(<[_]>::to_vec).collect()
    }

    /// Returns the files that restore the state at `time_ms`, if the times of `stretch` pass through it.
    pub(crate) fn files_at(&self, stretch: &[&BackupFile], time_ms: u64) -> Option<Vec<BackupFile>> {
        let position = stretch.iter().position(|file| file.end().time_ms >= time_ms)?;
        let last = stretch[position].end();
        let previous = stretch[position.saturating_sub(1)].end();
        if position == 0 && (last.time_ms > time_ms || !stretch[0].is_snapshot()) {
            return None;
        }
        // The time of an earlier snapshot may be wrong.
        let precedes = |end: &LogPosition| {
            end.index <= previous.index || end.index <= last.index && end.time_ms <= time_ms
        };
        let mut usable = self.snapshots.iter().filter(|file| precedes(file.end()));
        let oldest = usable.next()?;
        // A snapshot of an earlier release may have writes from the second after its time.
        let is_clear = |end: &LogPosition| end.time_ms.abs_diff(time_ms) >= CLOCK_INTERVAL_MS;
        let snapshot = usable.rfind(|file| is_clear(file.end())).unwrap_or(oldest);
        Some(self.files_from(snapshot, |end| end.index >= last.index))
    }

    /// Returns `snapshot` and the following log files, up to the first file whose end `is_enough`.
    pub fn files_from(
        &self,
        snapshot: &BackupFile,
        is_enough: impl Fn(&LogPosition) -> bool,
    ) -> Vec<BackupFile> {
        let mut files = vec![snapshot.clone()];
        let covered = self
            .logs
            .partition_point(|log| log.end().index <= snapshot.end().index);
        for log in &self.logs[covered..] {
            if files.last().is_some_and(|last| is_enough(last.end())) {
                break;
            }
            files.push((*log).clone());
        }
        files
    }
}

/// Returns the spans of one chain.
pub(crate) fn spans_of<'c>(files: &'c [BackupFile], jumps: &'c [u64]) -> Vec<Span<'c>> {
    let mut spans: Vec<Span<'_>> = Vec::new();
    // The log file with the highest end so far. A snapshot may lie within it.
    let mut last_log: Option<&BackupFile> = None;
    for file in files {
        let index = file.end().index;
        let reached = spans.last().map(|span| span.last().end().index);
        match (file.header.after, spans.last_mut()) {
            (None, Some(span)) if Some(index) <= reached => span.snapshots.push(file),
            (None, _) => spans.push(Span {
                snapshots: vec![file],
                logs: Vec::from_iter(last_log.filter(|log| log.end().index > index)),
                is_broken: false,
                jumps,
            }),
            (after, _) if after > reached && !planted!("backup-gap-hidden") => {}
            (_, Some(span)) if Some(index) > reached => span.logs.push(file),
            _ => {}
        }
        if !file.is_snapshot() && last_log.is_none_or(|log| log.end().index < index) {
            last_log = Some(file);
        }
    }
    let last_after = files.iter().filter_map(|file| file.header.after).max();
    for span in &mut spans {
        span.is_broken = last_after > Some(span.last().end().index);
    }
    spans
}
