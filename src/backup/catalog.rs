//! Lists the files in a backup target, and finds the ones needed to restore a given state.

use std::cmp::Reverse;
use std::collections::HashMap;

use nezha_api::v1::LogPosition;
use nezha_support::time::format_time;
use object_store::ObjectMeta;

use crate::error::BackupError;
use crate::file::{BackupFile, BadFile, Header};
use crate::owner::Owners;
use crate::span::{Span, spans_of};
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

/// The files of a target. Memory: about 400 bytes for each file.
#[derive(Debug)]
pub struct Catalog {
    pub(crate) target: Target,
    pub(crate) owners: Owners,
    /// The complete header of the last intact log file of each chain, or else of its last snapshot.
    pub(crate) chain_ends: HashMap<String, Header>,
    /// By chain, and then by the log index at which they start. A snapshot precedes the log after it.
    pub(crate) files: Vec<BackupFile>,
    bad_files: Vec<BadFile>,
}

impl Catalog {
    pub(crate) fn new(target: &Target, files: Vec<BackupFile>) -> Catalog {
        let mut catalog = Catalog {
            target: target.clone(),
            owners: Owners::default(),
            chain_ends: HashMap::new(),
            files: Vec::new(),
            bad_files: Vec::new(),
        };
        catalog.add(files);
        catalog
    }

    /// Lists the chains of a folder, without single backups.
    pub async fn of_chains(target: &Target) -> Result<Catalog, BackupError> {
        Ok(Catalog::list(target).await?.0)
    }

    /// Also returns the other files of the folder.
    async fn list(target: &Target) -> Result<(Catalog, Vec<ObjectMeta>), BackupError> {
        let root = target.list_root().await?;
        let mut catalog = Catalog::new(target, Vec::new());
        catalog.owners = target.owners(&root).await?;
        for chain in root.chains {
            let mut listed = Catalog::new(target, target.list_chain(&chain).await?).files;
            if spans_of(&listed, &[]).iter().any(|span| span.is_broken) {
                // The listing of a folder is not atomic: it may have a new file without its predecessor.
                let end = listed.iter().map(|file| file.end().index).max();
                listed = target.list_chain(&chain).await?;
                listed.retain(|file| Some(file.end().index) <= end);
            }
            let mut newest = Vec::from_iter(&listed);
            newest.sort_by_key(|file| Reverse((!file.is_snapshot(), file.end().index)));
            for file in newest {
                if let Some(header) = target.read_intact_header(file).await? {
                    catalog.chain_ends.insert(chain, header);
                    break;
                }
            }
            catalog.add(listed);
        }
        Ok((catalog, root.files))
    }

    fn add(&mut self, mut files: Vec<BackupFile>) {
        fn order(file: &BackupFile) -> (&str, u64, bool) {
            let start = file.header.after.unwrap_or(file.end().index);
            (&file.header.chain, start, !file.is_snapshot())
        }
        self.files.append(&mut files);
        self.files.sort_by(|a, b| order(a).cmp(&order(b)));
    }

    /// Lists a target, and reads the header of each single backup.
    ///
    /// Errors: if it has no snapshot, the error of such a header, or else `Invalid`.
    pub async fn read(target: &Target) -> Result<Catalog, BackupError> {
        let mut file = target.as_file().await?;
        // In a bucket, an unrelated object may have the name of the folder.
        if let Some(meta) = file.as_ref().filter(|_| target.is_bucket())
            && !target.starts_like_backup(meta).await?
            && target.has_files().await?
        {
            file = None;
        }
        let is_folder = file.is_none();
        let (mut catalog, singles) = match file {
            Some(file) => (Catalog::new(target, Vec::new()), vec![file]),
            None => Catalog::list(target).await?,
        };
        let mut files = Vec::new();
        let mut denied = None;
        for meta in singles {
            let file = BackupFile::new(meta.clone(), Header::default());
            let is_backup = if is_folder {
                target.is_single_backup(&meta).await
            } else {
                Ok(true)
            };
            let header = match is_backup {
                Ok(false) => continue,
                Ok(true) => target.read_header(&file).await,
                Err(error) => Err(error),
            };
            match header {
                Err(BackupError::Corruption { file, offset, reason }) => catalog.bad_files.push(BadFile {
                    meta,
                    file,
                    offset,
                    reason,
                }),
                // For example, a lifecycle rule has moved it to an archive.
                Err(error) if error.is_denied() => {
                    catalog.bad_files.push(BadFile {
                        meta,
                        file: target.name_of(&file),
                        offset: 0,
                        reason: format!("it cannot be read: {error}"),
                    });
                    denied = Some(error);
                }
                Err(BackupError::EtcdSnapshot(_)) if is_folder => {}
                header => files.push(BackupFile::new(meta, header?)),
            }
        }
        catalog.add(files);
        if !catalog.files.iter().any(BackupFile::is_snapshot) {
            let reason = "no backup found. Next: check the path, or wait for the first snapshot";
            let cause = denied.or(catalog.bad_files().next());
            return Err(cause.unwrap_or(target.invalid(reason)));
        }
        Ok(catalog)
    }

