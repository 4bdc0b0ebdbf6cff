//! Writes the keys and leases of an import to the target.

use std::collections::{HashMap, HashSet};

use futures::{StreamExt, TryStreamExt, stream};
use nezha_api::ClientError;
use nezha_api::errors::Reason;
use nezha_api::etcd::KeyValue;

use super::reader::{KeyCounts, Reader};
use crate::cmd::data::load::batch::{CONCURRENT_LEASES, TXN_PUTS_MAX, is_key_error, pair_bytes, write_first};
use crate::context::Context;
use crate::error::{CliError, exit_of};

/// Maximum length of a key in an error message, in bytes.
const PRINTED_KEY_BYTES: usize = 200;

/// Writes pages of the source to the target, and counts them.
pub struct Writer<'a> {
    context: &'a Context,
    source: &'a Reader,
    /// For each lease that was copied: whether it has expired, in the source or in the target.
    is_expired: HashMap<i64, bool>,
    pub written: KeyCounts,
    pub bytes: u64,
    /// Revision of the target after the bump and after each transaction, in ascending order.
    pub revisions: Vec<i64>,
}

impl<'a> Writer<'a> {
    /// Bumps the revision of the target to `revision`, and returns its writer.
    pub async fn start(context: &'a Context, source: &'a Reader, revision: i64) -> Result<Self, CliError> {
        let bumped = context.client.bump_revision(revision.cast_unsigned()).await;
        Ok(Writer {
            context,
            source,
            is_expired: HashMap::from([(0, false)]),
            written: KeyCounts::new(),
            bytes: 0,
            revisions: vec![bumped.map_err(write_error)?.cast_signed()],
        })
    }

    /// Grants the new leases of a page, and writes its keys. Skips the keys of expired leases.
    pub async fn write_page(&mut self, page: &[KeyValue]) -> Result<(), CliError> {
        let leases = page.iter().map(|pair| pair.lease);
        let new: HashSet<_> = leases.filter(|id| !self.is_expired.contains_key(id)).collect();
        let copies = stream::iter(new).map(|id| self.copy_lease(id));
        let copied: Vec<_> = copies.buffer_unordered(CONCURRENT_LEASES).try_collect().await?;
        self.is_expired.extend(copied);
        for batch in page.chunks(TXN_PUTS_MAX) {
            self.write_batch(batch.to_vec()).await?;
        }
        Ok(())
    }

    /// Returns the id, and whether the lease has expired in the source.
    async fn copy_lease(&self, id: i64) -> Result<(i64, bool), CliError> {
        let ttl = self.source.remaining_ttl(id).await?;
        if ttl < 0 {
            return Ok((id, true));
        }
        let target = &self.context.client;
        let mut granted = target.lease_grant(ttl, id).await;
        if granted
            .as_ref()
            .is_err_and(|error| error.reason() == Some(Reason::LeaseExists))
        {
            // The lease remains from an earlier import. Its time may differ from that in the source.
            if let Err(error) = target.lease_revoke(id).await
                && error.reason() != Some(Reason::LeaseNotFound)
            {
                return Err(write_error(error));
            }
            granted = target.lease_grant(ttl, id).await;
        }
        granted.map(|_| (id, false)).map_err(write_error)
    }

    async fn write_batch(&mut self, mut pairs: Vec<KeyValue>) -> Result<(), CliError> {
        loop {
            pairs.retain(|pair| !self.is_expired[&pair.lease]);
            let Some(first) = pairs.first() else { return Ok(()) };
            match write_first(&self.context.client, &pairs).await {
                Ok((count, revision)) => {
                    self.revisions.push(revision);
                    for pair in pairs.drain(..count) {
                        self.bytes += pair_bytes(&pair) as u64;
                        *self.written.entry(pair.lease).or_default() += 1;
                    }
                }
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => {
                    self.is_expired.insert(first.lease, true);
                }
                Err(error) if is_key_error(&error) => return Err(self.key_error(&first.key, &error)),
                Err(error) => return Err(write_error(error)),
            }
        }
    }

    fn key_error(&self, key: &[u8], error: &ClientError) -> CliError {
        let (head, rest) = key.split_at(key.len().min(PRINTED_KEY_BYTES));
        let head = self.context.encoding.encode(head);
        let dots = if rest.is_empty() { "" } else { "..." };
        CliError::Member {
            exit: exit_of(error),
            text: format!("cannot write the key {head}{dots} to the target: {error}"),
        }
    }
}

/// Omits the usual hint "nothing was changed", because earlier requests have changed the target.
fn write_error(error: ClientError) -> CliError {
    CliError::Member {
        exit: exit_of(&error),
        text: format!("cannot write to the target: {error}"),
    }
}
