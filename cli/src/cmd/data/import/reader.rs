//! Reads the source or the target of an import through the etcd API.

use std::collections::HashMap;

use nezha_api::etcd::{KeyValue, RangeRequest, RangeResponse};
use nezha_api::{Client, ClientError};
use tonic::Code;

use crate::cmd::data::load::batch::pair_bytes;
use crate::encoding::Encoding;
use crate::error::{CliError, Exit, exit_of};
use crate::output::lease_id;

/// Maximum number of keys in a page. etcd counts the rest of the range for each page, so pages should be
/// large. But it also loads all values of a page, even for `keys_only`, and each may have 1.5 MiB.
const PAGE_KEYS_MAX: usize = 1000;
/// Number of keys in the first page, when their size is still unknown.
const FIRST_PAGE_KEYS: usize = 128;
/// Intended size of a page, in bytes: a quarter of the largest response that the client accepts.
const PAGE_BYTES: usize = 16 << 20;

/// Number of keys of each lease; lease 0 stands for the keys without a lease.
pub type KeyCounts = HashMap<i64, u64>;

/// Reads the selected keys of one store.
pub struct Reader {
    pub client: Client,
    /// `source` or `target`.
    pub name: &'static str,
    /// Exit code if the store was changed.
    pub changed_exit: Exit,
    /// Selects the keys.
    pub range: RangeRequest,
    pub encoding: Encoding,
}

impl Reader {
    /// Returns the current revision and the number of keys.
    pub async fn count(&self) -> Result<(i64, u64), CliError> {
        let request = RangeRequest {
            count_only: true,
            ..self.range.clone()
        };
        let response = self.client.etcd_range(request).await;
        let response = response.map_err(|error| self.error(&error))?;
        let revision = response.header.unwrap_or_default().revision;
        Ok((revision, response.count.cast_unsigned()))
    }

    /// Returns the request for the first page at `revision`; 0: each page has the current revision.
    pub fn first_page(&self, revision: i64, keys_only: bool) -> Option<RangeRequest> {
        Some(RangeRequest {
            limit: FIRST_PAGE_KEYS as i64,
            revision,
            keys_only,
            ..self.range.clone()
        })
    }

    /// Reads the page `next`, and replaces it by the following one. Returns `None` after the last page.
    pub async fn read_page(
        &self,
        next: &mut Option<RangeRequest>,
    ) -> Result<Option<Vec<KeyValue>>, CliError> {
        let Some(mut request) = next.take() else {
            return Ok(None);
        };
        let RangeResponse { kvs, more, .. } = loop {
            match self.client.etcd_range(request.clone()).await {
                Ok(page) => break page,
                Err(error) if request.limit > 1 && is_too_large(&error) => {
                    request.limit = (request.limit / 8).max(1);
                }
                Err(error) => return Err(self.error(&error)),
            }
        };
        if more && let Some(last) = kvs.last() {
            let bytes: usize = kvs.iter().map(pair_bytes).sum();
            let fitting = PAGE_BYTES * kvs.len() / bytes.max(1);
            request.limit = fitting.clamp(1, PAGE_KEYS_MAX.min(2 * kvs.len())) as i64;
            request.key = [&last.key[..], &[0]].concat().into();
            *next = Some(request);
        }
        Ok(Some(kvs))
    }

    /// Returns the remaining time of a lease in whole seconds; negative if it has expired.
    pub async fn remaining_ttl(&self, id: i64) -> Result<i64, CliError> {
        let lease = self.client.etcd_lease_time_to_live(id).await;
        let lease = lease.map_err(|error| self.error(&error))?;
        // During a change of the leader, etcd reports more than the granted time.
        Ok(lease.ttl.min(lease.granted_ttl))
    }

    /// Checks that each key `is_expected`, and that only keys of expired leases are missing. `revision`: that
    /// of an unchanged store.
    pub async fn verify(
        &self,
        revision: i64,
        expected: &KeyCounts,
        is_expected: impl Fn(&KeyValue) -> bool,
    ) -> Result<(), CliError> {
        if self.count().await? == (revision, expected.values().sum()) {
            return Ok(());
        }
        // A filter on `mod_revision` would make etcd load the whole range at once.
        let (mut found, mut next) = (KeyCounts::new(), self.first_page(0, true));
        while let Some(page) = self.read_page(&mut next).await? {
            for pair in page {
                if !is_expected(&pair) || !expected.contains_key(&pair.lease) {
                    let key = self.encoding.encode(&pair.key);
                    return Err(self.changed(&format!("the key {key} was written")));
                }
                *found.entry(pair.lease).or_default() += 1;
            }
        }
        for (&lease, &expected) in expected {
            let found = found.get(&lease).copied().unwrap_or(0);
            if found != expected && (lease == 0 || self.remaining_ttl(lease).await? > 0) {
                let which = match lease {
                    0 => "without a lease".to_owned(),
                    id => format!("with the lease {}", lease_id(id)),
                };
                return Err(self.changed(&format!("it has {found} instead of {expected} keys {which}")));
            }
        }
        Ok(())
    }

    fn changed(&self, change: &str) -> CliError {
        CliError::Member {
            exit: self.changed_exit,
            text: format!(
                "the {} was changed during the import: {change}; stop all its clients",
                self.name
            ),
        }
    }

    fn error(&self, error: &ClientError) -> CliError {
        if is_compacted(error) {
            return CliError::Member {
                exit: self.changed_exit,
                text:
                    "the source has compacted the revision that the import reads; stop its clients and its \
                       automatic compaction"
                        .to_owned(),
            };
        }
        let mut text = format!("cannot read the {}: {error}", self.name);
        // Errors of TLS name the options of the target.
        if self.name == "source" && (text.contains("--cacert") || text.contains("--cert")) {
            text += "\nthe TLS options for the source are --source-cacert, --source-cert and --source-key";
        }
        CliError::Member {
            exit: exit_of(error),
            text,
        }
    }
}

fn is_compacted(error: &ClientError) -> bool {
    let error = error.api_error();
    error.is_some_and(|error| error.message.ends_with("required revision has been compacted"))
}

/// Whether a response may have exceeded the limit of this client (OUT_OF_RANGE) or of a Nezha server
/// (INVALID_ARGUMENT).
fn is_too_large(error: &ClientError) -> bool {
    let code = error.api_error().map(|error| error.code);
    matches!(code, Some(Code::OutOfRange | Code::InvalidArgument)) && !is_compacted(error)
}