    /// Checks that the cluster `cluster_id` may write to the target. Errors: `OtherCluster`.
    pub fn check_owner(&self, cluster_id: u64) -> Result<(), BackupError> {
        self.target.check_among(&self.owners, cluster_id)
    }

    /// Returns the header of the last log file of the newest chain.
    pub fn last_log_header(&self) -> Option<&Header> {
        let logs = self.chain_ends.values().filter(|header| header.after.is_some());
        logs.max_by_key(|header| self.order(header))
    }

    /// Returns the highest [`Header::running_ms`] at the end of a chain.
    pub fn running_ms(&self) -> u64 {
        let times = self.chain_ends.values().filter_map(|header| header.running_ms);
        times.max().unwrap_or(0)
    }

    /// Returns a sort key that is higher for newer states. It compares clusters first, then the order in
    /// which chains were written, and only then log indices, because a cluster restarted from older copies of
    /// its disks reuses indices.
    pub fn order(&self, header: &Header) -> impl Ord + use<> {
        let end = &header.end;
        let precedes =
            |other: &&Header| other.end.cluster_id == end.cluster_id && other.end.index <= end.index;
        let earlier = || {
            self.chain_ends
                .values()
                .filter(precedes)
                .filter_map(|other| other.running_ms)
                .max()
        };
        let own = self
            .chain_ends
            .get(&header.chain)
            .and_then(|last| last.running_ms);
        let rank = self.owners.rank(end.cluster_id);
        (rank, own.or_else(earlier), end.revision, end.index)
    }

    /// Returns an error for each single backup that the catalog omits because its header is invalid or
    /// unreadable.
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

    pub(crate) fn chains(&self) -> impl Iterator<Item = &[BackupFile]> {
        self.files.chunk_by(|a, b| a.header.chain == b.header.chain)
    }

