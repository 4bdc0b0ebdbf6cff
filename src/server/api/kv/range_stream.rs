//! The messages of etcd's `KV.RangeStream`. A scan reads and sends their keys: see `scan.rs`.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::chunks::ChunkEncoder;
use nezha_api::etcd::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};
use nezha_store::index::IndexView;
use nezha_store::txn::{CountCache, RangeError};

/// Number of the field `range_response` of `RangeStreamResponse`.
const RANGE_RESPONSE_FIELD: u32 = 1;
/// Number of the field `kvs` of `RangeResponse`.
const KVS_FIELD: u32 = 2;

/// Encodes the messages of one call.
pub(super) struct RangeStream {
    request: RangeRequest,
    counts: Arc<CountCache>,
    /// The fields that only the last message has.
    summary: RangeResponse,
}

impl RangeStream {
    pub(super) fn new(request: RangeRequest, counts: Arc<CountCache>) -> Self {
        Self {
            request,
            counts,
            summary: RangeResponse::default(),
        }
    }

    pub(super) fn set_header(&mut self, header: ResponseHeader) {
        self.summary.header = Some(header);
    }

    /// Records that keys exist beyond `limit`, and counts the whole range at `revision`. Blocking.
    ///
    /// Kubernetes makes one call for each page of a list. Without the cache, each would visit all later keys.
    pub(super) fn count_all(
        &mut self,
        view: &dyn IndexView,
        revision: u64,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), RangeError> {
        let count = self.counts.count(&self.request, revision, view, is_canceled)?;
        self.summary.count = count.cast_signed();
        self.summary.more = true;
        Ok(())
    }

    /// Appends a key to `rows`.
    pub(super) fn add(&mut self, rows: &mut ChunkEncoder, pair: KeyValue) {
        // `count_all` includes the keys whose values the scan was still reading.
        if !self.summary.more {
            self.summary.count += 1;
        }
        rows.field(KVS_FIELD, pair);
    }

    /// Returns the parts of the message with `rows`.
    pub(super) fn message(&self, rows: ChunkEncoder, is_last: bool) -> Vec<Bytes> {
        let fields = if is_last {
            &self.summary
        } else {
            &RangeResponse::default()
        };
        rows.finish_nested_message(RANGE_RESPONSE_FIELD, fields)
    }
}
