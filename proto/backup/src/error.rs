//! Errors of backups.

/// Error of a backup or of its target.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The target cannot be used, or lacks the requested state. A retry does not help.
    #[error("{target}: {reason}")]
    Invalid {
        /// The target.
        target: String,
        /// The problem and the next step.
        reason: String,
    },
    /// A file is truncated, changed, foreign, or has an unknown version.
    #[error("corrupt backup file {file} at offset {offset}: {reason}")]
    Corruption {
        /// Its path or URL.
        file: String,
        /// Offset of the invalid frame, in bytes.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// A chain lacks log files or its snapshot.
    #[error(
        "backup files are missing after {file}: {what}. The last complete state before them is that of \
         --restore-at {time}"
    )]
    MissingFiles {
        /// The last file before them.
        file: String,
        /// Its time.
        time: String,
        /// The kind of the missing files.
        what: &'static str,
    },
    /// A request to the target failed.
    #[error(transparent)]
    Target(#[from] object_store::Error),
    /// A local operation or the end of an upload failed.
    #[error("accessing the backup failed: {0}")]
    Io(#[from] std::io::Error),
}

impl BackupError {
    /// Whether a listed file no longer exists, usually because of the retention.
    pub fn is_deleted(&self) -> bool {
        matches!(self, Self::Target(object_store::Error::NotFound { .. }))
    }

    /// Whether files are corrupt or missing.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corruption { .. } | Self::MissingFiles { .. })
    }
}
