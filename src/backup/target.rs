//! The location of a backup: a file, a folder, or a path in an S3 bucket.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt};

use crate::bucket::{Bucket, RETRY_PAUSE_MAX};
use crate::error::BackupError;
use crate::file::BackupFile;
use crate::upload::{IfExists, REQUESTS_MAX, Upload};

/// Length of each request of a download, in bytes.
const PIECE_BYTES: u64 = 4 << 20;
/// How long an S3 read is retried. This is generous because a failed restore has to start over.
const READ_RETRY_TIME: Duration = Duration::from_mins(10);

/// The location of a backup. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Target {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) root: Path,
    /// `None` on S3.
    pub(crate) local_path: Option<PathBuf>,
    /// `None` for a local path.
    bucket: Option<Bucket>,
    text: String,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the absolute form of a path whose end may not exist yet, without `..`.
fn resolve(path: &std::path::Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match (path.canonicalize(), path.parent().zip(path.file_name())) {
        (Err(_), Some((parent, name))) => Ok(resolve(parent)?.join(name)),
        (resolved, _) => resolved,
    }
}

impl Target {
    /// Parses a path or `s3://BUCKET/PATH`, and reads the settings of S3 from the environment.
    ///
    /// Errors: `Invalid`.
    pub fn new(text: &str) -> Result<Target, BackupError> {
        Target::parse(text).map_err(|error| BackupError::Invalid {
            target: text.to_owned(),
            reason: error.to_string(),
        })
    }

    fn parse(text: &str) -> Result<Target, Box<dyn std::error::Error>> {
        match text.split_once("://") {
            None => {
                let path = resolve(text.as_ref())?;
                Ok(Target {
                    store: Arc::new(LocalFileSystem::new().with_fsync(true)),
                    root: Path::from_absolute_path(&path)?,
                    local_path: Some(path),
                    bucket: None,
                    text: text.to_owned(),
                })
            }
            Some(("s3", rest)) => {
                let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
                let bucket = Bucket::new(name)?;
                Ok(Target {
                    store: bucket.store.clone(),
                    root: Path::parse(path)?,
                    local_path: None,
                    bucket: Some(bucket),
                    text: text.to_owned(),
                })
            }
            Some(_) => Err("expected a file, a folder, or s3://BUCKET/PATH".into()),
        }
    }

    /// Returns the error `Invalid` for this target.
    pub fn invalid(&self, reason: impl ToString) -> BackupError {
        BackupError::Invalid {
            target: self.text.clone(),
            reason: reason.to_string(),
        }
    }

    /// Checks that the entry `name` of a folder is no symbolic link. Anyone who may write to the target could
    /// otherwise make this process write or delete files elsewhere.
    pub(crate) fn check_not_linked(&self, name: &str) -> Result<(), BackupError> {
        if self
            .local_path
            .as_ref()
            .is_some_and(|folder| !name.is_empty() && folder.join(name).is_symlink())
        {
            return Err(self.invalid(format!("{name} is a symbolic link. Next: remove it")));
        }
        Ok(())
    }

    pub(crate) fn join(&self, path: &str) -> Path {
        self.root.parts().chain(Path::from(path).parts()).collect()
    }

    /// Returns the path or URL of `path` in this target, for messages.
    pub fn name_at(&self, path: &str) -> String {
        let name = format!("{}/{path}", self.text.trim_end_matches('/'));
        name.trim_end_matches('/').to_owned()
    }

    /// Returns the path or URL of a file, for messages.
    pub fn name_of(&self, file: &BackupFile) -> String {
        self.name_at(self.relative(&file.path))
    }

