//! `kvctl import`: fills an empty cluster from an etcd snapshot.

mod source;
mod target;

use std::fs::{File, TryLockError};
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use nezha_etcd_snapshot::{Error, EtcdSnapshot};
use serde::Serialize;

use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{format_bytes, format_table, print, print_json};
use source::{EtcdSource, SourceArgs};
use target::ImportTarget;

const EXAMPLES: &str = "\
Examples:
  kvctl import --file snapshot.db
  kvctl import --source https://10.0.0.1:2379 --source-user root \\
      --source-cacert ca.crt --source-cert client.crt --source-key client.key

Stop everything that writes to the source first. The target (--endpoints) must contain no keys or leases,
and it rejects reads and writes until the copy has been verified. If the import fails, just run it again.
With --source, TMPDIR needs enough space for a snapshot of the source.

Keys keep their revisions and versions, leases their granted TTL, and users their passwords. The target's
revision jumps more than 1,000,000,000 past the source's, which makes watchers re-read their keys.

Exits with 8 if the snapshot is corrupt, 12 if the source changed during the import (other than by leases
expiring), and 13 if the copy differs or another import replaced this one.
JSON keys: keys, bytes, leases, users, roles, auth_enabled and source_revision of the snapshot;
expired_leases, revision.";

/// Arguments of `kvctl import`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(group = ArgGroup::new("input").required(true).args(["file", "source", "abort"]))]
pub struct ImportArgs {
    /// Snapshot from `etcdctl snapshot save`
    #[arg(long)]
    file: Option<PathBuf>,
    /// Import a file without a checksum, such as etcd's member/snap/db, which may lack the latest writes
    #[arg(long, conflicts_with_all = ["source", "abort"])]
    accept_loss: bool,
    #[command(flatten)]
    source: SourceArgs,
    /// Discard an unfinished import, so that the empty cluster can serve clients again
    #[arg(long)]
    abort: bool,
}

#[derive(Serialize)]
struct ImportJson {
    keys: u64,
    bytes: u64,
    leases: usize,
    users: usize,
    roles: usize,
    auth_enabled: bool,
    expired_leases: usize,
    source_revision: i64,
    revision: u64,
}

/// Imports a file or a running source, or discards an unfinished import.
#[allow(clippy::disallowed_methods, reason = "opens no file of a member")]
pub async fn run(context: &Context, args: ImportArgs) -> Result<(), CliError> {
    let mut target = ImportTarget::connect(context).await?;
    if args.abort {
        return target.abort().await;
    }
    context.progress.set("nothing was changed");
    let (file, name, source) = if let Some(path) = args.file {
        let name = path.display().to_string();
        let file = File::open(path).map_err(CliError::io(format!("open {name}")))?;
        if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
            return Err(CliError::Usage(format!(
                "{name} is in use; stop etcd, or use --source"
            )));
        }
        (file, name, None)
    } else {
        let source = EtcdSource::connect(context, args.source).await?;
        (
            source.download().await?,
            "the snapshot of the source".to_owned(),
            Some(source),
        )
    };
    let read_error = |error| match error {
        Error::Io(error) => CliError::io(format!("read {name}"))(error),
        error @ (Error::NameNotUtf8 { .. } | Error::NezhaBackup) => {
            CliError::Usage(format!("cannot import {name}: {error}"))
        }
        error => CliError::Member {
            exit: Exit::Corruption,
            text: format!("cannot import {name}: {error}"),
        },
    };
    let snapshot = EtcdSnapshot::open(file).map_err(read_error)?;
    if !snapshot.has_checksum && !args.accept_loss {
        if source.is_some() {
            return Err(read_error(Error::Checksum));
        }
        return Err(CliError::Usage(format!(
            "{name} has no checksum, so it may lack acknowledged writes; nothing was changed. Next: start \
             etcd, and import a file from `etcdctl snapshot save`; or add --accept-loss"
        )));
    }
    let keys = || snapshot.keys().map(|pair| pair.map_err(read_error));
    target.check_limits(&snapshot, keys())?;
    target.prepare(&snapshot)?;
    let copy = async {
        target.begin(&snapshot).await?;
        target.copy(&snapshot.leases, keys()).await?;
        let expired = match &source {
            Some(source) => source.check_unchanged(&snapshot).await?,
            None => Vec::new(),
        };
        Ok((expired.len(), target.finish(&expired).await?))
    };
    let (expired_leases, revision) = copy.await.map_err(|error| with_progress(context, &error))?;
    context.progress.clear();
    let imported = ImportJson {
        keys: snapshot.key_count,
        bytes: snapshot.live_bytes,
        leases: snapshot.leases.len(),
        users: snapshot.auth.users.len(),
        roles: snapshot.auth.roles.len(),
        auth_enabled: snapshot.auth.enabled,
        expired_leases,
        source_revision: snapshot.revision,
        revision,
    };
    show(context, &imported)
}

/// Adds to `error` how far the import has got.
fn with_progress(context: &Context, error: &CliError) -> CliError {
    CliError::Member {
        exit: error.exit(),
        text: format!("{error}\n{}", context.progress.text().unwrap_or_default()),
    }
}

fn show(context: &Context, imported: &ImportJson) -> Result<(), CliError> {
    let format = context.table_format();
    if matches!(format, Format::Json | Format::Jsonl) {
        return print_json(format, imported);
    }
    if imported.auth_enabled {
        nezha_support::errln!("authentication is on: log in with the users and passwords of the source");
    }
    let header = [
        "KEYS",
        "SIZE",
        "LEASES",
        "EXPIRED LEASES",
        "USERS",
        "SOURCE REVISION",
        "REVISION",
    ];
    let row = vec![
        imported.keys.to_string(),
        format_bytes(imported.bytes),
        imported.leases.to_string(),
        imported.expired_leases.to_string(),
        imported.users.to_string(),
        imported.source_revision.to_string(),
        imported.revision.to_string(),
    ];
    print(format_table(format, &header, vec![row]).as_bytes())
}
