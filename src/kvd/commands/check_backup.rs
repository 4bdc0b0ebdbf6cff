//! `kvd check-backup`: restores a backup into temporary stores, and compares their state hashes with the ones
//! that the cluster recorded.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use nezha_backup::{BackupError, BackupFile, Catalog, IndexHash, Span, Target};
use nezha_store::data_dir::DataDir;
use nezha_store::{StoreError, export_with_hash};
use tokio::runtime::Handle;

use crate::node::exit;
use crate::restore::{BackupReader, RestoreError};
use nezha_raft::OfflineStore;

/// Options of `kvd check-backup`.
#[derive(Debug, Args)]
pub struct CheckBackupOptions {
    /// A file, a folder, or s3://BUCKET/PATH
    target: String,
    /// Where to create the temporary store (nezha-check-*); needs space for a snapshot and the log that
    /// follows it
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
    nezha_support::errln!("kvd: {error}");
    exit::restore_exit(&error)
}

fn check(options: &CheckBackupOptions) -> Result<(), RestoreError> {
    let runtime = tokio::runtime::Runtime::new().map_err(BackupError::Io)?;
    let _entered = runtime.enter();
    let target = Target::new(&options.target)?;
    let catalog = runtime.block_on(Catalog::read(&target))?;
    let mut periods = Vec::new();
    for span in catalog.spans() {
        periods.push(Period {
            from_revision: span.start().revision,
            snapshot_revision: span.snapshots.last().map_or(0, |last| last.end().revision),
            hashed_revision: check_span(&target, &span, &options.temp_dir)?,
            to_revision: span.last().end().revision,
        });
    }
    let problem = catalog.missing_files().pop().or(catalog.bad_files().next());
    problem.map_or(Ok(()), Err)?;
    if options.json {
        nezha_support::outln!("{}", serde_json::json!(periods));
    } else {
        periods.iter().for_each(Period::print);
    }
    Ok(())
}

/// The revisions of a span, and how far its state hashes reach.
#[derive(serde::Serialize)]
struct Period {
    from_revision: u64,
    /// Revision of the last snapshot in the span.
    snapshot_revision: u64,
    /// Revision of the last state hash that was compared.
    hashed_revision: u64,
    to_revision: u64,
}

impl Period {
    fn print(&self) {
        let (from, to) = (self.from_revision, self.to_revision);
        let (snapshot, hashed) = (self.snapshot_revision, self.hashed_revision);
        nezha_support::outln!(
            "the backup can be restored from revision {from} to {to}. Equal to the cluster:"
        );
        nezha_support::outln!("  at revision {snapshot}: the state hash (last snapshot)");
        if hashed > snapshot {
            nezha_support::outln!("  at revision {hashed}: the state hash, but values only by length");
        }
        if to > hashed {
            nezha_support::outln!("  at revision {to}: only the number and the size of the keys");
        }
    }
}

/// Returns the revision of the last state hash.
fn check_span(target: &Target, span: &Span<'_>, temp_dir: &Path) -> Result<u64, RestoreError> {
    let compare = |file: &BackupFile, source: &str, found: Bytes, stated: &Bytes| {
        // The hash in a log file lacks the last part, the checksum of the values.
        if found == stated || !file.is_snapshot() && found[..found.len() - size_of::<u32>()] == stated[..] {
            return Ok(());
        }
        Err(BackupError::Corruption {
            file: target.name_of(file),
            offset: 0,
            reason: format!(
                "{source} restores the state hash {found:x}, but the cluster had {stated:x}. Next: run \
                 `kvctl check replicas`, because one member may differ, and then save a new backup"
            ),
        })
    };
    let last_hash = Handle::current()
        .block_on(target.read_header(span.last()))?
        .last_hash;
    // The hash that the previous snapshot and the log give at the position of this snapshot.
    let mut replayed = None;
    let mut hashed_revision = 0;
    for (position, snapshot) in span.snapshots.iter().enumerate() {
        let next_index = span.snapshots.get(position + 1).map(|next| next.end().index);
        let last_index = next_index.unwrap_or(u64::MAX);
        let files = span.files_from(snapshot, |end| end.index >= last_index);
        let dir = tempfile::TempDir::with_prefix_in("nezha-check-", temp_dir).map_err(BackupError::Io)?;
        let mut store = OfflineStore::open(
            Arc::new(DataDir::open(dir.path()).map_err(StoreError::from)?),
            Default::default(),
        )?;
        let name = target.name_of(snapshot);
        let report = |percent| nezha_support::errln!("restoring {name} and its log: {percent}%");
        let mut reader = BackupReader::new(target, &files, &report);
        let stated = reader.install_snapshot(&mut store)?;
        compare(snapshot, "this snapshot", state_hash(&store)?, &stated)?;
        if let Some(found) = replayed {
            compare(snapshot, "the log before it", found, &stated)?;
        }
        hashed_revision = snapshot.end().revision;
        if let Some(IndexHash { applied_index, hash }) = &last_hash
            && next_index.is_none()
            && *applied_index > snapshot.end().index
        {
            reader.replay_log(&mut store, u64::MAX, *applied_index)?;
            hashed_revision = store.store.reader().index().revision();
            let source = format!("the log up to revision {hashed_revision}");
            compare(span.last(), &source, state_hash(&store)?, hash)?;
            let applied = files.partition_point(|file| file.end().index <= *applied_index);
            reader = BackupReader::new(target, &files[applied..], &report);
        }
        reader.replay_log(&mut store, u64::MAX, last_index)?;
        replayed = next_index.map(|_| state_hash(&store)).transpose()?;
    }
    Ok(hashed_revision)
}

fn state_hash(store: &OfflineStore) -> Result<Bytes, BackupError> {
    Ok(export_with_hash(
        &store.store.reader().super_version(),
        io::sink(),
        |_| (),
        &|| false,
    )?)
}
