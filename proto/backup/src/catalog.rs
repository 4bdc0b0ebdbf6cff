//! Finds the states that the files of a target can restore, and the files that are no longer needed.

use std::collections::HashMap;

use nezha_api::time::format_time;
use nezha_api::v1::LogPosition;

use crate::error::BackupError;
use crate::file::{BackupFile, BadFile, EXTENSION, FIRST_NAME, Header};
use crate::target::Target;

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The newest state.
    End,
    /// The state with this revision.
    Revision(u64),
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
}

/// Consecutive states that can be restored: a snapshot, and the files of its chain that follow without a gap.
#[derive(Debug)]
pub struct Span<'c> {
    /// At least one, oldest first.
    pub snapshots: Vec<&'c BackupFile>,
    /// The log after the first snapshot.
    logs: Vec<&'c BackupFile>,
    /// Whether the chain has later log files, but not the next one.
    pub is_broken: bool,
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

    /// Returns the length of all files.
    pub fn bytes(&self) -> u64 {
        self.snapshots
            .iter()
            .chain(&self.logs)
            .map(|file| file.bytes)
            .sum()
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

/// The files of a target. Memory: about 400 bytes for each file.
#[derive(Debug)]
pub struct Catalog {
    target: Target,
    /// By chain, and then by the log index at which they start. A snapshot precedes the log after it.
    files: Vec<BackupFile>,
    bad_files: Vec<BadFile>,
}

impl Catalog {
    pub(crate) fn new(target: &Target, mut files: Vec<BackupFile>) -> Catalog {
        fn order(file: &BackupFile) -> (&str, u64, bool) {
            let end = file.end().index;
            (
                &file.header.chain,
                file.header.after.unwrap_or(end),
                !file.is_snapshot(),
            )
        }
        files.sort_by(|a, b| order(a).cmp(&order(b)));
        let target = target.clone();
        Catalog {
            target,
            files,
            bad_files: Vec::new(),
        }
    }

    /// Lists the chains of a folder, without single backups.
    pub async fn of_chains(target: &Target) -> Result<Catalog, BackupError> {
        let mut files = Vec::new();
        for chain in target.list_chains().await? {
            let mut listed = Catalog::new(target, target.list_chain(&chain, FIRST_NAME).await?).files;
            if spans_of(&listed).iter().any(|span| span.is_broken) {
                // The listing of a folder is not atomic: it may have a new file without its predecessor.
                let end = listed.iter().map(|file| file.end().index).max();
                listed = target.list_chain(&chain, FIRST_NAME).await?;
                listed.retain(|file| Some(file.end().index) <= end);
            }
            files.append(&mut listed);
        }
        Ok(Catalog::new(target, files))
    }

    /// Lists a target, and reads the header of each single backup.
    ///
    /// Errors: if it has no snapshot, the `Corruption` of such a header, or else `Invalid`.
    pub async fn read(target: &Target) -> Result<Catalog, BackupError> {
        let (mut files, singles) = match target.as_file().await? {
            Some(file) => (Vec::new(), vec![file]),
            None => {
                let mut singles = target
                    .store
                    .list_with_delimiter(Some(&target.root))
                    .await?
                    .objects;
                singles.retain(|meta| meta.location.as_ref().ends_with(EXTENSION));
                (Catalog::of_chains(target).await?.files, singles)
            }
        };
        let mut bad_files = Vec::new();
        for meta in singles {
            match target
                .read_header(&BackupFile::new(meta.clone(), Header::default()))
                .await
            {
                Err(BackupError::Corruption { file, offset, reason }) => bad_files.push(BadFile {
                    meta,
                    file,
                    offset,
                    reason,
                }),
                header => files.push(BackupFile::new(meta, header?)),
            }
        }
        if !files.iter().any(BackupFile::is_snapshot) {
            let reason = "no backup found. Next: check the path, or wait for the first snapshot";
            return Err(bad_files
                .first()
                .map_or(target.invalid(reason), |bad| bad.error("")));
        }
        Ok(Catalog {
            bad_files,
            ..Catalog::new(target, files)
        })
    }

    /// Returns an error for each single backup that the catalog omits because its header is invalid.
    pub fn bad_files(&self) -> impl Iterator<Item = BackupError> {
        self.bad_files.iter().map(|bad| bad.error(""))
    }

    /// A restore to the end must not silently return an older state than the newest one.
    fn bad_file_after(&self, end: &LogPosition) -> Option<BackupError> {
        let bad = self.bad_files.iter().find(|bad| bad.may_follow(end))?;
        Some(bad.error(". It may be the newest backup. Next: replace it, or move it out of the target"))
    }

    /// Returns all files, by chain.
    pub fn files(&self) -> &[BackupFile] {
        &self.files
    }

    fn chains(&self) -> impl Iterator<Item = &[BackupFile]> {
        self.files.chunk_by(|a, b| a.header.chain == b.header.chain)
    }

    /// Returns the spans, by the time of their end.
    pub fn spans(&self) -> Vec<Span<'_>> {
        let mut spans: Vec<Span<'_>> = self.chains().flat_map(spans_of).collect();
        spans.sort_by_key(|span| span.last().end().time_ms);
        spans
    }

    /// Returns the newest file if it follows all spans, and its chain has no snapshot.
    pub fn end_without_snapshot(&self) -> Option<&BackupFile> {
        let unusable = self
            .chains()
            .filter(|files| !files.iter().any(BackupFile::is_snapshot));
        let restorable_ms = self.spans().last()?.last().end().time_ms;
        unusable
            .last()?
            .last()
            .filter(|file| file.end().time_ms > restorable_ms)
    }

    fn missing_after(&self, span: &Span<'_>, what: &'static str) -> BackupError {
        let (file, time) = (
            self.target.name_of(span.last()),
            format_time(span.last().end().time_ms),
        );
        BackupError::MissingFiles { file, time, what }
    }

    fn missing_log(&self, span: &Span<'_>) -> Option<BackupError> {
        span.is_broken
            .then(|| self.missing_after(span, "its chain lacks the next log file"))
    }

    fn missing_snapshot(&self) -> Option<BackupError> {
        let what = "the first snapshot of a newer chain is unfinished, or was deleted";
        self.end_without_snapshot()?;
        Some(self.missing_after(self.spans().last()?, what))
    }

    /// Returns an error for each place where files are missing.
    pub fn missing_files(&self) -> Vec<BackupError> {
        let logs = self
            .spans()
            .into_iter()
            .filter_map(|span| self.missing_log(&span));
        logs.chain(self.missing_snapshot()).collect()
    }

    /// Returns the snapshot and the log files that a restore of `point` needs, from the newest span that has
    /// it.
    ///
    /// Errors: `Invalid` if no span has the point; `MissingFiles` or `Corruption` if that is the cause.
    pub fn plan(&self, point: RestorePoint) -> Result<Vec<BackupFile>, BackupError> {
        let compare = |position: &LogPosition| match point {
            RestorePoint::End => std::cmp::Ordering::Less,
            RestorePoint::Revision(revision) => position.revision.cmp(&revision),
            RestorePoint::Time(time_ms) => position.time_ms.cmp(&time_ms),
        };
        let mut earlier = None;
        for span in self.spans().into_iter().rev() {
            let Some(snapshot) = span.snapshots.iter().rfind(|file| compare(file.end()).is_le()) else {
                continue;
            };
            let files = span.files_from(snapshot, |end| compare(end).is_ge());
            if point == RestorePoint::End {
                return self
                    .missing_log(&span)
                    .or(self.missing_snapshot())
                    .or(self.bad_file_after(span.last().end()))
                    .map_or(Ok(files), Err);
            }
            if files.last().is_some_and(|last| compare(last.end()).is_ge()) {
                return Ok(files);
            }
            earlier.get_or_insert(span);
        }
        let mut nearest = "all its states are newer".to_owned();
        if let Some(span) = earlier {
            self.missing_log(&span).map_or(Ok(()), Err)?;
            let (revision, time) = (span.last().end().revision, format_time(span.last().end().time_ms));
            nearest = format!("the newest state before it is revision {revision} at {time}");
        }
        Err(self.target.invalid(format!(
            "the backup lacks the requested state; {nearest}. Next: choose one from `kvctl backup list`"
        )))
    }

    /// Returns the files that no state from `since_ms` on needs, snapshots first: an interrupted deletion
    /// then breaks no span. `chain` is the one that is being written.
    pub fn obsolete_files(&self, since_ms: u64, chain: &str) -> Vec<&BackupFile> {
        // A new cluster may be empty by mistake, so the last state of each cluster stays.
        let last_files = self.spans().into_iter().map(|span| &span.last().header);
        let newest: HashMap<_, _> = last_files
            .map(|last| (last.end.cluster_id, &*last.chain))
            .collect();
        let mut obsolete = Vec::new();
        for files in self.chains() {
            let name = files[0].header.chain.as_str();
            let is_old = |file: &BackupFile| file.end().time_ms < since_ms;
            let is_newest = newest.get(&files[0].end().cluster_id) == Some(&name);
            if name != chain && !is_newest && files.iter().all(is_old) {
                obsolete.extend(files);
            } else if let Some(kept) = files.iter().rfind(|file| file.is_snapshot() && is_old(file)) {
                // A restarted backup continues at the last log file, which may precede the snapshot.
                let last_log = files.iter().rfind(|file| !file.is_snapshot()).unwrap_or(kept);
                let first_index = kept.end().index.min(last_log.end().index);
                obsolete.extend(files.iter().filter(|file| file.end().index < first_index));
            }
        }
        obsolete.sort_by_key(|file| !file.is_snapshot());
        obsolete
    }
}

/// Returns the spans of one chain.
fn spans_of(files: &[BackupFile]) -> Vec<Span<'_>> {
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
