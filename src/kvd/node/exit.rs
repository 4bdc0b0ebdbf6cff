//! Fatal node errors and kvd's exit codes.
//!
//! Scripts and supervisors depend on these codes, so treat them as a public interface.

use std::io;

use nezha_backup::BackupError;
use nezha_membership::bootstrap::BootstrapError;
use nezha_membership::kubernetes::KubernetesError;
use nezha_raft::{AdminError, StartError};
use nezha_store::data_dir::DataDirError;
use nezha_store::index::IndexError;
use nezha_store::{StoreError, caused_by_no_space};
use thiserror::Error;

use crate::restore::RestoreError;

/// Any other error.
pub const OTHER: i32 = 1;
/// Invalid options.
pub const USAGE: i32 = 2;
/// Disk full.
pub const NO_SPACE: i32 = 10;
/// A write or sync of the log failed. Entries that were not synced are not acknowledged.
pub const LOG_FAILED: i32 = nezha_raft::EXIT_LOG_FAILED;
/// Corrupt data, an unknown format, or an unsupported feature level.
pub const DATA_REFUSED: i32 = nezha_raft::EXIT_DATA_REFUSED;
/// The data directory belongs to another node or cluster, was wiped, is gone, or is an older copy; or this
/// member was removed.
pub const WRONG_DIRECTORY: i32 = nezha_raft::EXIT_REFUSED;
/// Another process uses the data directory.
pub const LOCKED: i32 = 14;
/// A port is in use.
pub const PORT_IN_USE: i32 = 15;

/// The leader's log contradicts an entry that this member has committed: other members have lost acknowledged
/// writes.
pub const LOG_CONFLICT: i32 = nezha_raft::EXIT_CONFLICT;

/// Error that prevents a node from starting, or stops it.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The data directory cannot be used, or the other members reject it.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// An operation on the log, the index or the value segments failed.
    #[error("{0}{next}", next = next_step(.0))]
    Store(#[from] StoreError),
    /// `--restore-from` failed.
    #[error("restoring the backup failed: {0}")]
    Restore(#[from] RestoreError),
    /// The data directory was created with other restore options.
    #[error(
        "cannot restore with {given}: {dir} has data that was created with {recorded}; nothing was changed. \
         Next: to restore, stop all members and start them with empty data directories; to keep this data, \
         remove the restore options"
    )]
    OtherRestore {
        /// The value of `--data-dir`.
        dir: String,
        /// The restore options of the member's first start.
        recorded: String,
        /// The restore options of this start.
        given: String,
    },
    /// Raft did not start.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// The cluster could not be created.
    #[error("creating the cluster failed: {0}")]
    Form(#[from] AdminError),
    /// Listening on a port failed.
    #[error("cannot listen on {addr} (--{option}): {source}. Next: {next}")]
    Port {
        /// The configured address: `host:port`, or `unix:path`.
        addr: String,
        /// Name of the option that sets the address, without the leading dashes.
        option: &'static str,
        /// Error of the operating system.
        source: io::Error,
        /// Next step for the operator.
        next: &'static str,
    },
    /// Other machines can reach the peer port without a certificate.
    #[error(
        "--listen-peer {0}: the port requires no certificate (--peer-trusted-ca-file), so other machines \
         could read and destroy all data. Next: run `kvd certs` and add the options that it prints, or add \
         --insecure in a trusted network"
    )]
    InsecurePeerPort(std::net::SocketAddr),
    /// The file of `--peer-secret-file` is unusable.
    #[error(
        "cannot use {file} (--peer-secret-file): {source}. Next: correct the file, or name a new one in a \
         folder that kvd may write to"
    )]
    PeerSecret {
        /// The value of the option.
        file: String,
        /// Why the file cannot be read or created.
        source: io::Error,
    },
    /// The data directory has files of etcd.
    #[error(
        "{0} has the data of etcd, which Nezha cannot use in place; nothing was changed. Next: stop all \
         members, rename their directories, start them empty, and run `kvctl import --file FILE` with a \
         snapshot of etcd; see docs/migration.md"
    )]
    EtcdData(String),
    /// A part of the data directory has disappeared while the node was running.
    #[error(
        "the data directory is gone: {0} was deleted, renamed, replaced or unmounted. Next: move or mount \
         the original back, and start the node again; if it is lost, see docs/operating/recovery.md"
    )]
    DirectoryLost(String),
    /// A certificate file is missing or invalid.
    #[error(transparent)]
    Tls(#[from] nezha_transport::TlsError),
    /// `--cluster-size-from` names a StatefulSet, but this process is not in a pod.
    #[error("--cluster-size-from: {0}")]
    Kubernetes(#[from] KubernetesError),
    /// Not enough disk space to start.
    #[error(
        "disk full: {free} bytes free on the file system of {dir}, kvd needs {needed} to start. Next: free \
         space there, or move the directory to a larger file system and change --data-dir"
    )]
    NoSpace {
        /// The value of `--data-dir`.
        dir: String,
        /// Free space on its file system, in bytes.
        free: u64,
        /// Free space that the start needs, in bytes; at most 64 MiB.
        needed: u64,
    },
    /// The disk became full while the node was running.
    #[error(
        "disk full: {reason}. Next: free space there, or move the data directory to a larger file system; \
         then start the node again. No acknowledged write is lost"
    )]
    DiskFull {
        /// The operation that failed.
        reason: String,
    },
    /// Raft stopped at corrupt data in the log or in the index.
    #[error(
        "{what}. Next: start the node again; if the error returns, {}",
        nezha_store::data_dir::REPLACE_NODE
    )]
    Corruption {
        /// File, offset and kind of corruption.
        what: String,
        /// Whether the node had replayed its log.
        was_ready: bool,
    },
    /// The cluster has removed this member, whose index is corrupt.
    #[error(transparent)]
    RemovedCorrupt(BootstrapError),
    /// Another operation failed.
    #[error("{what}: {source}")]
    System {
        /// The operation that failed.
        what: String,
        /// Error of the operating system, or of the thread that ran the operation.
        source: io::Error,
    },
    /// Raft stopped because of an error.
    #[error("Raft stopped: {reason}. Next: correct the cause (see the log above), then start the node again")]
    RaftStopped {
        /// Text of the error that stopped Raft or one of its tasks.
        reason: String,
        /// Whether writing the log failed.
        log_failed: bool,
    },
}

