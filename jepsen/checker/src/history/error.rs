//! Errors of the reader of histories.

use std::io;
use std::path::PathBuf;

/// Error of the reader.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File {
        /// The path that the caller has passed to the reader.
        path: PathBuf,
        /// The cause that the operating system has reported.
        source: io::Error,
    },
    /// The version of the format is not supported.
    #[error("format {format:?} version {version} is not supported; supported: {supported}")]
    Version {
        /// Name in the first line.
        format: String,
        /// Version in the first line.
        version: u64,
        /// Supported format and version.
        supported: String,
    },
    /// The last line is incomplete.
    #[error("line {line} is incomplete: the history is truncated")]
    Incomplete {
        /// Number of the line, from 1.
        line: usize,
    },
    /// A line is invalid.
    #[error("line {line}: {what}")]
    Line {
        /// Number of the line, from 1.
        line: usize,
        /// Why the line is invalid, such as the message of the JSON parser.
        what: String,
    },
}

impl ReadError {
    pub(super) fn line(line: usize, what: &impl ToString) -> ReadError {
        ReadError::Line {
            line,
            what: what.to_string(),
        }
    }
}
