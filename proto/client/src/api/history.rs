use bytes::Bytes;
use nezha_api::etcd::{CompactionRequest, CompactionResponse};
use nezha_api::v1::{HistoryServiceMethods, RevisionAtRequest, VersionsRequest, VersionsResponse};

use crate::call::CallKind;
use crate::{Client, ClientError};

/// Past revisions. [`Client::get_at`] and [`Client::scan`] read them.
impl Client {
    /// Returns one page of the versions of a key, from the one at `revision` (0: the current one) backwards.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads). The
    /// reason of a rejection is `REVISION_COMPACTED` if the history no longer has the revision, and
    /// `REVISION_IN_FUTURE` if it does not exist yet.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use nezha_client::Consistency;
    ///
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// for version in client.versions("config", 0).await?.versions {
    ///     let read = client.get_at("config", version.revision, Consistency::Linearizable).await?;
    ///     println!("revision {}: {:?}", version.revision, read.found.map(|found| found.value));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn versions(
        &self,
        key: impl Into<Bytes>,
        revision: u64,
    ) -> Result<VersionsResponse, ClientError> {
        let request = VersionsRequest {
            key: key.into(),
            revision,
        };
        self.call_unary(CallKind::Read, HistoryServiceMethods::VERSIONS, request)
            .await
    }

    /// Returns the revision that the store had at a time, in milliseconds since 1970.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads). The
    /// reason of a rejection is `REVISION_COMPACTED` if the history starts later.
    pub async fn revision_at(&self, time_ms: u64) -> Result<u64, ClientError> {
        let response = self.call_unary(
            CallKind::Read,
            HistoryServiceMethods::REVISION_AT,
            RevisionAtRequest { time_ms },
        );
        Ok(response.await?.revision)
    }

    /// Drops all revisions below `revision`, on all members.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The reason of a rejection is `REVISION_COMPACTED` if the revisions are
    /// already dropped, and `REVISION_IN_FUTURE` if `revision` does not exist yet.
    pub async fn compact(&self, revision: u64) -> Result<CompactionResponse, ClientError> {
        let request = CompactionRequest {
            revision: i64::try_from(revision).unwrap_or(i64::MAX),
            physical: false,
        };
        self.call_unary(CallKind::Write, HistoryServiceMethods::COMPACT, request)
            .await
    }
}