impl NodeError {
    /// Whether the cluster has removed this member.
    pub(super) fn is_removed(&self) -> bool {
        matches!(
            self,
            Self::Bootstrap(BootstrapError::Removed { .. }) | Self::RemovedCorrupt(_)
        )
    }

    /// Returns the exit code of kvd for this error.
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Bootstrap(BootstrapError::DataDir(error)) | Self::Store(StoreError::DataDir(error)) => {
                data_dir_exit(error)
            }
            Self::Bootstrap(
                BootstrapError::NoCluster { .. }
                | BootstrapError::AddressMismatch { .. }
                | BootstrapError::NameInUse(_)
                | BootstrapError::RoleMismatch { .. },
            ) => USAGE,
            Self::OtherRestore { .. } => USAGE,
            Self::InsecurePeerPort(_) | Self::PeerSecret { .. } | Self::Tls(_) | Self::Kubernetes(_) => USAGE,
            Self::Restore(error) => restore_exit(error),
            Self::Bootstrap(_) | Self::RemovedCorrupt(_) | Self::EtcdData(_) => WRONG_DIRECTORY,
            Self::DirectoryLost(_) => WRONG_DIRECTORY,
            Self::Store(error) if error.is_no_space() => NO_SPACE,
            // An I/O error does not mean that the data is corrupt.
            Self::Store(
                StoreError::Log(nezha_vlog::Error::Io { .. })
                | StoreError::Values(nezha_gc::Error::Io { .. }),
            ) => OTHER,
            Self::Store(
                StoreError::Inconsistent { .. }
                | StoreError::IncompleteDataDir { .. }
                | StoreError::Corruption { .. },
            ) => DATA_REFUSED,
            Self::Store(StoreError::Index(
                IndexError::UnknownFormat { .. } | IndexError::UnsupportedLevel(_),
            )) => DATA_REFUSED,
            Self::Store(StoreError::Log(_) | StoreError::Values(_)) => DATA_REFUSED,
            Self::Port { source, .. } if source.kind() == io::ErrorKind::AddrInUse => PORT_IN_USE,
            Self::NoSpace { .. } | Self::DiskFull { .. } => NO_SPACE,
            Self::Corruption { .. } | Self::Raft(StartError::Corruption(_)) => DATA_REFUSED,
            Self::RaftStopped { log_failed: true, .. } => LOG_FAILED,
            _ => OTHER,
        }
    }
}