    fn relative<'p>(&self, path: &'p Path) -> &'p str {
        let rest = path.as_ref().strip_prefix(self.root.as_ref());
        rest.unwrap_or_default().trim_start_matches('/')
    }

    fn is_named_as_folder(&self) -> bool {
        self.text.ends_with('/') || self.root.as_ref().is_empty()
    }

    /// Returns the target itself if it is a file.
    pub(crate) async fn as_file(&self) -> Result<Option<ObjectMeta>, BackupError> {
        if self.is_named_as_folder() {
            return Ok(None);
        }
        // Some S3 servers return a folder as an empty object.
        let found = self.find(&self.root).await?;
        Ok(found.filter(|meta| meta.size > 0 || self.local_path.is_some()))
    }

    /// Returns the file at `location`; `None` if there is none, or if the credentials may not know.
    async fn find(&self, location: &Path) -> Result<Option<ObjectMeta>, BackupError> {
        let found = match (self.store.head(location).await, &self.bucket) {
            // S3 denies this request for an object that the credentials may not read.
            (Err(Error::PermissionDenied { .. }), Some(bucket)) => bucket.find_listed(location).await,
            (found, _) => found.map(Some),
        };
        match found {
            // A policy that allows only PATH/*, or only uploads, denies both requests.
            Err(Error::NotFound { .. } | Error::PermissionDenied { .. }) => Ok(None),
            found => Ok(found?),
        }
    }

    /// Returns whether a new backup is a file in the target, and not the target itself.
    ///
    /// Errors: `Exists` if the target is an existing file.
    pub async fn is_folder(&self) -> Result<bool, BackupError> {
        if self.as_file().await?.is_some() {
            return Err(BackupError::Exists(self.text.clone()));
        }
        Ok(match &self.local_path {
            _ if self.is_named_as_folder() => true,
            Some(path) => path.is_dir(),
            None => self.store.list(Some(&self.root)).try_next().await?.is_some(),
        })
    }

    /// Deletes files, in their order.
    pub async fn delete(&self, files: &[&BackupFile]) -> Result<(), BackupError> {
        for file in files {
            self.check_not_linked(&file.header.chain)?;
            match self.store.delete(&file.path).await {
                Ok(()) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            if let Some(folder) = &self.local_path {
                // Fails until the chain is empty.
                let _ = std::fs::remove_dir(folder.join(&file.header.chain));
            }
        }
        Ok(())
    }

    /// Starts the file at `path` in this target; an empty path is the target itself.
    pub(crate) async fn upload(
        &self,
        path: &str,
        estimated_bytes: u64,
        if_exists: IfExists,
    ) -> Result<Upload, BackupError> {
        let name = self.name_at(path);
        let location = self.join(path);
        if if_exists == IfExists::Replace {
            return Ok(Upload::new(self.store.clone(), location, name, estimated_bytes));
        }
        if self.find(&location).await?.is_some() {
            return Err(BackupError::Exists(name));
        }
        if let Some(root) = &self.local_path {
            // Collecting drops the final slash that an empty path adds.
            let file = PathBuf::from_iter(&root.join(path));
            return Upload::to_new_file(self.store.clone(), file, name, estimated_bytes);
        }
        let bucket = self.bucket.as_ref().expect("a target is local or in a bucket");
        Ok(Upload::new(
            bucket.create_only.clone(),
            location,
            name,
            estimated_bytes,
        ))
    }

    pub(crate) fn download(&self, file: &BackupFile) -> BoxStream<'static, Result<Bytes, BackupError>> {
        let target = self.clone();
        let path = file.path.clone();
        let len = file.bytes;
        // Tasks, so that requests continue while the stream is not polled.
        let reads = stream::iter((0..len).step_by(PIECE_BYTES as usize)).map(move |start| {
            tokio::spawn(
                target
                    .clone()
                    .read_range(path.clone(), start..len.min(start + PIECE_BYTES)),
            )
        });
        let pieces = reads.buffered(REQUESTS_MAX);
        pieces.map(|piece| piece.map_err(std::io::Error::other)?).boxed()
    }

    async fn read_range(self, path: Path, range: Range<u64>) -> Result<Bytes, BackupError> {
        let started = Instant::now();
        loop {
            let may_retry = self.local_path.is_none() && started.elapsed() < READ_RETRY_TIME;
            match self.store.get_range(&path, range.clone()).await {
                Err(Error::Generic { .. }) if may_retry => tokio::time::sleep(RETRY_PAUSE_MAX).await,
                read => return Ok(read?),
            }
        }
    }
}
