//! What can go wrong when opening, reading or writing the log.

use std::io;
use std::path::{Path, PathBuf};

use crate::ids::SegmentId;
use crate::recover::recovery_case::RecoveryCase;

/// Why some bytes could not be decoded, or were not the ones expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// There are fewer bytes than the layout needs.
    #[error("too short: {got} bytes, expected {needed}")]
    TooShort {
        /// Number of bytes that the layout needs.
        needed: u64,
        /// Number of bytes available.
        got: u64,
    },
    /// The magic number is wrong.
    #[error("wrong magic number of a {0}")]
    BadMagic(&'static str),
    /// The checksum is wrong.
    #[error("checksum mismatch in the {what}: stored {stored:08x}, computed {computed:08x}")]
    ChecksumMismatch {
        /// The part that the checksum covers.
        what: &'static str,
        /// The checksum that was read.
        stored: u32,
        /// The checksum computed from the data.
        computed: u32,
    },
    /// A field has a value that the format does not allow.
    #[error("invalid {field}: {value}")]
    InvalidField {
        /// Name of the field.
        field: &'static str,
        /// Value of the field.
        value: u64,
    },
    /// The bytes are valid, but a field disagrees with the caller or with another part of the file.
    #[error("wrong {field}: {got}, expected {expected}")]
    Mismatch {
        /// Name of the field.
        field: &'static str,
        /// The expected value.
        expected: u64,
        /// The value in the bytes.
        got: u64,
    },
    /// The record is valid, but belongs to another key.
    #[error("the record belongs to another key")]
    KeyMismatch,
    /// The checksum of a record is right, but its value cannot be decompressed.
    #[error("the compressed value does not yield its original {original_len} bytes")]
    Decompression {
        /// The length that the record states.
        original_len: u32,
    },
    /// The footer is valid, but differs from the groups of its segment.
    #[error("the footer does not match the groups of the segment")]
    FooterMismatch,
    /// The valid part of the newest segment is shorter than its durable mark states.
    #[error("the log ends here, but it was synced up to offset {durable_len}, so the disk has lost writes")]
    EndsBeforeMark {
        /// The length that the mark states.
        durable_len: u64,
    },
    /// There are more bytes than the layout describes.
    #[error("{0} unexpected bytes at the end")]
    TrailingBytes(u64),
}

/// An error from a log operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A read found corrupt bytes. They are never returned, repaired or skipped (I9).
    #[error("corruption in {segment} at offset {offset}: {reason}")]
    Corruption {
        /// The segment that contains the corrupt bytes.
        segment: SegmentId,
        /// Bytes from the segment start.
        offset: u64,
        /// What is wrong there.
        reason: DecodeError,
    },
    /// Recovery refused to open the log, because it found corruption that a crash cannot explain (I9).
    #[error("cannot open the log ({case}): corruption in {segment} at offset {offset}: {reason}")]
    RecoveryFailed {
        /// The case in the table of [`crate::recover`].
        case: RecoveryCase,
        /// The segment that contains the corrupt bytes.
        segment: SegmentId,
        /// Bytes from the segment start.
        offset: u64,
        /// What is wrong there.
        reason: DecodeError,
    },
    /// A segment has a format version that this build does not support.
    #[error(
        "{} has format version {found}, this build supports versions {} to {supported}",
        path.display(),
        crate::format::BASE_VERSION
    )]
    UnknownVersion {
        /// Path of the segment file.
        path: PathBuf,
        /// Version of the file.
        found: u32,
        /// Highest version that this build reads and writes.
        supported: u32,
    },
    /// A segment file is missing although its entries are not purged.
    #[error("{segment} is missing: {successor} follows it, and its entries are not purged")]
    MissingSegment {
        /// The missing segment.
        segment: SegmentId,
        /// The segment after it.
        successor: SegmentId,
    },
    /// The log directory contains a file that is not a segment.
    #[error("unexpected file in the log directory: {}; move it elsewhere", path.display())]
    UnexpectedFile {
        /// Path of the unexpected file.
        path: PathBuf,
    },
    /// The segment does not exist.
    #[error("{0} does not exist")]
    NoSuchSegment(SegmentId),
    /// The segment cannot be removed, because Raft may still need its entries.
    #[error(
        "cannot remove {segment}: its entries up to {} are not purged, the log is purged up to {}",
        or_none(*last), or_none(*purged)
    )]
    NotPurged {
        /// The segment that the caller tried to remove.
        segment: SegmentId,
        /// Last entry of the log when the segment was sealed.
        last: Option<u64>,
        /// The durable purge point.
        purged: Option<u64>,
    },
    /// The appended entries do not continue the log.
    #[error("cannot append entry {got}: the next index is {expected}")]
    NotConsecutive {
        /// The next index.
        expected: u64,
        /// Index of the entry.
        got: u64,
    },
    /// The entry is not durable yet. Wait until `durable_seq() >= seq_of(..)`.
    #[error("entry {index} is not durable yet")]
    NotDurable {
        /// Index of the entry.
        index: u64,
    },
    /// An earlier write or sync failed. The disk's contents are now unknown, so the log neither retries nor
    /// accepts more writes (I7).
    #[error("the log is poisoned by an earlier failure: {reason}")]
    Poisoned {
        /// Kind of the first failure.
        kind: io::ErrorKind,
        /// The first failure.
        reason: String,
    },
    /// The log is closed.
    #[error("the log is closed")]
    Closed,
    /// The caller passed an invalid command, record or log id.
    #[error("malformed input: {0}")]
    Malformed(#[from] DecodeError),
    /// An entry or an append exceeds the size limit of the file format.
    #[error("{what} too large: {bytes} bytes, limit {limit}")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// Its length in bytes.
        bytes: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// An option is out of range.
    #[error("option {name} out of range: {value}, allowed {min} to {max}")]
    OptionRange {
        /// Name of the option.
        name: &'static str,
        /// The rejected value, in the unit of the option.
        value: u64,
        /// Smallest allowed value.
        min: u64,
        /// Largest allowed value.
        max: u64,
    },
}

fn or_none(index: Option<u64>) -> String {
    index.map_or_else(|| "none".to_owned(), |index| index.to_string())
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
        let path = path.to_path_buf();
        move |source| Error::Io { action, path, source }
    }

    pub(crate) fn corruption(segment: SegmentId, offset: u64) -> impl FnOnce(DecodeError) -> Error + use<> {
        move |reason| Error::Corruption {
            segment,
            offset,
            reason,
        }
    }

    /// Returns the recovery case if this error means that recovery refused to open the log.
    pub fn recovery_case(&self) -> Option<RecoveryCase> {
        match self {
            Error::RecoveryFailed { case, .. } => Some(*case),
            Error::UnknownVersion { .. } => Some(RecoveryCase::UnknownVersion),
            Error::MissingSegment { .. } => Some(RecoveryCase::MissingSegment),
            Error::UnexpectedFile { .. } => Some(RecoveryCase::UnexpectedFile),
            _ => None,
        }
    }

    /// Whether the log's files are corrupt, missing or unrecognized, as opposed to a file operation having
    /// failed.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Error::Corruption { .. }) || self.recovery_case().is_some()
    }
}
