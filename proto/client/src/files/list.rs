//! Lists files. Other keys under the same prefix are left out.

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use nezha_api::v1::{BatchGetRequest, ListChildrenRequest, ScanRequest};

use super::{FileError, FileInfo, layout};
use crate::Client;

/// Most headers that one request reads: the default of kvd's `--max-txn-ops`.
const HEADERS_MAX: usize = 128;

/// What [`Client::list_folder`] finds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FolderEntry {
    /// A file.
    File(FileInfo),
    /// A prefix that ends with a slash, and that has keys. They need not be files.
    Folder(Bytes),
}

impl Client {
    /// Returns all files whose names start with `prefix`, in the order of their names. A long listing may
    /// include changes that are made while it runs.
    pub fn list_files(&self, prefix: impl Into<Bytes>) -> BoxStream<'static, Result<FileInfo, FileError>> {
        let keys = self.scan(ScanRequest {
            prefix: prefix.into(),
            keys_only: true,
            ..ScanRequest::default()
        });
        let names = keys.into_stream().try_filter_map(|row| async move {
            Ok(layout::name_of_header(&row.key).map(Bytes::copy_from_slice))
        });
        let client = self.clone();
        let pages = names
            .try_chunks(HEADERS_MAX)
            .map_err(|failed| FileError::Client(failed.1))
            .and_then(move |names| {
                let client = client.clone();
                async move {
                    Ok(stream::iter(
                        client.stat_files(&names).await?.into_iter().flatten().map(Ok),
                    ))
                }
            });
        pages.try_flatten().boxed()
    }

    /// Like [`Client::list_files`], but cuts each name after the first slash that follows `prefix`, and returns
    /// such a folder once. Folders come first.
    ///
    /// # Errors
    ///
    /// [`FileError::UnknownLayout`] or [`FileError::Client`].
    pub async fn list_folder(&self, prefix: impl Into<Bytes>) -> Result<Vec<FolderEntry>, FileError> {
        let mut request = ListChildrenRequest {
            prefix: prefix.into(),
            ..ListChildrenRequest::default()
        };
        let mut entries = Vec::new();
        let mut names = Vec::new();
        loop {
            let page = self.list_children(request.clone()).await?;
            for child in page.children {
                names.extend(layout::name_of_header(&child.key).map(Bytes::copy_from_slice));
                if child.is_prefix && layout::checked(&child.key).is_ok() {
                    entries.push(FolderEntry::Folder(child.key));
                }
            }
            if page.next_key.is_empty() {
                break;
            }
            request.start = page.next_key;
        }
        for names in names.chunks(HEADERS_MAX) {
            entries.extend(
                self.stat_files(names)
                    .await?
                    .into_iter()
                    .flatten()
                    .map(FolderEntry::File),
            );
        }
        Ok(entries)
    }

    /// Like [`Client::stat_file`], for several valid names at one revision.
    pub(super) async fn stat_files(&self, names: &[Bytes]) -> Result<Vec<Option<FileInfo>>, FileError> {
        let request = BatchGetRequest {
            keys: names.iter().map(|name| layout::header_key(name)).collect(),
            ..BatchGetRequest::default()
        };
        let (header, rows) = self.batch_get_with(request).await?;
        let mut rows = rows.into_iter().peekable();
        let info = |name: &Bytes| {
            let row = rows.next_if(|row| layout::name_of_header(&row.key) == Some(name))?;
            Some(FileInfo::decode(
                name,
                &row.value,
                row.metadata.unwrap_or_default(),
                header.revision,
            ))
        };
        names.iter().map(info).map(Option::transpose).collect()
    }
}
