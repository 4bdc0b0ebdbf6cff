//! With `--auto-membership`, lets a member replace itself when its index or log is beyond repair.
//!
//! A failed node's threads and files cannot be closed safely, so the process re-executes its own program. The
//! new program asks the leader for a new id, as a removed member would, and leaves the old data in place
//! until the leader agrees. The decision is not persisted: after a restart the member tries its data again.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nezha_membership::bootstrap::BootstrapError;
use nezha_raft::StartError;
use nezha_server::logging;
use nezha_store::StoreError;
use nezha_store::data_dir::{DataDirError, Identity};

use super::exit::NodeError;
use super::signals;

/// Environment variable that is `true` if this process re-executed itself because its data was unusable.
const REPLACE: &str = "NEZHA_REPLACE_MEMBER";
/// Limits the rate of restarts.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// Executes the program again if corruption has caused `error`, unless a stop signal has arrived.
pub(super) fn restart_if_corrupt(error: &NodeError) {
    let must_replace = match error {
        // The member can probably start, and then repairs its log or reports its index.
        NodeError::Corruption { was_ready, .. } => !was_ready,
        NodeError::RemovedCorrupt(_)
        | NodeError::Raft(StartError::Corruption(_))
        | NodeError::Bootstrap(BootstrapError::DataDir(DataDirError::Corruption { .. }))
        | NodeError::Store(
            StoreError::Corruption { .. }
            | StoreError::Inconsistent { .. }
            | StoreError::DataDir(DataDirError::Corruption { .. }),
        ) => true,
        _ => return,
    };
    tracing::error!(%error, must_replace, "corrupt data, restarting automatically");
    std::thread::sleep(RESTART_DELAY);
    if signals::is_stop_requested() {
        return;
    }
    logging::flush();
    let mut args = std::env::args_os();
    let mut command = Command::new(args.next().unwrap_or_default());
    let failure = command.args(args).env(REPLACE, must_replace.to_string()).exec();
    nezha_support::errln!("{error}; restarting failed: {failure}");
}

/// Returns the identity that this process must replace, if any. `found` is the one in the data directory.
pub(super) fn replaced_identity(found: &Result<Option<Identity>, BootstrapError>) -> Option<Identity> {
    std::env::var_os(REPLACE).filter(|value| value == "true")?;
    match found {
        Ok(identity) => identity.clone(),
        // The node finds its cluster through PEERS, and the leader identifies it by name and address.
        Err(BootstrapError::DataDir(DataDirError::Corruption { .. })) => Some(Identity::fresh(0, 0, "")),
        Err(_) => None,
    }
}
