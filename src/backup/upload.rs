//! Transfers a file to a target, where it appears only when it is complete.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_vlog::fs::{OsFs, sync_parent};
use object_store::buffered::BufWriter;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMultipartOptions};
use tempfile::TempPath;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use crate::bucket::{RETRY_TIME, SignAgain};
use crate::error::BackupError;

/// Number of concurrent requests for one file.
pub(crate) const REQUESTS_MAX: usize = 2;
/// Minimum length of a part of an upload.
const PART_BYTES_MIN: u64 = 8 << 20;
/// Target number of parts per upload. S3 allows 10,000; the margin covers an underestimated length.
const PARTS_MAX: u64 = 4000;
/// Pause between two looks for an object that S3 may still be completing.
const READ_BACK_INTERVAL: Duration = Duration::from_secs(2);

/// What an upload does if its name is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    /// Replaces the file. A continuous backup may write a file of its chain again.
    Replace,
    /// Fails with `Exists`: at the start, or at the end if another process has taken the name meanwhile.
    Fail,
}

/// An unfinished file. It is discarded if it is dropped.
pub(crate) struct Upload {
    /// Path or URL of the file, for messages.
    name: String,
    /// `None` once the file is finished.
    writer: Option<BufWriter>,
    rename: Option<Rename>,
    /// `None` for a local file, which may be readable without being durable.
    read_back: Option<ReadBack>,
}

/// Recognizes an object as the result of this upload. If the response to the last request gets lost, S3
/// refuses its retry, because the name is taken or the multipart upload has ended.
struct ReadBack {
    store: Arc<dyn ObjectStore>,
    location: Path,
    bytes: u64,
    /// The last bytes, which end with the checksum of the whole file.
    tail: Bytes,
}

impl ReadBack {
    async fn matches(&self) -> bool {
        let tail = self.bytes - self.tail.len() as u64..self.bytes;
        let found = self.store.get_range(&self.location, tail).await;
        found.is_ok_and(|found| found == self.tail)
    }

    /// Whether the upload has succeeded in spite of `error`.
    async fn disproves(&self, error: &BackupError) -> bool {
        // S3 may already deny that an upload exists while it is still joining the parts.
        if error.to_string().contains("NoSuchUpload") {
            let appears = async {
                while !self.matches().await {
                    sleep(READ_BACK_INTERVAL).await;
                }
            };
            return timeout(RETRY_TIME, appears).await.is_ok();
        }
        !error.is_unavailable() && self.matches().await
    }
}

/// Gives a complete local file its name unless that is taken. `object_store` would replace the other file.
struct Rename {
    from: TempPath,
    to: PathBuf,
}

impl Rename {
    /// Blocking: one sync.
    fn run(self) -> io::Result<()> {
        self.from.persist_noclobber(&self.to)?;
        sync_parent(&OsFs, &self.to)
    }
}

impl Upload {
    /// Starts the file at `location`. `store` decides whether it may replace another one.
    pub(crate) fn new(
        store: Arc<dyn ObjectStore>,
        location: Path,
        name: String,
        estimated_bytes: u64,
    ) -> Upload {
        let part_bytes = PART_BYTES_MIN.max(estimated_bytes / PARTS_MAX) as usize;
        let options = PutMultipartOptions::default().with_retry_policy(Arc::new(SignAgain));
        let writer = BufWriter::with_capacity(store, location, part_bytes)
            .with_max_concurrency(REQUESTS_MAX)
            .with_extensions(options.extensions);
        Upload {
            name,
            writer: Some(writer),
            rename: None,
            read_back: None,
        }
    }

    /// Like [`Upload::new`], for an object in S3.
    pub(crate) fn to_bucket(
        store: Arc<dyn ObjectStore>,
        location: Path,
        name: String,
        estimated_bytes: u64,
    ) -> Upload {
        let mut upload = Upload::new(store.clone(), location.clone(), name, estimated_bytes);
        upload.read_back = Some(ReadBack {
            store,
            location,
            bytes: 0,
            tail: Bytes::new(),
        });
        upload
    }

    /// Starts a local file at the absolute path `to`, which never replaces another one.
    pub(crate) fn to_new_file(
        store: Arc<dyn ObjectStore>,
        to: PathBuf,
        name: String,
        estimated_bytes: u64,
    ) -> Result<Upload, BackupError> {
        let from = to.with_file_name(format!("unfinished-{:016x}", rand::random::<u64>()));
        let location = Path::from_absolute_path(&from).map_err(Error::from)?;
        let from = TempPath::try_from_path(from)?;
        let mut upload = Upload::new(store, location, name, estimated_bytes);
        upload.rename = Some(Rename { from, to });
        Ok(upload)
    }

    /// Appends bytes. Waits while the target is slow.
    pub(crate) async fn put(&mut self, bytes: Bytes) -> Result<(), BackupError> {
        if let Some(read_back) = &mut self.read_back {
            read_back.bytes += bytes.len() as u64;
            read_back.tail = bytes.clone();
        }
        let writer = self.writer.as_mut().expect("only `finish` takes it");
        Ok(writer.put(bytes).await?)
    }

    /// Completes the file, and returns when it is durable.
    pub(crate) async fn finish(mut self) -> Result<(), BackupError> {
        let error = match self.complete().await {
            Ok(()) => return Ok(()),
            Err(error) if is_name_taken(&error) => BackupError::Exists(self.name.clone()),
            Err(error) => error.into(),
        };
        match self.read_back.take() {
            Some(read_back) if read_back.disproves(&error).await => Ok(()),
            _ => Err(error),
        }
    }

    async fn complete(&mut self) -> io::Result<()> {
        if let Some(mut writer) = self.writer.take() {
            writer.shutdown().await?;
        }
        if let Some(rename) = self.rename.take() {
            tokio::task::spawn_blocking(|| rename.run()).await??;
        }
        Ok(())
    }
}

fn is_name_taken(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    error.kind() == io::ErrorKind::AlreadyExists || matches!(cause, Some(Error::Precondition { .. }))
}

impl Drop for Upload {
    /// S3 keeps the parts of an upload until it is aborted.
    fn drop(&mut self) {
        if let Some(mut writer) = self.writer.take() {
            tokio::spawn(async move { writer.abort().await });
        }
    }
}

#[cfg(test)]
mod tests {
    use object_store::local::LocalFileSystem;

    use super::*;

    #[tokio::test]
    async fn the_second_of_two_racing_uploads_fails_and_leaves_nothing() {
        // One put, and a multipart upload.
        for bytes in [1, PART_BYTES_MIN as usize + 1] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("backup");
            let store = Arc::new(LocalFileSystem::new());
            let start = || Upload::to_new_file(store.clone(), file.clone(), "backup".to_owned(), 0);
            let mut first = start().unwrap();
            let mut second = start().unwrap();
            first.put("first".into()).await.unwrap();
            second.put(vec![2; bytes].into()).await.unwrap();
            first.finish().await.unwrap();
            assert!(matches!(second.finish().await, Err(BackupError::Exists(_))));
            assert_eq!(std::fs::read(&file).unwrap(), b"first");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }
}
