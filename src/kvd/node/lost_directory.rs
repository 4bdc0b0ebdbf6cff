//! Detects that the data directory was deleted, renamed, replaced or unmounted. Writes to the open files
//! still succeed then, but the next start would not find them.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nezha_store::Store;
use nezha_vlog::format::segment_path;

use super::exit::NodeError;

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// Waits until a part of the data directory is gone, and returns the error that ends the node.
pub(super) async fn wait_lost(store: Arc<Store>) -> NodeError {
    let log_dir = store.data().log_dir();
    #[expect(clippy::disallowed_methods, reason = "only pins the inode of a directory")]
    let original = match File::open(&log_dir) {
        Ok(original) => Arc::new(original),
        Err(source) => {
            let what = format!("opening {} failed", log_dir.display());
            return NodeError::System { what, source };
        }
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (checked, original) = (store.clone(), original.clone());
        let check = move || find_lost(&checked, &original);
        if let Ok(Some(path)) = store.executor().spawn_blocking(check).await {
            return NodeError::DirectoryLost(path.display().to_string());
        }
    }
}

fn find_lost(store: &Store, original_log_dir: &File) -> Option<PathBuf> {
    let log_dir = store.data().log_dir();
    if is_replaced(&log_dir, original_log_dir) {
        return Some(log_dir);
    }
    let mut paths = written_paths(store);
    paths.retain(|path| fs::metadata(path).is_err_and(|error| means_gone(&error)));
    // Gc or a snapshot may have replaced a path during the check.
    paths.into_iter().find(|path| written_paths(store).contains(path))
}

/// Returns the live store and the active log segment. Other members can repair older segments.
fn written_paths(store: &Store) -> Vec<PathBuf> {
    let data = store.data();
    vec![
        data.store_dir(store.super_version().number()),
        segment_path(&data.log_dir(), store.log().active_segment()),
    ]
}

/// Whether `path` no longer leads to `original`. No other file receives its inode while it is open.
fn is_replaced(path: &Path, original: &File) -> bool {
    match (fs::metadata(path), original.metadata()) {
        (Ok(found), Ok(original)) => (found.dev(), found.ino()) != (original.dev(), original.ino()),
        (Err(error), _) | (_, Err(error)) => means_gone(&error),
    }
}

/// Other errors may be temporary.
fn means_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle
    )
}
