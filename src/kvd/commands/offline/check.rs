//! `kvd check`: verifies all files of a stopped node.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use nezha_vlog::format::{FrameKind, segment_path};
use nezha_vlog::inspect::{self, Item};
use nezha_vlog::{LogId, SegmentId};

use super::check_deadlines::check_deadlines;
use super::check_history::check_history;
use super::records::Records;
use super::{CheckReport, HistoryReport, IndexReport, LogReport, OfflineError, StoppedNode, ValuesReport};
use nezha_store::index::{
    AppliedState, IndexEntry, IndexError, IndexView, SYSTEM_END, ScanItem, ScanRange, ValueLocation,
};
use nezha_store::{LogFacts, check_order, check_segments, system};

/// Verifies all files in the data directory of a stopped node, without changing them.
///
/// Verifies a stopped node's files, and returns any corruption in the report. It fails only if the directory
/// cannot be read at all.
///
/// It checks every frame, record and checksum in the log and the value segments; that each index entry points
/// to a record with the same key and log index; and the index's totals of keys, live bytes, and live bytes
/// per segment. It checks the history in the same way, and decodes every row of the system table. Corrupt
/// records in obsolete segments, such as repaired ones, are ignored because the next start deletes them.
///
/// Blocking: locks the directory and reads every file, in constant memory.
pub fn check(dir: &Path) -> Result<CheckReport, OfflineError> {
    let stopped = StoppedNode::open(dir)?;
    let mut report = CheckReport {
        dir: dir.to_path_buf(),
        cluster_id: format!("{:016x}", stopped.identity.cluster_id),
        node_id: stopped.identity.node_id,
        name: stopped.identity.name.clone(),
        store: stopped.store,
        log: LogReport::default(),
        values: ValuesReport::default(),
        index: IndexReport::default(),
        history: HistoryReport::default(),
        system: BTreeMap::new(),
        problems: Vec::new(),
        problems_total: 0,
    };
    let state = stopped.index.state();
    let log = check_log(&stopped, state.applied, &mut report)?;
    check_values(&stopped, &mut report);
    let index_dir = stopped.data.index_dir(stopped.store);
    if let Some(facts) = &log.facts
        && let Err(breach) = check_order(&state, facts)
    {
        report.problem(&index_dir, 0, breach);
    }
    if state.is_discarded {
        report.problem(&index_dir, 0, IndexError::Discarded);
    }
    let bytes_of = |segment: SegmentId| {
        if segment.is_log() {
            log.ends.get(&segment).copied()
        } else {
            stopped
                .values
                .get(segment)
                .map(|segment| segment.summary().record_bytes)
        }
    };
    if let Err(breach) = check_segments(stopped.index.live_bytes(), bytes_of) {
        report.problem(&index_dir, 0, breach);
    }
    check_index(&stopped, log.ends, &index_dir, &mut report);
    Ok(report)
}

/// Facts about the log with which the index is compared.
struct CheckedLog {
    /// End of the valid data of each segment.
    ends: BTreeMap<SegmentId, u64>,
    /// `None` if the log cannot be opened.
    facts: Option<LogFacts>,
}

