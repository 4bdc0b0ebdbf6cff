//! The part of `kvd check` that verifies the history.

use std::collections::BTreeMap;

use nezha_vlog::SegmentId;

use super::CheckReport;
use super::records::Records;
use nezha_store::history::HistoryReader;
use nezha_store::index::{Index, IndexError, ValueLocation};

/// Verifies each change with its shortcut and its old value, and the totals of each bucket. Adds the old
/// values to `live`.
pub(super) fn check_history(
    index: &dyn Index,
    records: &mut Records<'_>,
    live: &mut BTreeMap<SegmentId, u64>,
    report: &mut CheckReport,
) -> Result<(), IndexError> {
    index.with_view(|view| {
        let history = &view.state().history;
        let reader = HistoryReader::new(view);
        let mut bucket_bytes = BTreeMap::new();
        let mut value_bytes = BTreeMap::new();
        report.history.oldest_revision = view.state().compacted().max(1);
        for change in reader.changes(0..u64::MAX) {
            let change = change?;
            let bucket = history.bucket_of(change.revision).unwrap_or_default();
            reader.check_shortcut(bucket, &change)?;
            *bucket_bytes.entry(bucket).or_insert(0) += change.bytes();
            report.history.changes += 1;
            report.history.bytes += change.bytes();
            if let Some(old) = &change.old
                && let ValueLocation::At(at) = old.location
            {
                *live.entry(at.segment).or_insert(0) += old.record_len(&change.key);
                *value_bytes.entry((bucket, at.segment)).or_insert(0) += old.record_len(&change.key);
                if let Err(problem) = records.verify(at, &change.key, old.log_index) {
                    report.problem(
                        &problem.file,
                        problem.offset,
                        format!("history, revision {}: {}", old.mod_revision, problem.reason),
                    );
                }
            }
        }
        let stated: BTreeMap<u64, u64> = history
            .buckets
            .iter()
            .map(|bucket| (bucket.first, bucket.bytes))
            .collect();
        if stated != bucket_bytes {
            report.problem(
                view.dir(),
                0,
                format!(
                    "the buckets of the history have totals of {stated:?} bytes, but contain {bucket_bytes:?}"
                ),
            );
        }
        if index.history_value_bytes() != value_bytes {
            report.problem(
                view.dir(),
                0,
                "the bytes per segment of the history differ from those of its values",
            );
        }
        Ok(())
    })?
}
