use clap::Args;
use nezha_api::v1::KeyVersion;
use nezha_support::time::format_time;
use serde::Serialize;

use crate::args::Format;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{format_bytes, format_table, lease_id, print, print_json_list};
use crate::past::{PastArgs, last_wins};

const EXAMPLES: &str = "\
Examples:
  kvctl history greeting
  kvctl history greeting --at '1 hour ago' --limit 5
  kvctl get greeting --revision 42

Lists the puts and deletes of a key that are still in the history, newest first. Use --revision or --at to
start further back. Times are in UTC and come from the leader's clock; a put that predates the history shows
no time. Exits with 1 if there is nothing to list.
JSON keys of each change: revision, time, deleted, version, value_bytes, lease; null if unknown or absent.";

/// Arguments of `kvctl history`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_arg("revision", last_wins))]
pub struct HistoryArgs {
    /// Key whose versions to list
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// Maximum number of versions, or 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    past: PastArgs,
}

#[derive(Serialize)]
struct VersionJson {
    revision: u64,
    time: Option<String>,
    deleted: bool,
    version: Option<u64>,
    value_bytes: Option<u64>,
    lease: Option<String>,
}

impl From<&KeyVersion> for VersionJson {
    fn from(version: &KeyVersion) -> VersionJson {
        let put = version.metadata;
        VersionJson {
            revision: version.revision,
            time: (version.time_ms != 0).then(|| format_time(version.time_ms)),
            deleted: put.is_none(),
            version: put.map(|put| put.version),
            value_bytes: put.map(|_| version.value_bytes),
            lease: put.filter(|put| put.lease != 0).map(|put| lease_id(put.lease)),
        }
    }
}

/// Lists the versions of a key.
pub async fn run(context: &Context, args: HistoryArgs) -> Result<(), CliError> {
    let key = context.key(&args.key)?;
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    let mut versions = Vec::new();
    let mut revision = args.past.revision(context).await?;
    let oldest = loop {
        let page = context.client.versions(key.clone(), revision).await?;
        versions.extend(page.versions);
        revision = page.next_revision;
        if revision == 0 || versions.len() > limit {
            break page.oldest_revision;
        }
    };
    let shown: Vec<VersionJson> = versions.iter().take(limit).map(VersionJson::from).collect();
    match context.table_format() {
        format @ (Format::Json | Format::Jsonl) => print_json_list(format, &shown)?,
        _ if shown.is_empty() => {}
        format => {
            let header = ["REVISION", "TIME", "CHANGE", "VERSION", "SIZE", "LEASE"];
            print(format_table(format, &header, shown.into_iter().map(row).collect()).as_bytes())?;
        }
    }
    match (versions.get(limit), versions.last()) {
        (Some(next), _) => nezha_support::errln!("more: --revision {}", next.revision.max(oldest)),
        (_, Some(last)) if last.revision < oldest => {
            nezha_support::errln!(
                "the history starts at revision {oldest}; to read the oldest version, use --revision {oldest}"
            );
        }
        (_, Some(_)) => {}
        (_, None) => {
            return Err(CliError::ConditionNotMet(format!(
                "key not found: the history starts at revision {oldest}; for a prefix, use `kvctl diff`"
            )));
        }
    }
    Ok(())
}

fn row(version: VersionJson) -> Vec<String> {
    let cells = [
        Some(version.revision.to_string()),
        version.time,
        Some(if version.deleted { "delete" } else { "put" }.to_owned()),
        version.version.map(|version| version.to_string()),
        version.value_bytes.map(format_bytes),
        version.lease,
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).into()
}