fn check_log(
    stopped: &StoppedNode,
    applied: Option<LogId>,
    report: &mut CheckReport,
) -> Result<CheckedLog, OfflineError> {
    let log_dir = stopped.data.log_dir();
    let mut ends = BTreeMap::new();
    let mut at_applied = None;
    let mut corruptions = Vec::new();
    let mut torn_bytes = 0;
    let summary = inspect::walk(stopped.data.fs().as_ref(), &log_dir, &mut |item| match item {
        Item::Segment { segment, bytes, .. } => drop(ends.insert(segment, bytes)),
        Item::Frame { header, .. }
            if header.kind.is_entry() && applied.is_some_and(|a| a.index == header.log_id.index) =>
        {
            at_applied = Some(header.log_id);
        }
        Item::Frame { header, .. } if header.kind == FrameKind::TruncateAfter => {
            // The flag means that no entry is kept.
            if applied.is_some_and(|a| header.flag || a.index > header.log_id.index) {
                at_applied = None;
            }
        }
        Item::Footer { segment, offset, .. } => drop(ends.insert(segment, offset)),
        Item::Torn {
            segment,
            offset,
            bytes,
            ..
        } => {
            torn_bytes += bytes;
            ends.insert(segment, offset);
        }
        Item::Corruption {
            segment,
            offset,
            reason,
        } => corruptions.push((segment, offset, reason)),
        Item::Frame { .. } | Item::Group(_) | Item::Record { .. } => {}
    })?;
    if let Some(Ok(log)) = &summary.recovery {
        let live = stopped.index.live_bytes();
        let purged = log.purged.map(|id| id.index);
        let purged = log
            .segments
            .iter()
            .take_while(|segment| segment.sealed && segment.last <= purged);
        let last_purged = purged.last().map(|segment| segment.id);
        corruptions.retain(|(id, ..)| Some(*id) > last_purged || live.contains_key(id));
    }
    for (segment, offset, reason) in corruptions {
        report.problem(&segment_path(&log_dir, segment), offset, reason);
    }
    let recovered = match summary.recovery {
        Some(Ok(recovered)) => Some(recovered),
        Some(Err(error)) => {
            report.problem(&log_dir, 0, format!("opening the log would fail: {error}"));
            None
        }
        None => None,
    };
    report.log = LogReport {
        segments: summary.segments,
        groups: summary.groups,
        frames: summary.frames,
        records: summary.records,
        bytes: summary.bytes,
        last: recovered.as_ref().and_then(|r| r.last).map(|id| id.to_string()),
        purged: recovered.as_ref().and_then(|r| r.purged).map(|id| id.to_string()),
        vote: recovered
            .as_ref()
            .and_then(|r| r.vote)
            .map(|vote| vote.to_string()),
        torn_bytes,
    };
    let facts = recovered.map(|recovered| LogFacts {
        purged: recovered.purged,
        last: recovered.last,
        // Purged entries are not compared.
        at_applied: at_applied.filter(|at| recovered.purged.is_none_or(|purged| purged.index < at.index)),
        has_vote: recovered.vote.is_some(),
    });
    Ok(CheckedLog { ends, facts })
}

fn check_values(stopped: &StoppedNode, report: &mut CheckReport) {
    let dir = stopped.values.dir().to_path_buf();
    let problem = |report: &mut CheckReport, error: &nezha_gc::Error| match error {
        nezha_gc::Error::Corruption { path, offset, reason } => report.problem(path, *offset, reason),
        other => report.problem(&dir, 0, other),
    };
    for error in &stopped.unreadable {
        problem(report, error);
    }
    let live = stopped.index.live_bytes();
    for segment in stopped.values.segments() {
        let summary = segment.summary();
        report.values.segments += 1;
        report.values.bytes += summary.file_bytes;
        match segment.walk(&mut |_, _| report.values.records += 1) {
            Err(error) if live.contains_key(&summary.id) => problem(report, &error),
            _ => {}
        }
    }
}

