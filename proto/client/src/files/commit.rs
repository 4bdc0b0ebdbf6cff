//! The batch that ends an upload. It checks that all full pieces are there, gives them the file's deadline or
//! none, writes the last piece and the header, and deletes the pieces of the old file.

use nezha_api::v1;
use tokio::time::Instant;

use super::layout::{self, Header, Pieces};
use super::{FileError, FileInfo, Upload};
use crate::api::expiry::unsent_write;
use crate::call::full_jitter;
use crate::{Client, ClientError, Condition, WriteBatch};

/// Most uploads for [`Client::commit_uploads`]. Each takes five of a batch's 128 operations.
pub const UPLOADS_PER_COMMIT_MAX: usize = 25;

impl Upload {
    /// Ends the upload, and replaces the old file atomically. Of two uploads to one name, the later commit wins.
    ///
    /// # Errors
    ///
    /// [`FileError::ConditionNotMet`], [`FileError::UploadLost`], [`FileError::UnknownLayout`] or
    /// [`FileError::Client`].
    pub async fn commit(self) -> Result<FileInfo, FileError> {
        let client = self.client.clone();
        Ok(client.commit_uploads(vec![self]).await?.remove(0))
    }
}

impl Client {
    /// Commits up to [`UPLOADS_PER_COMMIT_MAX`] uploads to different names together, or none of them. For small
    /// files, this is much faster than a commit for each.
    ///
    /// # Errors
    ///
    /// As for [`Upload::commit`].
    pub async fn commit_uploads(&self, mut uploads: Vec<Upload>) -> Result<Vec<FileInfo>, FileError> {
        let result = self.finish_and_commit(&mut uploads).await;
        if let Err(error) = &result {
            for upload in &mut uploads {
                upload.discard_after(error).await;
            }
        }
        result
    }

    async fn finish_and_commit(&self, uploads: &mut [Upload]) -> Result<Vec<FileInfo>, FileError> {
        let mut all_there = WriteBatch::new();
        for upload in uploads.iter_mut() {
            if upload.is_torn {
                return Err(FileError::UploadLost);
            }
            upload.wait_for_pieces(0).await?;
            all_there = all_there.check_count(upload.pieces.all_but_last(), upload.full_pieces);
        }
        let deadline = self.options.end_of(self.options.timeout);
        loop {
            let started = Instant::now();
            if let Some(files) = self.try_commit(uploads, all_there.clone()).await? {
                return Ok(files);
            }
            if !self
                .batch_write(all_there.clone())
                .await
                .map_err(unsent_write)?
                .succeeded
            {
                return Err(FileError::UploadLost);
            }
            // Another writer was faster, and its pieces are now the ones to delete.
            tokio::time::sleep(full_jitter(started.elapsed(), self.options.backoff_max, 1)).await;
            if Instant::now() >= deadline {
                return Err(ClientError::Conflict.into());
            }
        }
    }

    /// Returns `None` if a piece is missing, or another writer has changed one of the files meanwhile.
    async fn try_commit(
        &self,
        uploads: &[Upload],
        mut batch: WriteBatch,
    ) -> Result<Option<Vec<FileInfo>>, FileError> {
        let names = Vec::from_iter(uploads.iter().map(|upload| upload.name.clone()));
        let now = async { Ok(self.cluster_time_ms().await?.unwrap_or_default()) };
        let (old_files, written_ms) = tokio::try_join!(self.stat_files(&names), now)?;
        let header_of = |upload: &Upload| Header {
            upload: upload.id,
            size: upload.size(),
            written_ms,
        };
        for (upload, old) in uploads.iter().zip(old_files) {
            upload.check_condition(old.as_ref())?;
            batch = add_switch(batch, upload, header_of(upload), old);
        }
        let result = self.batch_write(batch).await?;
        let revision = result.header.revision;
        let info = |upload: &Upload| FileInfo::new(&upload.name, header_of(upload), revision, revision);
        Ok(result.succeeded.then(|| uploads.iter().map(info).collect()))
    }
}

/// Adds the operations that switch a name from its `old` file to `upload`.
fn add_switch(batch: WriteBatch, upload: &Upload, header: Header, old: Option<FileInfo>) -> WriteBatch {
    let expiry = upload.options.expiry;
    let put = |key, value, condition: Condition| v1::PutRequest {
        key,
        value,
        precondition: condition.to_proto(),
        lease: 0,
        expiry: expiry.to_proto(),
    };
    let unchanged = old
        .as_ref()
        .map_or(Condition::Absent, |old| Condition::ModRevision(old.revision));
    let last = upload.pieces.encode(upload.full_pieces, upload.rest.clone());
    let batch = batch
        .set_range_expiry(upload.pieces.all_but_last(), expiry)
        .put_with(put(upload.pieces.last_key(), last, Condition::None))
        .put_with(put(layout::header_key(&upload.name), header.encode(), unchanged));
    match old {
        Some(old) => batch.delete_range(Pieces::new(&old.name, old.upload).all()),
        None => batch,
    }
}
