//! Errors of the reader of histories.

use std::io;
use std::path::PathBuf;

/// Error of the reader.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The error.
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
        /// Description of the error.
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
