//! The report that `kvd check` prints, as text (`Display`) or JSON (`Serialize`).

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::Serialize;

/// Maximum number of listed problems; all are counted.
const PROBLEMS_MAX: usize = 1000;

/// Result of a check.
#[derive(Debug, Clone, Serialize)]
pub struct CheckReport {
    /// Path of the checked data directory, as given on the command line.
    pub dir: PathBuf,
    /// Cluster id, 16 hex digits.
    pub cluster_id: String,
    /// Raft id of the member, from the file IDENTITY.
    pub node_id: u64,
    /// The `--name` of the member, from the file IDENTITY.
    pub name: String,
    /// Number N of the live store, whose files are in `store-N`.
    pub store: u64,
    /// Totals and hard state of the Raft log.
    pub log: LogReport,
    /// Totals of the value segments that could be opened.
    pub values: ValuesReport,
    /// Totals of the current keys, without the history.
    pub index: IndexReport,
    /// Totals of the past revisions.
    pub history: HistoryReport,
    /// Number of rows in the system table, by the name of their table.
    pub system: BTreeMap<&'static str, u64>,
    /// The first 1000 problems.
    pub problems: Vec<Problem>,
    /// Number of all problems, including those that `problems` omits.
    pub problems_total: u64,
}

/// Contents of the log.
#[derive(Debug, Clone, Default, Serialize)]
pub struct LogReport {
    /// Number of segment files.
    pub segments: u64,
    /// Number of groups: sets of frames that one sync covers.
    pub groups: u64,
    /// Number of frames, including entries.
    pub frames: u64,
    /// Number of value records, including those of overwritten and truncated entries.
    pub records: u64,
    /// Length of all files in bytes.
    pub bytes: u64,
    /// Last log id: of the last entry, or the purge point.
    pub last: Option<String>,
    /// Log id of the last purged entry; `None` if there is none, or if the log cannot be opened.
    pub purged: Option<String>,
    /// Latest Raft vote; `None` if there is none, or if the log cannot be opened.
    pub vote: Option<String>,
    /// Size of the torn tail, which the next start truncates. This is not corruption.
    pub torn_bytes: u64,
}

/// Contents of the value segments.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ValuesReport {
    /// Number of segment files that could be opened.
    pub segments: u64,
    /// Number of value records, including garbage.
    pub records: u64,
    /// Length of all files in bytes.
    pub bytes: u64,
}

/// Contents of the index, counted entry by entry.
#[derive(Debug, Clone, Default, Serialize)]
pub struct IndexReport {
    /// Log id of the last entry that the index has applied.
    pub applied: Option<String>,
    /// Number of current keys, including those with an inline value.
    pub keys: u64,
    /// Number of keys with an inline value.
    pub inline: u64,
    /// Total size of the records of all keys in bytes.
    pub live_bytes: u64,
    /// How much larger `live_bytes` would be without compression.
    pub saved_bytes: u64,
    /// Part of `live_bytes` in log segments.
    pub live_bytes_log: u64,
    /// Part of `live_bytes` in value segments.
    pub live_bytes_values: u64,
}

/// Contents of the history, counted change by change.
#[derive(Debug, Clone, Default, Serialize)]
pub struct HistoryReport {
    /// Oldest revision that can be read.
    pub oldest_revision: u64,
    /// Number of puts and deletes.
    pub changes: u64,
    /// Their size with their old values, in bytes.
    pub bytes: u64,
}

/// One corrupt file or inconsistency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The file, or a directory if the problem concerns several files.
    pub file: PathBuf,
    /// Offset in the file in bytes; 0 if the problem has no offset.
    pub offset: u64,
    /// What is wrong, as text for the operator.
    pub reason: String,
}

impl CheckReport {
    /// Whether there are no problems.
    pub fn is_sound(&self) -> bool {
        self.problems_total == 0
    }

    pub(super) fn problem(&mut self, file: &Path, offset: u64, reason: impl fmt::Display) {
        self.problems_total += 1;
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(Problem {
                file: file.to_path_buf(),
                offset,
                reason: reason.to_string(),
            });
        }
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |id: &Option<String>| id.clone().unwrap_or_else(|| "none".to_owned());
        let CheckReport {
            log, values, index, ..
        } = self;
        writeln!(
            f,
            "{}: node {} (id {}) of cluster {}",
            self.dir.display(),
            self.name,
            self.node_id,
            self.cluster_id
        )?;
        writeln!(
            f,
            "log      {} segments, {} groups, {} frames, {} value records, {} bytes; last {}, purged {}, \
             vote {}",
            log.segments,
            log.groups,
            log.frames,
            log.records,
            log.bytes,
            shown(&log.last),
            shown(&log.purged),
            shown(&log.vote)
        )?;
        if log.torn_bytes > 0 {
            writeln!(
                f,
                "         torn tail of {} bytes (not corruption)",
                log.torn_bytes
            )?;
        }
        writeln!(
            f,
            "values   {} segments, {} records, {} bytes (store-{})",
            values.segments, values.records, values.bytes, self.store
        )?;
        writeln!(
            f,
            "index    applied {}, {} keys ({} inline), {} live bytes: {} in the log, {} in value segments",
            shown(&index.applied),
            index.keys,
            index.inline,
            index.live_bytes,
            index.live_bytes_log,
            index.live_bytes_values
        )?;
        let HistoryReport {
            oldest_revision,
            changes,
            bytes,
        } = self.history;
        writeln!(
            f,
            "history  from revision {oldest_revision}, {changes} changes, {bytes} bytes"
        )?;
        for (table, rows) in &self.system {
            writeln!(f, "system   {table}: {rows} rows")?;
        }
        for Problem { file, offset, reason } in &self.problems {
            writeln!(f, "PROBLEM  {} offset {offset}: {reason}", file.display())?;
        }
        match self.problems_total {
            0 => write!(f, "no problems"),
            total => write!(f, "{total} problems"),
        }
    }
}
