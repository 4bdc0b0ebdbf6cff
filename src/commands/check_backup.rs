//! `kvd check-backup`: restores a backup into temporary stores, and compares their state hashes with those
//! that the cluster had.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use nezha_backup::{BackupError, Catalog, RestorePoint, Span, Target};
use nezha_store::data_dir::DataDir;
use nezha_store::{StoreError, export_with_hash};

use crate::membership::restore::{BackupReader, RestoreError};
use crate::node::exit;
use crate::raft::OfflineStore;

/// Options of `kvd check-backup`.
#[derive(Debug, Args)]
pub struct CheckBackupOptions {
    /// A file, a folder, or s3://BUCKET/PATH
    target: String,
    /// Directory for the temporary store nezha-check-*, which holds a snapshot and the log after it
    #[arg(long, value_name = "DIR", env = "TMPDIR", default_value = "/var/tmp")]
    temp_dir: PathBuf,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Checks all files of a backup, prints the result, and returns the exit code. Blocking.
pub fn check_backup(options: &CheckBackupOptions) -> i32 {
    let Err(error) = check(options) else {
        return 0;
    };
    nezha_api::errln!("kvd: {error}");
    exit::restore_exit(&error)
}

fn check(options: &CheckBackupOptions) -> Result<(), RestoreError> {
    let runtime = tokio::runtime::Runtime::new().map_err(BackupError::Io)?;
    let _entered = runtime.enter();
    let target = Target::new(&options.target)?;
    let catalog = runtime.block_on(Catalog::read(&target))?;
    let (mut hashes, mut hashed_revision, mut revision) = (0, 0, 0);
    for span in catalog.spans() {
        check_span(&target, &span, &options.temp_dir)?;
        hashes += span.snapshots.len();
        hashed_revision = span.snapshots.last().map_or(0, |last| last.end().revision);
        revision = span.last().end().revision;
    }
    catalog.missing_files().pop().map_or(Ok(()), Err)?;
    if options.json {
        let json = serde_json::json!({
            "hashes": hashes,
            "hashed_revision": hashed_revision,
            "revision": revision,
        });
        nezha_api::outln!("{json}");
    } else {
        nezha_api::outln!(
            "the backup can be restored: its last revision is {revision}. The state hash equals that of \
             the cluster at each snapshot, last at revision {hashed_revision}"
        );
    }
    Ok(())
}

fn check_span(target: &Target, span: &Span<'_>, temp_dir: &Path) -> Result<(), RestoreError> {
    // The hash that the previous snapshot and the log give at the position of this snapshot.
    let mut replayed = None;
    for (position, snapshot) in span.snapshots.iter().enumerate() {
        let next_index = span.snapshots.get(position + 1).map(|next| next.end().index);
        let last_index = next_index.unwrap_or(u64::MAX);
        let (file, files) = (
            target.name_of(snapshot),
            span.files_from(snapshot, |end| end.index >= last_index),
        );
        let dir = tempfile::TempDir::with_prefix_in("nezha-check-", temp_dir).map_err(BackupError::Io)?;
        let mut store = OfflineStore::open(Arc::new(DataDir::open(dir.path()).map_err(StoreError::from)?))?;
        let report = |percent| nezha_api::errln!("restoring {file} and its log: {percent}%");
        let mut reader = BackupReader::new(target, &files, &report);
        let stated = reader.install_snapshot(&mut store)?;
        for (source, found) in [
            ("this snapshot", Some(state_hash(&store)?)),
            ("the log before it", replayed),
        ] {
            if let Some(found) = found.filter(|found| *found != stated) {
                let reason =
                    format!("{source} restores the state hash {found:x}, but the cluster had {stated:x}");
                return Err(BackupError::Corruption {
                    file,
                    offset: 0,
                    reason,
                }
                .into());
            }
        }
        reader.replay_log(&mut store, RestorePoint::End, last_index)?;
        replayed = next_index.map(|_| state_hash(&store)).transpose()?;
    }
    Ok(())
}

fn state_hash(store: &OfflineStore) -> Result<Bytes, BackupError> {
    Ok(export_with_hash(
        &store.store.super_version(),
        io::sink(),
        |_| (),
        &|| false,
    )?)
}