fn check_index(
    stopped: &StoppedNode,
    log_ends: BTreeMap<SegmentId, u64>,
    dir: &Path,
    report: &mut CheckReport,
) {
    let mut records = Records {
        fs: stopped.data.fs().as_ref(),
        log_dir: stopped.data.log_dir(),
        log_ends,
        values: &stopped.values,
        files: BTreeMap::new(),
    };
    let mut state = AppliedState::default();
    let mut live = BTreeMap::new();
    let mut found = IndexReport::default();
    let scanned = stopped.index.scan(&ScanRange::all(), &mut |item| {
        let (key, entry) = match item {
            ScanItem::Applied(applied) => {
                state = *applied;
                return ControlFlow::Continue(());
            }
            ScanItem::Row { key, entry } => (key, entry),
        };
        let bytes = entry.record_len(&key);
        found.keys += 1;
        found.live_bytes += bytes;
        found.saved_bytes += (entry.original_len() - entry.stored_len()) as u64;
        if let Err(reason) = check_metadata(&entry, &state) {
            report.problem(
                dir,
                0,
                format!("index entry of key \"{}\": {reason}", key.escape_ascii()),
            );
        }
        match entry.location {
            ValueLocation::Inline(_) => found.inline += 1,
            ValueLocation::At(at) => {
                *live.entry(at.segment).or_insert(0) += bytes;
                if at.segment.is_log() {
                    found.live_bytes_log += bytes
                } else {
                    found.live_bytes_values += bytes
                }
                if let Err(problem) = records.verify(at, &key, entry.log_index) {
                    report.problem(&problem.file, problem.offset, problem.reason);
                }
            }
        }
        ControlFlow::Continue(())
    });
    let checked = scanned
        .and_then(|()| check_history(stopped.index.as_ref(), &mut records, &mut live, report))
        .and_then(|()| stopped.index.with_view(|view| check_system(view, report))?)
        .and_then(|()| stopped.index.with_view(|view| check_deadlines(view, report))?)
        .and_then(|()| stopped.index.verify(b"", &mut |_, _| {}));
    match checked {
        Ok(()) => compare_counts(&state, &found, &live, &stopped.index.live_bytes(), dir, report),
        // The totals of an incomplete scan are not comparable.
        Err(IndexError::Corruption { file, offset, reason }) => report.problem(&file, offset, reason),
        Err(other) => report.problem(dir, 0, other),
    }
    found.applied = state.applied.map(|id| id.to_string());
    report.index = found;
}

fn check_system(view: &dyn IndexView, report: &mut CheckReport) -> Result<(), IndexError> {
    view.scan_system(b"", SYSTEM_END, &mut |key, value| {
        match system::describe(key, value) {
            Ok(row) => *report.system.entry(row.table).or_default() += 1,
            Err(error) => report.problem(view.dir(), 0, error),
        }
        ControlFlow::Continue(())
    })
}

fn check_metadata(entry: &IndexEntry, state: &AppliedState) -> Result<(), String> {
    let IndexEntry {
        create_revision,
        mod_revision,
        version,
        log_index,
        ..
    } = *entry;
    if create_revision > mod_revision || version == 0 {
        return Err(format!(
            "invalid metadata: create_revision {create_revision}, mod_revision {mod_revision}, version \
             {version}"
        ));
    }
    if mod_revision > state.revision {
        return Err(format!(
            "mod_revision {mod_revision} is above the revision of the store, {}",
            state.revision
        ));
    }
    match state.applied {
        Some(applied) if log_index <= applied.index => Ok(()),
        applied => Err(format!(
            "log index {log_index} is above the applied log id {applied:?}"
        )),
    }
}

fn compare_counts(
    state: &AppliedState,
    found: &IndexReport,
    counted: &BTreeMap<SegmentId, u64>,
    stated: &BTreeMap<SegmentId, u64>,
    dir: &Path,
    report: &mut CheckReport,
) {
    if state.keys != found.keys {
        report.problem(
            dir,
            0,
            format!(
                "the index has a total of {} keys, but contains {}",
                state.keys, found.keys
            ),
        );
    }
    if state.live_bytes != found.live_bytes {
        let reason = format!(
            "the index has a total of {} live bytes, but contains {}",
            state.live_bytes, found.live_bytes
        );
        report.problem(dir, 0, reason);
    }
    if state.saved_bytes != found.saved_bytes {
        let reason = format!(
            "the index has a total of {} bytes saved by compression, but contains {}",
            state.saved_bytes, found.saved_bytes
        );
        report.problem(dir, 0, reason);
    }
    let segments: std::collections::BTreeSet<_> = counted.keys().chain(stated.keys()).collect();
    for segment in segments {
        let (counted, stated) = (counted.get(segment).copied(), stated.get(segment).copied());
        if counted != stated {
            let (counted, stated) = (counted.unwrap_or(0), stated.unwrap_or(0));
            report.problem(
                dir,
                0,
                format!("the index has a total of {stated} live bytes in {segment}, but contains {counted}"),
            );
        }
    }
}
