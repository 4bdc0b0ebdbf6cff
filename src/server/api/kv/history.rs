//! Serves the calls that deal with past revisions.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nezha_api::errors::{self, CallError, Reason};
use nezha_api::etcd::{CompactionRequest, CompactionResponse};
use nezha_api::log::request::Request;
use nezha_api::v1::{self, RevisionAtRequest, RevisionAtResponse, VersionsRequest, VersionsResponse};
use nezha_connection::memory::{Admitted, Reply};
use nezha_store::history::{HistoryReader, KeyVersion};
use nezha_store::index::IndexEntry;
use nezha_store::index::{IndexError, IndexView};
use nezha_store::txn::check_revision;
use nezha_store::{SuperVersion, command};

use super::{KvHandler, validate};
use crate::gate::call_context::CallContext;
use crate::gate::refusal::refusal_error;

/// Maximum number of versions in a response, and their memory in bytes.
const VERSIONS_MAX: usize = 256;
const VERSIONS_BYTES: u64 = 32 << 10;

impl KvHandler {
    /// Returns one page of the versions of a key, without their values.
    pub async fn versions(&self, request: VersionsRequest, call: CallContext) -> Reply<VersionsResponse> {
        validate::key(&request.key)?;
        self.readiness.read_point(false, &call).await?;
        let responder = self.responder.clone();
        let permit = call.reserve(VERSIONS_BYTES).await?;
        let read = self.read_at(request.revision, &call, move |view, revision| {
            let versions = HistoryReader::new(view).versions(&request.key, revision, VERSIONS_MAX + 1)?;
            let oldest_revision = view.state().compacted().max(1);
            Ok(VersionsResponse {
                header: Some(responder.header(view.state().revision)),
                next_revision: versions
                    .get(VERSIONS_MAX)
                    .map_or(0, |next| next.revision.max(oldest_revision)),
                versions: versions.iter().take(VERSIONS_MAX).map(version_message).collect(),
                oldest_revision,
            })
        });
        Ok(Admitted(read.await?.1, Some(permit)))
    }

    /// Returns the revision that the store had at a time.
    pub async fn revision_at(
        &self,
        request: RevisionAtRequest,
        call: CallContext,
    ) -> Result<RevisionAtResponse, CallError> {
        self.readiness.read_point(false, &call).await?;
        let read = self.read_at(0, &call, move |view, _| {
            let reader = HistoryReader::new(view);
            let start_ms = Some(reader.start_ms()?).filter(|_| view.state().history.is_on());
            Ok(reader.revision_at(request.time_ms)?.ok_or(start_ms))
        });
        let revision = read.await?.1.map_err(time_too_early)?;
        Ok(RevisionAtResponse {
            header: Some(self.responder.local_header()),
            revision,
        })
    }

    /// Drops the revisions below the requested one. GC frees their space in the background.
    pub async fn compact(
        self: &Arc<Self>,
        request: CompactionRequest,
        call: CallContext,
    ) -> Result<CompactionResponse, CallError> {
        let command = command::request_of(call.author(), Request::Compact(request.revision));
        let result = self.proposer.write(command, call).await?;
        tracing::info!(revision = request.revision, "history compacted on request");
        Ok(CompactionResponse {
            header: Some(self.responder.etcd_header(result.revision)),
        })
    }

    /// Runs `read` on a blocking thread, with a view that has `revision` (0: the current one). Also returns
    /// the files of the view.
    pub(super) async fn read_at<T: Send + 'static>(
        &self,
        revision: u64,
        call: &CallContext,
        read: impl FnOnce(&dyn IndexView, u64) -> Result<T, IndexError> + Send + 'static,
    ) -> Result<(Arc<SuperVersion>, T), CallError> {
        self.readiness.check_applied(revision)?;
        let super_version = self.store.super_version();
        let responder = self.responder.clone();
        let read = self.readers.run(call, move || {
            let failed = |error: IndexError| responder.store_error(&error.into());
            let result = super_version.index().with_view(|view| {
                read(
                    view,
                    check_revision(revision, view.state()).map_err(refusal_error)?,
                )
                .map_err(failed)
            });
            Ok((super_version, result.map_err(failed)??))
        });
        read.await?
    }
}

fn version_message(version: &KeyVersion) -> v1::KeyVersion {
    v1::KeyVersion {
        revision: version.revision,
        time_ms: version.time_ms.unwrap_or(0),
        metadata: version.entry.as_ref().map(IndexEntry::key_metadata),
        value_bytes: version
            .entry
            .as_ref()
            .map_or(0, |entry| entry.original_len() as u64),
    }
}

/// Returns the error for a time before `start_ms`, the start of the history; `None` if it is off.
fn time_too_early(start_ms: Option<u64>) -> CallError {
    let text = match start_ms.map(Duration::from_millis) {
        Some(start) => format!(
            "time too early: the history starts at {}; use a later time. To keep more, see \
             --auto-compaction-retention and --history-bytes-max of kvd",
            humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + start)
        ),
        None => "the history is off; see --history of kvd".to_owned(),
    };
    errors::refused(Reason::RevisionCompacted, &text)
}
