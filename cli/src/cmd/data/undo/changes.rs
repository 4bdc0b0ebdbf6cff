//! Compares the keys of a prefix at two revisions, with bounded memory.

use clap::Args;
use indicatif::ProgressBar;
use nezha_api::v1::{Row, ScanRequest};
use nezha_client::{Client, ClientError};
use prost::bytes::Bytes;

use super::pages::{PAGE_BYTES_MAX, PageReader, missing_bytes};
use crate::context::Context;
use crate::error::CliError;
use crate::past::PastArgs;

/// The keys and the past revision to compare.
#[derive(Debug, Args)]
#[command(mut_group("PastArgs", |group| group.required(true)))]
pub struct ChangesArgs {
    /// Only keys with this prefix; '' selects all keys
    prefix: String,
    #[command(flatten)]
    past: PastArgs,
}

/// A key at both revisions. A row is `None` if the key does not exist.
pub struct KeyDiff {
    pub key: Bytes,
    pub old: Option<Row>,
    pub new: Option<Row>,
}

impl KeyDiff {
    /// Whether only the values can tell if the key has changed.
    fn may_be_unchanged(&self) -> bool {
        let outline = |row: &Option<Row>| {
            let metadata = row.as_ref()?.metadata?;
            Some((metadata.lease, metadata.deadline_ms, metadata.value_bytes))
        };
        outline(&self.old) == outline(&self.new)
    }

    /// Returns the old and the new row, if their values must be read.
    fn needed_rows(&mut self, old_values: bool) -> [Option<&mut Row>; 2] {
        let is_compared = self.may_be_unchanged();
        let old = self.old.as_mut().filter(|_| is_compared || old_values);
        [old, self.new.as_mut().filter(|_| is_compared)]
    }
}

/// The changes of a prefix between two fixed revisions.
pub struct PrefixDiff {
    client: Client,
    pub prefix: Bytes,
    pub old_revision: u64,
    new_revision: u64,
}

impl PrefixDiff {
    /// Selects the changes up to the current revision. All reads are linearizable, so a lagging follower
    /// first applies this revision.
    pub async fn select(context: &Context, args: &ChangesArgs) -> Result<PrefixDiff, CliError> {
        let prefix = Bytes::from(context.key(&args.prefix)?);
        let old_revision = args.past.revision(context).await?;
        if old_revision == 0 {
            return Err(CliError::Usage(
                "invalid revision 0: the first revision is 1".into(),
            ));
        }
        let mut scan = context.client.scan(ScanRequest {
            prefix: prefix.clone(),
            keys_only: true,
            limit_rows: 1,
            ..ScanRequest::default()
        });
        scan.next().await?;
        Ok(PrefixDiff {
            client: context.client.clone(),
            prefix,
            old_revision,
            new_revision: scan.position().revision,
        })
    }

    /// Visits the keys that were added, were deleted, or were put with another value, lease or deadline, in
    /// key order. Only with `old_values` is the old row sure to have its value.
    pub async fn for_each(
        &self,
        old_values: bool,
        bar: &ProgressBar,
        mut visit: impl AsyncFnMut(KeyDiff) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut sides = [self.old_revision, self.new_revision].map(|revision| {
            PageReader::new(ScanRequest {
                prefix: self.prefix.clone(),
                keys_only: true,
                revision,
                ..ScanRequest::default()
            })
        });
        while let Some(mut written) = self.next_written_keys(&mut sides, bar).await? {
            for (side, pages) in sides.iter_mut().enumerate() {
                pages.expect_needed(needed_rows(&mut written, side, old_values).len());
            }
            while !written.is_empty() {
                let count = count_within_page(&mut written, old_values);
                for (side, pages) in sides.iter_mut().enumerate() {
                    let rows = needed_rows(&mut written[..count], side, old_values);
                    pages.fill_values(&self.client, rows).await?;
                }
                for change in written.drain(..count) {
                    let [old, new] = [&change.old, &change.new].map(|row| row.as_ref().map(|row| &row.value));
                    if !change.may_be_unchanged() || old != new {
                        visit(change).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the keys up to the end of a page that were written between the revisions; `None` at the end.
    async fn next_written_keys(
        &self,
        [old, new]: &mut [PageReader; 2],
        bar: &ProgressBar,
    ) -> Result<Option<Vec<KeyDiff>>, ClientError> {
        let mod_revision = |row: &Option<Row>| Some(row.as_ref()?.metadata?.mod_revision);
        let mut written = Vec::new();
        loop {
            let (old_key, new_key) = tokio::try_join!(old.peek(&self.client), new.peek(&self.client))?;
            let Some(key) = old_key.into_iter().chain(new_key).min().cloned() else {
                return Ok(Some(written).filter(|written| !written.is_empty()));
            };
            bar.inc(1);
            let change = KeyDiff {
                old: old.pop_if(&key),
                new: new.pop_if(&key),
                key,
            };
            if mod_revision(&change.old) != mod_revision(&change.new) {
                written.push(change);
            }
            if old.is_between_pages() || new.is_between_pages() {
                return Ok(Some(written));
            }
        }
    }
}

/// Returns the rows whose values must be read: the old ones for `side` 0, and the new ones for 1.
fn needed_rows(changes: &mut [KeyDiff], side: usize, old_values: bool) -> Vec<&mut Row> {
    let rows = changes.iter_mut().map(|change| change.needed_rows(old_values));
    rows.filter_map(|mut rows| rows[side].take()).collect()
}

/// Returns the number of the first `changes` whose missing values fill a page.
fn count_within_page(changes: &mut [KeyDiff], old_values: bool) -> usize {
    let mut bytes = 0_u64;
    let last = changes.iter_mut().position(|change| {
        for row in change.needed_rows(old_values).into_iter().flatten() {
            bytes = bytes.saturating_add(missing_bytes(row));
        }
        bytes >= PAGE_BYTES_MAX
    });
    last.map_or(changes.len(), |last| last + 1)
}
