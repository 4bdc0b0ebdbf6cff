//! Backup errors.

use nezha_support::shell;
use object_store::client::HttpError;

/// Error of a backup or of its target.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The target cannot be used, or lacks the requested state. A retry does not help.
    #[error("{target}: {reason}")]
    Invalid {
        /// Path or URL of the target, as the user has given it.
        target: String,
        /// The problem and the next step.
        reason: String,
    },
    /// The name of a new backup is taken. Has the path or URL of the file, which is unchanged.
    #[error("{0}: the file exists. Next: choose another name, or a folder")]
    Exists(String),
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
         --restore-revision {revision}"
    )]
    MissingFiles {
        /// The last file before them.
        file: String,
        /// Its revision.
        revision: u64,
        /// The kind of the missing files.
        what: &'static str,
    },
    /// The target belongs to another cluster.
    #[error(
        "{target} belongs to cluster {owner:016x}, and this is cluster {found:016x}. Next: if this cluster \
         replaces the other one, as after a restore, run `{}` once; otherwise choose another target",
        shell::command("kvctl backup adopt", &shell::word(target), "")
    )]
    OtherCluster {
        /// Path or URL of the target, as the user has given it.
        target: String,
        /// Id of its cluster.
        owner: u64,
        /// Id of the cluster that wants to write.
        found: u64,
    },
    /// A file has the format of etcd.
    #[error(
        "{0} is a snapshot of etcd, and not a backup of Nezha. Next: start an empty cluster, and run `kvctl \
         import {option}`",
        option = shell::option("file", &shell::word(.0))
    )]
    EtcdSnapshot(String),
    /// A request to the target failed.
    #[error("{}", with_causes(.0))]
    Target(#[from] object_store::Error),
    /// A local operation or the end of an upload failed.
    #[error("accessing the backup failed: {}", with_causes(.0))]
    Io(#[from] std::io::Error),
}

/// Appends the causes that the text of `error` omits, such as a refused connection or an unknown CA.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| match cause.to_string() {
        cause if text.contains(&cause) => text,
        cause => format!("{text}: {cause}"),
    })
}

impl BackupError {
    /// Whether a listed file no longer exists, usually because of the retention.
    pub fn is_deleted(&self) -> bool {
        matches!(self, Self::Target(object_store::Error::NotFound { .. }))
    }

    /// Whether the target has refused the credentials for a request.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Target(object_store::Error::PermissionDenied { .. }))
    }

    /// Whether a request to S3 has been given up after its retries.
    pub fn is_unavailable(&self) -> bool {
        let mut causes = std::iter::successors(std::error::Error::source(self), |&cause| cause.source());
        causes.any(<dyn std::error::Error>::is::<HttpError>)
    }

    /// Whether files are corrupt or missing.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corruption { .. } | Self::MissingFiles { .. })
    }
}
