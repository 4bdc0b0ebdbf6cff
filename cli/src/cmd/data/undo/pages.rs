//! Reads the keys of one revision in pages, and their values only where they are needed.

use std::collections::VecDeque;

use futures::{StreamExt, TryStreamExt, stream};
use nezha_api::errors::Reason;
use nezha_api::v1::{BatchGetRequest, Row, ScanRequest};
use nezha_client::{Client, ClientError};
use prost::bytes::Bytes;

use crate::cmd::data::TXN_OPS_DEFAULT;

/// Page limits. The last row may take a page over the byte limit.
const PAGE_ROWS_MAX: u64 = 10_000;
pub const PAGE_BYTES_MAX: u64 = 4 << 20;
/// Number of batch gets in flight.
const CONCURRENT_BATCHES: usize = 8;

/// Reads a range in whole pages, because an open scan could expire while the caller does other work.
pub struct PageReader {
    page: VecDeque<Row>,
    next_page: Option<ScanRequest>,
    revision: u64,
    /// Rows that were popped since the last call of [`PageReader::expect_needed`].
    popped: usize,
    /// Number of keys in a batch get. It shrinks until the server accepts it.
    batch_keys: usize,
}

impl PageReader {
    /// `request` must name a revision, so that all pages show the same state.
    pub fn new(request: ScanRequest) -> PageReader {
        PageReader {
            page: VecDeque::new(),
            revision: request.revision,
            next_page: Some(ScanRequest {
                limit_rows: PAGE_ROWS_MAX,
                limit_bytes: PAGE_BYTES_MAX,
                ..request
            }),
            popped: 0,
            batch_keys: TXN_OPS_DEFAULT,
        }
    }

    /// Returns the next page, which is empty at the end.
    pub async fn next_page(&mut self, client: &Client) -> Result<VecDeque<Row>, ClientError> {
        self.peek(client).await?;
        Ok(std::mem::take(&mut self.page))
    }

    /// Returns the next key.
    pub async fn peek(&mut self, client: &Client) -> Result<Option<&Bytes>, ClientError> {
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

    /// Returns the next row if it has this key.
    pub fn pop_if(&mut self, key: &Bytes) -> Option<Row> {
        let row = self.page.pop_front_if(|row| row.key == key)?;
        self.popped += 1;
        Some(row)
    }

    /// Whether the next key needs another page.
    pub fn is_between_pages(&self) -> bool {
        self.page.is_empty() && self.next_page.is_some()
    }

    /// Records how many of the last rows have `needed` their values. If most have, the next page includes
    /// them, because that saves a second lookup of each key.
    pub fn expect_needed(&mut self, needed: usize) {
        let popped = std::mem::take(&mut self.popped);
        if let Some(request) = &mut self.next_page {
            request.keys_only = 2 * needed <= popped;
        }
    }

    /// Reads the values that `rows` lack.
    pub async fn fill_values(&mut self, client: &Client, mut rows: Vec<&mut Row>) -> Result<(), ClientError> {
        rows.retain(|row| missing_bytes(row) > 0);
        loop {
            let batches = stream::iter(rows.chunks_mut(self.batch_keys));
            let fills = batches.map(|rows| fill_batch(client, rows, self.revision));
            match fills.buffer_unordered(CONCURRENT_BATCHES).try_collect().await {
                Err(error) if self.batch_keys > 1 && error.reason() == Some(Reason::InvalidRequest) => {
                    self.batch_keys /= 2;
                }
                result => return result,
            }
        }
    }
}

/// Returns the size of the value of `row` if the scan has omitted it, and otherwise 0.
pub fn missing_bytes(row: &Row) -> u64 {
    let value_bytes = row.metadata.and_then(|metadata| metadata.value_bytes);
    value_bytes.unwrap_or(u64::MAX) - row.value.len() as u64
}

async fn fill_batch(client: &Client, rows: &mut [&mut Row], revision: u64) -> Result<(), ClientError> {
    let request = BatchGetRequest {
        keys: Vec::from_iter(rows.iter().map(|row| row.key.clone())),
        revision,
        ..BatchGetRequest::default()
    };
    let (header, found) = client.batch_get_with(request).await?;
    if found.len() != rows.len() {
        return Err(ClientError::Malformed {
            endpoint: format!("member {:x}", header.node_id),
            what: format!("keys of revision {revision} are missing in a batch get"),
        });
    }
    for (row, found) in rows.iter_mut().zip(found) {
        **row = found;
    }
    Ok(())
}