/// The next step, unless the message of the error contains it.
fn next_step(error: &StoreError) -> String {
    match error {
        StoreError::Corruption { .. } => format!(". Next: {}", nezha_store::data_dir::REPLACE_NODE),
        _ => String::new(),
    }
}

pub(crate) fn restore_exit(error: &RestoreError) -> i32 {
    match error {
        RestoreError::Backup(BackupError::Invalid { .. } | BackupError::EtcdSnapshot(_)) => USAGE,
        RestoreError::Backup(error) if error.is_corruption() => DATA_REFUSED,
        RestoreError::Store(error) if error.is_no_space() => NO_SPACE,
        RestoreError::Store(StoreError::Index(IndexError::UnsupportedLevel(_))) => DATA_REFUSED,
        RestoreError::Backup(_) | RestoreError::Store(_) => OTHER,
    }
}

pub(crate) fn data_dir_exit(error: &DataDirError) -> i32 {
    match error {
        DataDirError::Locked { .. } => LOCKED,
        DataDirError::Corruption { .. } | DataDirError::UnknownVersion { .. } => DATA_REFUSED,
        DataDirError::Missing { .. }
        | DataDirError::Erased { .. }
        | DataDirError::CalledByEtcd { .. }
        | DataDirError::Recovering { .. }
        | DataDirError::Restoring { .. }
        | DataDirError::OtherNode { .. }
        | DataDirError::OtherCluster { .. } => WRONG_DIRECTORY,
        error if caused_by_no_space(error) => NO_SPACE,
        _ => OTHER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(
        clippy::too_many_lines,
        reason = "one flat table of errors and their exit codes"
    )]
    fn refusals_have_their_own_exit_codes() {
        let dir = || "d".into();
        let boot = |error: DataDirError| NodeError::Bootstrap(error.into());
        let cases = [
            (
                boot(DataDirError::Locked {
                    dir: dir(),
                    holder: Some(1),
                }),
                LOCKED,
            ),
            (
                boot(DataDirError::OtherCluster {
                    dir: dir(),
                    found: 1,
                    wanted: 2,
                }),
                WRONG_DIRECTORY,
            ),
            (
                boot(DataDirError::UnknownVersion {
                    path: dir(),
                    found: 9,
                    supported: 1,
                }),
                DATA_REFUSED,
            ),
            (
                NodeError::Bootstrap(BootstrapError::Wiped {
                    name: "n1".into(),
                    id: 1,
                    by: "h:1".into(),
                    known: 1,
                    ours: 2,
                }),
                WRONG_DIRECTORY,
            ),
            (
                NodeError::Bootstrap(BootstrapError::NoCluster {
                    dir: "d".into(),
                    name: "n".into(),
                }),
                USAGE,
            ),
            (
                NodeError::Store(StoreError::Corruption {
                    file: dir(),
                    offset: 7,
                    reason: "x".into(),
                }),
                DATA_REFUSED,
            ),
            (
                NodeError::Port {
                    addr: "h:1".into(),
                    option: "--listen-client",
                    source: io::ErrorKind::AddrInUse.into(),
                    next: "",
                },
                PORT_IN_USE,
            ),
            (
                NodeError::NoSpace {
                    dir: "d".into(),
                    free: 1,
                    needed: 2,
                },
                NO_SPACE,
            ),
            (NodeError::DiskFull { reason: "x".into() }, NO_SPACE),
            (
                NodeError::Store(StoreError::Index(IndexError::NoSpace {
                    op: "open",
                    dir: "d".into(),
                    detail: "x".into(),
                })),
                NO_SPACE,
            ),
            (
                NodeError::Corruption {
                    what: "x".into(),
                    was_ready: true,
                },
                DATA_REFUSED,
            ),
            (
                NodeError::RaftStopped {
                    reason: "x".into(),
                    log_failed: true,
                },
                LOG_FAILED,
            ),
            (
                NodeError::RaftStopped {
                    reason: "x".into(),
                    log_failed: false,
                },
                OTHER,
            ),
        ];
        for (error, code) in cases {
            assert_eq!(error.exit_code(), code, "{error}");
        }
        let full = DataDirError::Io {
            action: "write",
            path: "d".into(),
            source: io::ErrorKind::StorageFull.into(),
        };
        assert_eq!(boot(full).exit_code(), NO_SPACE);
    }
}
