//! Gets, scans, puts and deletes of `nezha.v1`, for unary calls and pipelines.

mod children;
mod deadline;
mod history;
mod import;
mod index_lookups;
mod outcome;
pub(super) mod piece;
mod read;
mod scan;
pub mod validate;
mod write;

use std::sync::Arc;
use std::time::Duration;

use nezha_raft::MajorityClock;
use nezha_store::StoreReader;

use super::proposer::Proposer;
use super::readers::Readers;
use crate::node_state::{Readiness, Responder, TokenKeys};

pub use index_lookups::IndexLookups;
pub use write::{delete_response, put_response};

/// Reads and writes the keys of this node. The caller has routed the call.
pub struct KvHandler {
    pub(super) responder: Arc<Responder>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) store: Arc<StoreReader>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) readers: Arc<Readers>,
    pub(super) token_keys: Arc<TokenKeys>,
    pub(super) clock: Arc<MajorityClock>,
    pub(super) index_lookups: IndexLookups,
    /// Maximum value size in bytes.
    pub value_bytes_max: u64,
    pub(super) scan_lifetime: Duration,
    /// Approximate size of a scan message.
    pub(super) scan_chunk_bytes: u64,
}
