//! Why a data directory could not be opened or updated.

use std::io;
use std::path::{Path, PathBuf};

use nezha_support::shell;
use thiserror::Error;

/// The next step for a node that lost its data, for error messages. Its directory may be the last copy.
pub const REPLACE_NODE: &str = "keep the data directory until `kvctl status` shows a healthy majority \
    without this member. Then replace the node: `kvctl member remove NAME`, then `kvctl member add NEWNAME \
    --peer-addr HOST:PORT --client-addr HOST:PORT`, then start it with an empty --data-dir, --name NEWNAME \
    and --join PEER_ADDRESS. If no other member has the data, restore a backup, or try \
    `kvd recover DATA_DIR`";
/// Deletes the data of a member in the current directory.
const ERASE: &str = "rm -rf ETCD IDENTITY CURRENT PEERS log store-*";

/// Error of a data directory. The messages contain the next step.
#[derive(Debug, Error)]
pub enum DataDirError {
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
    /// A file is corrupt.
    #[error("corruption in {} at offset {offset}: {reason}. Next: {REPLACE_NODE}", path.display())]
    Corruption {
        /// Path of the corrupt file.
        path: PathBuf,
        /// Offset in bytes.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// The format version of a file is unknown.
    #[error("unknown format version in {}: {found}, this build supports {supported}. Next: start the \
             version of kvd that wrote it", path.display())]
    UnknownVersion {
        /// Path of the file that states this version.
        path: PathBuf,
        /// Version in the file.
        found: u32,
        /// Version that this build reads and writes.
        supported: u32,
    },
    /// Another process has locked the directory.
    #[error(
        "{} is in use by another process{}. Next: stop that process, or choose another --data-dir",
        dir.display(), holder_text(*holder)
    )]
    Locked {
        /// The data directory whose file LOCK is held.
        dir: PathBuf,
        /// Process id of the owner, if known.
        holder: Option<u32>,
    },
    /// The data directory is a symbolic link without a target.
    #[error("{} is a symbolic link to {}, which does not exist. Next: mount or create that directory, or \
             choose another --data-dir", link.display(), target.display())]
    DanglingLink {
        /// The configured path of the data directory.
        link: PathBuf,
        /// The path that the link points to, which does not exist.
        target: PathBuf,
    },
    /// The directory contains data, but no identity.
    #[error(
        "{} contains {found}, but no IDENTITY. Next: for a new node, choose an empty --data-dir. For a \
         member, {REPLACE_NODE}",
        dir.display()
    )]
    Missing {
        /// The data directory that lacks the file IDENTITY.
        dir: PathBuf,
        /// A file or directory with data.
        found: String,
    },
    /// The directory belongs to another node.
    #[error("{} belongs to node {found} (id {found_id}), not to {wanted}. Next: start with {}, or choose \
             the data directory of {wanted}", dir.display(), shell::option("name", found))]
    OtherNode {
        /// The data directory of the other node.
        dir: PathBuf,
        /// Name in the directory.
        found: String,
        /// Node id in the directory.
        found_id: u64,
        /// Configured name.
        wanted: String,
    },
    /// The directory belongs to another cluster.
    #[error("{} belongs to cluster {found:016x}, not to the cluster of --initial-cluster and \
             --cluster-token (whose id starts with {wanted:08x}). Next: correct these options, or choose \
             another --data-dir; if the peer address of a member has changed, start without \
             --initial-cluster", dir.display())]
    OtherCluster {
        /// The data directory of the other cluster.
        dir: PathBuf,
        /// Cluster id in the directory.
        found: u64,
        /// Hash of the configuration.
        wanted: u32,
    },
    /// The directory has run under the name etcd, and its file `member` is gone.
    #[error(
        "{0}/member was deleted, which erases a member of etcd, but Nezha has its data in other files; \
         nothing was changed. Next: to keep its data, run `rm -df {0}/member && touch {0}/member`; to erase \
         this member when `kvctl status` shows a healthy majority without it, run `cd {0} && {ERASE}`",
        shell::word(dir.display())
    )]
    Erased {
        /// The data directory that lacks the file `member`.
        dir: PathBuf,
    },
    /// A member of etcd has called soon after this member had formed an empty cluster alone.
    #[error(
        "this member has formed a new, empty cluster, but the etcd at {urls} has it as a member, and may \
         have the data. Next: if that etcd has a healthy majority, run `cd {0} && {ERASE} member`, and see \
         docs/migration.md; to keep the new cluster, remove this member from etcd, and delete {0}/ETCD",
        shell::word(dir.display())
    )]
    CalledByEtcd {
        /// The data directory of the new, empty cluster.
        dir: PathBuf,
        /// Peer URLs of the caller.
        urls: String,
    },
    /// `kvd recover` was interrupted.
    #[error(
        "the recovery of {} was interrupted. Next: run `{}` again",
        dir.display(), shell::command("kvd recover", &shell::word(dir.display()), "")
    )]
    Recovering {
        /// The data directory, which is unusable until the recovery has finished.
        dir: PathBuf,
    },
    /// A restore was interrupted, or has failed.
    #[error(
        "the restore into {} is incomplete. Next: start kvd with --restore-from, or use another --data-dir",
        dir.display()
    )]
    Restoring {
        /// The data directory with the incomplete data.
        dir: PathBuf,
    },
    /// The directory already has an identity.
    #[error("{} already has an identity", dir.display())]
    Exists {
        /// The data directory whose identity was to be created.
        dir: PathBuf,
    },
    /// The name of the node is invalid.
    #[error("invalid node name {name:?}: must have 1 to {bytes_max} bytes and no control characters")]
    BadName {
        /// The rejected name: empty, too long, or with a control character.
        name: String,
        /// Maximum length.
        bytes_max: usize,
    },
}

fn holder_text(holder: Option<u32>) -> String {
    holder.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
}

/// Returns a function that adds the action and the file to an error.
pub fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_path_buf();
    move |source| DataDirError::Io { action, path, source }
}