    /// Returns the spans, in the [`Catalog::order`] of their ends.
    pub fn spans(&self) -> Vec<Span<'_>> {
        let jumps = |chain: &str| self.chain_ends.get(chain).map_or(&[][..], |last| &last.jumps);
        let spans = self
            .chains()
            .flat_map(|files| spans_of(files, jumps(&files[0].header.chain)));
        let mut spans = Vec::from_iter(spans);
        spans.sort_by_cached_key(|span| self.order(&span.last().header));
        spans
    }

    /// Returns the newest file if it follows all spans, and its chain has no snapshot.
    pub fn end_without_snapshot(&self) -> Option<&BackupFile> {
        let unusable = self
            .chains()
            .filter(|files| !files.iter().any(BackupFile::is_snapshot));
        let restorable = self.order(&self.spans().last()?.last().header);
        let newest = unusable
            .filter_map(<[_]>::last)
            .max_by_key(|file| self.order(&file.header));
        newest.filter(|file| self.order(&file.header) > restorable)
    }

    fn missing_after(&self, span: &Span<'_>, what: &'static str) -> BackupError {
        let file = self.target.name_of(span.last());
        let revision = span.last().end().revision;
        BackupError::MissingFiles { file, revision, what }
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

    /// Returns the snapshot and the log files that a restore of `point` needs.
    ///
    /// Errors: `Invalid` if no state or several states match the point; `MissingFiles` or `Corruption` if
    /// that is the cause.
    pub fn plan(&self, point: RestorePoint) -> Result<Vec<BackupFile>, BackupError> {
        let spans = self.spans();
        match point {
            RestorePoint::End => self.plan_end(&spans),
            RestorePoint::Revision(revision) => self.plan_revision(&spans, revision),
            RestorePoint::Time(time_ms) => self.plan_time(&spans, time_ms),
        }
    }

    fn plan_end(&self, spans: &[Span<'_>]) -> Result<Vec<BackupFile>, BackupError> {
        let span = spans.last().ok_or_else(|| self.lacks(None))?;
        let end = span.last().end();
        let problem = self.missing_log(span).or(self.missing_snapshot());
        problem.or(self.bad_file_after(end)).map_or(Ok(()), Err)?;
        // The log and the order of the chains must agree. So must clock and revisions of two clusters, unless
        // an operator has chosen one.
        let may_be_newer = |other: &&LogPosition| {
            if other.cluster_id == end.cluster_id {
                return other.revision > end.revision;
            }
            !self.owners.is_adopted && (other.revision > end.revision || other.time_ms > end.time_ms)
        };
        let other = spans.iter().map(|span| span.last().end()).rfind(may_be_newer);
        if let Some(other) = other {
            return Err(self.target.invalid(format!(
                "it has revision {} of cluster {:016x} and revision {} of cluster {:016x}, and either may be \
                 the newest state. Next: choose one with --restore-revision, or name its file",
                end.revision, end.cluster_id, other.revision, other.cluster_id
            )));
        }
        Ok(span.files_from(span.snapshots[span.snapshots.len() - 1], |_| false))
    }

    fn plan_revision(&self, spans: &[Span<'_>], revision: u64) -> Result<Vec<BackupFile>, BackupError> {
        let mut earlier = None;
        for span in spans.iter().rev() {
            if let Some(snapshot) = span
                .snapshots
                .iter()
                .rfind(|file| file.end().revision <= revision)
            {
                if span.last().end().revision >= revision {
                    return Ok(span.files_from(snapshot, |end| end.revision >= revision));
                }
                earlier.get_or_insert((span, span.last().end()));
            }
        }
        Err(self.lacks(earlier))
    }

    /// Uses the only stretch whose times pass through `time_ms`.
    fn plan_time(&self, spans: &[Span<'_>], time_ms: u64) -> Result<Vec<BackupFile>, BackupError> {
        let mut found = Vec::new();
        let mut earlier = Vec::new();
        for span in spans {
            for stretch in span.stretches() {
                let (start, end) = (stretch[0].end(), stretch[stretch.len() - 1].end());
                found.extend(span.files_at(&stretch, time_ms).map(|files| (start, end, files)));
                earlier.extend((end.time_ms < time_ms).then_some((span, end)));
            }
        }
        let Some((start, end, files)) = found.last() else {
            return Err(self.lacks(earlier.into_iter().max_by_key(|(_, end)| end.time_ms)));
        };
        // A single backup may lie within a chain.
        let overlaps = |(first, last, _): &(&LogPosition, &LogPosition, _)| {
            first.cluster_id == start.cluster_id && first.index <= end.index && start.index <= last.index
        };
        if found.iter().all(overlaps) {
            return Ok(files.clone());
        }
        let revisions = found
            .iter()
            .filter_map(|(.., files)| Some(files.last()?.end().revision.to_string()));
        Err(self.target.invalid(format!(
            "this time occurs shortly before each of the revisions {}: a clock has jumped, or two clusters \
             have run at once. Next: choose one with --restore-revision; see `kvctl backup list`",
            Vec::from_iter(revisions).join(" and ")
        )))
    }

    /// Returns the error for a missing state. `earlier` is the newest state before it, with its span.
    fn lacks(&self, earlier: Option<(&Span<'_>, &LogPosition)>) -> BackupError {
        let mut nearest = "all its states are newer".to_owned();
        if let Some((span, end)) = earlier {
            let revision = end.revision;
            let time = format_time(end.time_ms);
            nearest = format!("the newest state before it is revision {revision} at {time}");
            if end.index < span.last().end().index {
                nearest += ", and then the clock has jumped";
            } else if let Some(error) = self.missing_log(span) {
                return error;
            }
        }
        self.target.invalid(format!(
            "the backup lacks the requested state; {nearest}. Next: choose one from `kvctl backup list`"
        ))
    }
}

#[cfg(test)]
mod tests;
