//! Files of any size, which are stored in pieces under ordinary keys.
//!
//! A file is replaced atomically, like the value of a key. A reader gets the whole old file or the whole new
//! one, or an error. A name is any key without a zero byte, and slashes in it form folders.
//!
//! | Task | Call |
//! |---|---|
//! | Write from a stream, or bit by bit | [`Client::write_file`], [`Client::upload`] |
//! | Read all of a file, or a range | [`Client::stat_file`], then [`Client::read_file`] |
//! | List | [`Client::list_files`], [`Client::list_folder`] |
//! | Delete | [`Client::delete_file`], [`Client::delete_files`] |
//!
//! ```no_run
//! use futures::TryStreamExt;
//! use nezha_client::files::FileOptions;
//!
//! # async fn example(client: nezha_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let weights = tokio::fs::File::open("weights.bin").await?;
//! let file = client.write_file("models/7", weights, FileOptions::default()).await?;
//! let mut pieces = client.read_file(&file, ..);
//! while let Some(piece) = pieces.try_next().await? {
//!     println!("{} of {} bytes", piece.len(), file.size);
//! }
//! # Ok(())
//! # }
//! ```

mod commit;
mod error;
mod layout;
mod list;
mod read;
mod upload;

use bytes::Bytes;
use nezha_api::v1::{Consistency, KeyMetadata};

pub use self::commit::UPLOADS_PER_COMMIT_MAX;
pub use self::error::FileError;
use self::layout::Header;
pub use self::layout::{file_bytes_max, key_prefix, name_of_header};
pub use self::list::FolderEntry;
pub use self::upload::{FileOptions, Upload};
use crate::{BatchResult, Client, KeyRange, WriteBatch};

/// Most pieces of one file that are on their way at a time.
const PIECES_IN_FLIGHT: usize = 8;

/// One version of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileInfo {
    /// The file's name.
    pub name: Bytes,
    /// Its size in bytes.
    pub size: u64,
    /// When its write ended, in milliseconds since 1970 on the cluster's clock.
    pub written_ms: u64,
    /// The revision of that write, for [`Condition::ModRevision`](crate::Condition::ModRevision).
    pub revision: u64,
    upload: u128,
    /// A revision at which this version was the current one.
    seen_at: u64,
}

impl FileInfo {
    fn new(name: &[u8], header: Header, revision: u64, seen_at: u64) -> FileInfo {
        FileInfo {
            // A copy, so that the name does not keep a whole response in memory.
            name: Bytes::copy_from_slice(name),
            size: header.size,
            written_ms: header.written_ms,
            revision,
            upload: header.upload,
            seen_at,
        }
    }

    fn decode(
        name: &[u8],
        header: &[u8],
        metadata: KeyMetadata,
        seen_at: u64,
    ) -> Result<FileInfo, FileError> {
        let header = Header::decode(name, header)?;
        Ok(FileInfo::new(name, header, metadata.mod_revision, seen_at))
    }
}

impl Client {
    /// Returns the current version of a file, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// [`FileError::InvalidName`], [`FileError::UnknownLayout`] or [`FileError::Client`].
    pub async fn stat_file(&self, name: impl AsRef<[u8]>) -> Result<Option<FileInfo>, FileError> {
        let name = layout::checked(name.as_ref())?;
        let read = self
            .get_versioned(layout::header_key(name), Consistency::Linearizable)
            .await?;
        let Some(found) = read.found else {
            return Ok(None);
        };
        FileInfo::decode(name, &found.value, found.metadata, read.header.revision).map(Some)
    }

    /// Deletes a file, and returns whether it existed. An unfinished upload to the same name then fails.
    ///
    /// # Errors
    ///
    /// [`FileError::InvalidName`] or [`FileError::Client`].
    pub async fn delete_file(&self, name: impl AsRef<[u8]>) -> Result<bool, FileError> {
        let name = layout::checked(name.as_ref())?;
        let batch = deleting(WriteBatch::new(), name).check_count(layout::header_range(name), 1);
        Ok(self.batch_write(batch).await?.succeeded)
    }

    /// Atomically deletes all keys of up to 128 files (kvd's `--max-txn-ops`), even of damaged ones.
    ///
    /// # Errors
    ///
    /// As for [`Client::delete_file`].
    pub async fn delete_files(
        &self,
        names: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<BatchResult, FileError> {
        let mut batch = WriteBatch::new();
        for name in names {
            batch = deleting(batch, layout::checked(name.as_ref())?);
        }
        Ok(self.batch_write(batch).await?)
    }
}

fn deleting(batch: WriteBatch, name: &[u8]) -> WriteBatch {
    batch.delete_range(KeyRange {
        prefix: key_prefix(name),
        ..KeyRange::default()
    })
}
