//! Compares the keys of a prefix at two revisions, with bounded memory.

use std::collections::VecDeque;

use clap::Args;
use indicatif::ProgressBar;
use nezha_api::v1::{Row, ScanRequest};
use nezha_client::{Client, ClientError};
use prost::bytes::Bytes;

use crate::context::Context;
use crate::error::CliError;
use crate::past::PastArgs;

/// Page limits. The last row may take a page over the byte limit.
const PAGE_ROWS_MAX: u64 = 10_000;
const PAGE_BYTES_MAX: u64 = 4 << 20;
/// A value scan reads through gaps of up to this many unneeded keys, because a new scan costs a round trip.
const GAP_KEYS_MAX: usize = 32;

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

    /// Visits the keys that were added, were deleted, or have another value or lease, in key order. Reads
    /// values only near overwritten keys, and near deleted keys if `deleted_values` is set.
    pub async fn for_each(
        &self,
        deleted_values: bool,
        bar: &ProgressBar,
        mut visit: impl AsyncFnMut(KeyDiff) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let needs_values = |change: &&KeyDiff| match (&change.old, &change.new) {
            (Some(old), Some(new)) => {
                old.metadata.map(|old| old.mod_revision) != new.metadata.map(|new| new.mod_revision)
            }
            (old, _) => old.is_some() && deleted_values,
        };
        let lease = |row: &Row| row.metadata.map(|metadata| metadata.lease);
        let mut compare = async |change: KeyDiff| {
            bar.inc(1);
            match (&change.old, &change.new) {
                (Some(old), Some(new)) if old.value == new.value && lease(old) == lease(new) => Ok(()),
                _ => visit(change).await,
            }
        };
        let mut keys = self.cursors(Bytes::new(), Bytes::new(), true);
        loop {
            let mut next = self.next_key(&mut keys).await?;
            if let Some(first) = next.as_ref().filter(needs_values) {
                let start = first.key.clone();
                let mut gap = 0;
                while let Some(change) = &next {
                    gap = if needs_values(&change) { 0 } else { gap + 1 };
                    if gap > GAP_KEYS_MAX {
                        break;
                    }
                    bar.tick();
                    next = self.next_key(&mut keys).await?;
                }
                let end = next.as_ref().map(|next| next.key.clone());
                let mut values = self.cursors(start, end.unwrap_or_default(), false);
                while let Some(change) = self.next_key(&mut values).await? {
                    compare(change).await?;
                }
            }
            let Some(change) = next else { return Ok(()) };
            compare(change).await?;
        }
    }

    fn cursors(&self, start: Bytes, end: Bytes, keys_only: bool) -> [PageReader; 2] {
        [self.old_revision, self.new_revision].map(|revision| {
            PageReader::new(ScanRequest {
                prefix: self.prefix.clone(),
                start: start.clone(),
                end: end.clone(),
                keys_only,
                revision,
                ..ScanRequest::default()
            })
        })
    }

    /// Returns the next key that exists at either revision.
    async fn next_key(&self, [old, new]: &mut [PageReader; 2]) -> Result<Option<KeyDiff>, ClientError> {
        let (old_key, new_key) = tokio::try_join!(old.peek(&self.client), new.peek(&self.client))?;
        let Some(key) = old_key.into_iter().chain(new_key).min().cloned() else {
            return Ok(None);
        };
        let [old, new] = [old, new].map(|cursor| cursor.page.pop_front_if(|row| row.key == key));
        Ok(Some(KeyDiff { key, old, new }))
    }
}

/// Reads a range in whole pages, because an open scan could expire while the caller does other work.
pub struct PageReader {
    page: VecDeque<Row>,
    next_page: Option<ScanRequest>,
}

impl PageReader {
    /// `request` must name a revision, so that all pages show the same state.
    pub fn new(request: ScanRequest) -> PageReader {
        PageReader {
            page: VecDeque::new(),
            next_page: Some(ScanRequest {
                limit_rows: PAGE_ROWS_MAX,
                limit_bytes: PAGE_BYTES_MAX,
                ..request
            }),
        }
    }

    /// Returns the next page, which is empty at the end.
    pub async fn next_page(&mut self, client: &Client) -> Result<VecDeque<Row>, ClientError> {
        self.peek(client).await?;
        Ok(std::mem::take(&mut self.page))
    }

    async fn peek(&mut self, client: &Client) -> Result<Option<&Bytes>, ClientError> {
        if let Some(mut request) = self.next_page.take_if(|_| self.page.is_empty()) {
            let mut scan = client.scan(request.clone());
            while let Some(row) = scan.next().await? {
                self.page.push_back(row);
            }
            request.resume_key = scan.position().resume_key.clone();
            self.next_page = (scan.more() == Some(true)).then_some(request);
        }
        Ok(self.page.front().map(|row| &row.key))
    }
}
