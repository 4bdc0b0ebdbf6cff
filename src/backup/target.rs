//! The location of a backup: a file, a folder, or a path in an S3 bucket.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt};

use crate::bucket::Bucket;
use crate::error::BackupError;
use crate::file::BackupFile;
use crate::upload::{IfExists, REQUESTS_MAX, Upload};

/// Length of each request of a download, in bytes.
const PIECE_BYTES: u64 = 4 << 20;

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
                Ok(Target::in_bucket(Bucket::new(name)?, Path::parse(path)?, text))
            }
            Some(_) => Err("expected a file, a folder, or s3://BUCKET/PATH".into()),
        }
    }

    pub(crate) fn in_bucket(bucket: Bucket, root: Path, text: &str) -> Target {
        Target {
            store: bucket.store.clone(),
            root,
            local_path: None,
            bucket: Some(bucket),
            text: text.to_owned(),
        }
    }

    /// Whether the target is in S3, where each request costs money.
    pub fn is_bucket(&self) -> bool {
        self.bucket.is_some()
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
        if self.is_linked(name) {
            return Err(self.invalid(format!("{name} is a symbolic link. Next: remove it")));
        }
        Ok(())
    }

    pub(crate) fn is_linked(&self, name: &str) -> bool {
        let folder = self.local_path.as_ref();
        folder.is_some_and(|folder| !name.is_empty() && folder.join(name).is_symlink())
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
            None => self.has_files().await?,
        })
    }

    /// Whether any file lies below the target.
    pub(crate) async fn has_files(&self) -> Result<bool, BackupError> {
        Ok(self.store.list(Some(&self.root)).try_next().await?.is_some())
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
        if if_exists == IfExists::Fail && self.find(&location).await?.is_some() {
            return Err(BackupError::Exists(name));
        }
        let store = self.store.clone();
        match (&self.bucket, if_exists) {
            (Some(_), IfExists::Replace) => Ok(Upload::to_bucket(store, location, name, estimated_bytes)),
            (Some(bucket), IfExists::Fail) => {
                let store = bucket.create_only.clone();
                Ok(Upload::to_bucket(store, location, name, estimated_bytes))
            }
            (None, IfExists::Replace) => Ok(Upload::new(store, location, name, estimated_bytes)),
            (None, IfExists::Fail) => {
                let root = self
                    .local_path
                    .as_ref()
                    .expect("a target is local or in a bucket");
                // Collecting drops the final slash that an empty path adds.
                let file = PathBuf::from_iter(&root.join(path));
                Upload::to_new_file(store, file, name, estimated_bytes)
            }
        }
    }

    pub(crate) fn download(&self, file: &BackupFile) -> BoxStream<'static, Result<Bytes, BackupError>> {
        let store = self.store.clone();
        let path = file.path.clone();
        let len = file.bytes;
        // Tasks, so that requests continue while the stream is not polled.
        let reads = stream::iter((0..len).step_by(PIECE_BYTES as usize)).map(move |start| {
            let store = store.clone();
            let path = path.clone();
            let range = start..len.min(start + PIECE_BYTES);
            tokio::spawn(async move { store.get_range(&path, range).await.map_err(BackupError::from) })
        });
        let pieces = reads.buffered(REQUESTS_MAX);
        pieces.map(|piece| piece.map_err(std::io::Error::other)?).boxed()
    }
}
