//! The calls behind `nezha/_fsspec.py`. A transfer takes as long as it needs, and the timeout applies to each
//! of its requests.

use bytes::Bytes;
use futures::TryStreamExt;
use nezha_client::Client;
use nezha_client::files::{self, FileError, FileInfo, FileOptions, FolderEntry};
use pyo3::prelude::*;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::arguments::{Data, Revision, Seconds, WAIT_MAX, condition, expiry};
use crate::call::{Call, Effect, Scope};
use crate::calls::Calls;
use crate::failure::Failure;
use crate::handle::Handle;

fn never() -> Instant {
    Instant::now() + WAIT_MAX
}

/// One version of a file.
#[pyclass(frozen)]
pub(crate) struct StoredFile(FileInfo);

#[pymethods]
impl StoredFile {
    #[getter]
    fn name(&self) -> &[u8] {
        &self.0.name
    }

    #[getter]
    fn size(&self) -> u64 {
        self.0.size
    }

    #[getter]
    fn written_ms(&self) -> u64 {
        self.0.written_ms
    }

    #[getter]
    fn revision(&self) -> u64 {
        self.0.revision
    }
}

#[pyclass(frozen)]
pub(crate) struct Files {
    client: Client,
    scope: Scope,
}

#[pymethods]
impl Files {
    #[new]
    fn new(calls: &Calls) -> Files {
        Files {
            client: calls.client.with_timeout(calls.timeout, None),
            scope: calls.scope.clone(),
        }
    }

    fn stat(&self, name: Data) -> Call {
        let client = self.client.clone();
        let stat = async move { Ok(client.stat_file(name.0).await?.map(StoredFile)) };
        self.scope.call(Effect::Read, never(), stat)
    }

    /// Returns the folders and the files.
    fn list_folder(&self, prefix: Data) -> Call {
        let client = self.client.clone();
        self.scope.call(Effect::Read, never(), async move {
            let mut folders = Vec::new();
            let mut files = Vec::new();
            for entry in client.list_folder(prefix.0).await? {
                match entry {
                    FolderEntry::Folder(prefix) => folders.push(prefix),
                    FolderEntry::File(file) => files.push(StoredFile(file)),
                }
            }
            Ok((folders, files))
        })
    }

    fn read(&self, file: &StoredFile, start: u64, end: u64) -> Call {
        let chunks = self.client.read_file(&file.0, start..end);
        let read = async move { Ok(chunks.try_collect::<Vec<Bytes>>().await?) };
        self.scope.call(Effect::Read, never(), read)
    }

    fn delete(&self, name: Data) -> Call {
        let client = self.client.clone();
        let delete = async move { Ok(client.delete_file(name.0).await?) };
        self.scope.call(Effect::Write, never(), delete)
    }

    fn upload(&self, name: Data, if_revision: Option<Revision>, ttl: Option<Seconds>) -> PyResult<Call> {
        let options = FileOptions {
            condition: condition(if_revision),
            expiry: expiry(ttl)?,
        };
        let client = self.client.clone();
        let scope = self.scope.clone();
        Ok(self.scope.call(Effect::Read, never(), async move {
            let upload = client.upload(name.0, options).await?;
            Ok(Upload(Handle::new(&scope, "upload", Mutex::new(Some(upload)))))
        }))
    }
}

/// A file that is being written. The commit takes the upload out.
#[pyclass(frozen)]
pub(crate) struct Upload(Handle<Mutex<Option<files::Upload>>>);

#[pymethods]
impl Upload {
    fn write(&self, content: Data) -> Result<Call, Failure> {
        self.0.call(Effect::Read, never(), |upload| async move {
            let mut upload = upload.lock().await;
            Ok(upload
                .as_mut()
                .ok_or(FileError::UploadLost)?
                .write(&content.0)
                .await?)
        })
    }

    fn commit(&self) -> Result<Call, Failure> {
        self.0.call(Effect::Write, never(), |upload| async move {
            let upload = upload.lock().await.take().ok_or(FileError::UploadLost)?;
            Ok(StoredFile(upload.commit().await?))
        })
    }

    fn close(&self) {
        self.0.close();
    }
}
