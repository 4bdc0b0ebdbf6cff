use std::io;

use bytes::Bytes;

use crate::ClientError;

/// Why a call on a file failed.
///
/// After an error of a write, the file is unchanged, unless the error is [`ClientError::OutcomeUnknown`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// A request failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The stream with the content failed.
    #[error("cannot read the file's content: {0}")]
    Content(#[source] io::Error),
    /// The name is empty, is too long, or contains a zero byte.
    #[error("invalid file name {}: {reason}", quoted(name))]
    InvalidName {
        /// The name.
        name: Bytes,
        /// The rule that it breaks.
        reason: &'static str,
    },
    /// The content exceeds [`file_bytes_max`](super::file_bytes_max).
    #[error("file {} is too large: limit {limit} bytes; split it", quoted(name))]
    TooLarge {
        /// The file's name.
        name: Bytes,
        /// The limit, in bytes.
        limit: u64,
    },
    /// The condition of a write does not hold.
    #[error(
        "condition not met: file {} has revision {revision} (0 means absent)",
        quoted(name)
    )]
    ConditionNotMet {
        /// The file's name.
        name: Bytes,
        /// Its revision, or 0 if it does not exist.
        revision: u64,
    },
    /// Pieces of an upload have vanished before its end.
    #[error(
        "pieces of the upload are gone, because it was cut off from the cluster for too long, or someone has \
         deleted the file; nothing was changed, so upload it again"
    )]
    UploadLost,
    /// The file was replaced or deleted during a read, and the history no longer has the old version.
    #[error(
        "file {} has lost pieces during the read, and the history no longer has them; read it again",
        quoted(name)
    )]
    Gone {
        /// The file's name.
        name: Bytes,
    },
    /// Someone has changed or deleted a key of the file, or is still restoring its keys.
    #[error(
        "file {} is not whole: piece {piece} is {fault}; wait if an undo is still running, or write the file again",
        quoted(name)
    )]
    Damaged {
        /// The file's name.
        name: Bytes,
        /// The piece's number, counted from 0.
        piece: u64,
        /// `missing` or `altered`.
        fault: &'static str,
    },
    /// The key that describes the file is altered, or comes from a newer release.
    #[error(
        "file {} has an unknown layout: upgrade this client, or delete the file if it is damaged",
        quoted(name)
    )]
    UnknownLayout {
        /// The file's name.
        name: Bytes,
    },
}

/// Returns a name in quotes, with its control characters escaped.
fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}
