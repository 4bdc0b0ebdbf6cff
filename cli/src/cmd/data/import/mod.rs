//! `kvctl import`: copies the keys and leases of a server with the etcd API into an empty cluster.

mod reader;
mod writer;

use std::path::PathBuf;

use clap::Args;
use indicatif::ProgressBar;
use nezha_api::client::{Client, ClientError, ClientOptions, ConnectorOptions, Dialer};
use nezha_api::etcd::{KeyValue, RangeRequest};
use serde::Serialize;

use super::del::select;
use crate::args::{Endpoints, Format};
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{format_bytes, format_table, print, print_json, progress_bar};
use reader::{KeyCounts, Reader};
use writer::Writer;

const EXAMPLES: &str = "\
Examples:
  kvctl import --source 10.0.0.1:2379
  kvctl import --source https://10.0.0.1:2379 --prefix /registry/ \\
      --source-cacert ca.crt --source-cert client.crt --source-key client.key

Stop all clients of the source first. The target (--endpoints) must have no keys, also with --prefix.
The command bumps the revision of the target to that of the source plus 1,000,000,000, and marks all
earlier revisions as compacted, so that clients with a revision of the source read their keys again.
Each lease keeps its id, and its remaining time becomes its TTL. Keys of expired leases are skipped.
Past revisions, versions, leases without keys, and users are not copied.

Exits with 12 if the source was changed during the import, except by the expiry of leases, and with 13
if the target was changed. After a failure or Ctrl-C, run `kvctl del --prefix ''` and import again.
JSON keys: keys, bytes, leases, expired_keys, source_revision, revision.";

/// Distance between the revisions of source and target, as etcd recommends for a restore. It also covers the
/// revisions that clients may still receive from the source after the import.
const REVISION_BUMP: i64 = 1_000_000_000;

const INCOMPLETE: &str =
    "the import is incomplete; delete the keys of the target with `kvctl del --prefix ''`, then import again";

/// Arguments of `kvctl import`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// Client addresses of etcd, or of another Nezha cluster
    #[arg(long, value_name = "URL,...", value_parser = Endpoints::parse)]
    source: Endpoints,
    /// CAs of the certificates of the source, PEM; enables TLS
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate for the source, PEM
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key of --source-cert
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Copy only the keys that start with PREFIX
    #[arg(long)]
    prefix: Option<String>,
}

#[derive(Serialize)]
struct ImportJson {
    keys: u64,
    bytes: u64,
    leases: usize,
    expired_keys: u64,
    source_revision: i64,
    revision: i64,
}

/// Imports the keys, and verifies the result.
pub async fn run(context: &Context, args: ImportArgs) -> Result<(), CliError> {
    let prefix = context.key(args.prefix.as_deref().unwrap_or_default())?;
    let source = Reader {
        client: source_client(context, args)?,
        name: "source",
        changed_exit: Exit::SourceChanged,
        range: select(prefix, true, None),
        encoding: context.encoding,
    };
    let target = Reader {
        client: context.client.clone(),
        name: "target",
        changed_exit: Exit::TargetChanged,
        range: select(Vec::new(), true, None),
        encoding: context.encoding,
    };
    let count = RangeRequest {
        count_only: true,
        ..target.range.clone()
    };
    let target_keys = context.client.range(count).await?.count;
    if target_keys > 0 {
        return Err(CliError::Member {
            exit: Exit::Refused,
            text: format!(
                "the target is not empty: it has {target_keys} keys; import into a new cluster, or delete \
                 all keys with `kvctl del --prefix ''`"
            ),
        });
    }
    let (source_revision, source_keys) = source.count().await?;
    let (target_revision, _) = target.count().await?;
    // Only a bump that raises the revision cancels the watches of the target.
    let revision = source_revision
        .saturating_add(REVISION_BUMP)
        .max(target_revision + 1);
    let writer = Writer::start(context, &source, revision).await?;
    context.progress.set(INCOMPLETE);
    let template = "import: {bar:30} {pos} of {len} keys, {elapsed}, {msg}";
    let bar = progress_bar(context, template, source_keys);
    let imported = copy(&source, source_revision, &target, writer, bar).await;
    let imported = imported.map_err(|error| CliError::Member {
        exit: error.exit(),
        text: format!("{error}\n{INCOMPLETE}"),
    })?;
    context.progress.clear();
    show(context, &imported)
}

async fn copy(
    source: &Reader,
    source_revision: i64,
    target: &Reader,
    mut writer: Writer<'_>,
    bar: ProgressBar,
) -> Result<ImportJson, CliError> {
    let (mut read, mut next) = (KeyCounts::new(), source.first_page(source_revision, false));
    while let Some(page) = source.read_page(&mut next).await? {
        for pair in &page {
            *read.entry(pair.lease).or_default() += 1;
        }
        writer.write_page(&page).await?;
        bar.set_message(format_bytes(writer.bytes));
        bar.inc(page.len() as u64);
    }
    bar.set_message("verifying");
    source
        .verify(source_revision, &read, |pair| {
            pair.mod_revision <= source_revision
        })
        .await?;
    let is_imported =
        |pair: &KeyValue| pair.version == 1 && writer.revisions.binary_search(&pair.mod_revision).is_ok();
    let unchanged_revision = writer.revisions[0] + writer.revisions.len() as i64 - 1;
    target
        .verify(unchanged_revision, &writer.written, is_imported)
        .await?;
    let keys = writer.written.values().sum();
    Ok(ImportJson {
        keys,
        bytes: writer.bytes,
        leases: writer.written.keys().filter(|lease| **lease != 0).count(),
        expired_keys: read.values().sum::<u64>() - keys,
        source_revision,
        revision: writer.revisions[writer.revisions.len() - 1],
    })
}

fn source_client(context: &Context, args: ImportArgs) -> Result<Client, ClientError> {
    let dialer = Dialer::with_tls_options(ConnectorOptions {
        trusted_ca_file: args.source_cacert,
        client_cert: args.source_cert.zip(args.source_key),
        ..ConnectorOptions::default()
    })?;
    let options = ClientOptions {
        timeout: context.timeout,
        // A page of a large etcd can take seconds.
        attempt_timeout: context.timeout,
        deadline: context.deadline,
        sync_interval: None,
        pipelined: false,
        dialer,
        ..ClientOptions::default()
    };
    Client::connect(args.source.0, options)
}

fn show(context: &Context, imported: &ImportJson) -> Result<(), CliError> {
    let format = context.table_format();
    if matches!(format, Format::Json | Format::Jsonl) {
        return print_json(format, imported);
    }
    let header = [
        "KEYS",
        "SIZE",
        "LEASES",
        "EXPIRED KEYS",
        "SOURCE REVISION",
        "REVISION",
    ];
    let row = vec![
        imported.keys.to_string(),
        format_bytes(imported.bytes),
        imported.leases.to_string(),
        imported.expired_keys.to_string(),
        imported.source_revision.to_string(),
        imported.revision.to_string(),
    ];
    print(format_table(format, &header, vec![row]).as_bytes())
}
