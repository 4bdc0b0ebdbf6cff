use clap::Args;
use nezha_api::etcd::{DeleteRangeRequest, RangeRequest};
use nezha_api::prefix_range;
use nezha_api::v1::ScanRequest;
use nezha_client::{ClientError, Condition};
use serde::Serialize;

use super::put::condition_not_met;
use crate::args::Format;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::error::CliError;
use crate::output::{HeaderJson, confirm, format_table, print, print_json, print_line};

const EXAMPLES: &str = "\
Examples:
  kvctl del greeting
  kvctl del lock --if-revision 17
  kvctl del --prefix user/
  kvctl del a --range c
  kvctl del --all

Prints the number of deleted keys. --prefix, --range and --all delete atomically.
After --prefix and --all, prints the command that undoes the delete to stderr, if the history has the values.
If --prefix or --range selects all keys, asks for confirmation, or exits with 2 without a terminal.
JSON keys: succeeded, deleted, mod_revision, cluster_id, node_id, leader_id, term, revision; without
mod_revision and leader_id for several keys.";

/// Arguments of `kvctl del`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DelArgs {
    /// Key
    #[arg(required_unless_present = "all")]
    key: Option<String>,
    /// Delete all keys, without a confirmation
    #[arg(long, conflicts_with = "if_revision")]
    all: bool,
    /// Delete all keys that start with KEY
    #[arg(long, conflicts_with_all = ["range", "if_revision"])]
    prefix: bool,
    /// Delete all keys from KEY up to END, exclusive; an empty END sets no limit
    #[arg(long, value_name = "END", conflicts_with = "if_revision")]
    range: Option<String>,
    /// Delete only if the last write of the key has this revision; otherwise exit with 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    if_revision: Option<u64>,
}

#[derive(Serialize)]
struct DelJson {
    succeeded: bool,
    deleted: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    mod_revision: Option<u64>,
    #[serde(flatten)]
    header: HeaderJson,
}

/// Deletes one key or a range.
pub async fn run(context: &Context, args: DelArgs) -> Result<(), CliError> {
    let key = context.key(args.key.as_deref().unwrap_or_default())?;
    if args.all || args.prefix || args.range.is_some() {
        return delete_range(context, key, args).await;
    }
    let condition = args.if_revision.map_or(Condition::None, Condition::ModRevision);
    let result = context.client.delete_if(key, condition).await?;
    let json = DelJson {
        succeeded: result.succeeded,
        deleted: result.deleted.into(),
        mod_revision: Some(result.mod_revision),
        header: (&result.header).into(),
    };
    show(context, &json)?;
    if result.succeeded {
        Ok(())
    } else {
        Err(condition_not_met(condition, result.mod_revision))
    }
}

async fn delete_range(context: &Context, key: Vec<u8>, args: DelArgs) -> Result<(), CliError> {
    let end = args.range.map(|end| context.key(&end)).transpose()?;
    let prefix = end.is_none().then(|| key.clone());
    let request = delete_request(select(key, prefix.is_some(), end));
    let selects_all = selects_all(&request);
    if args.all && !selects_all {
        let text = "--all deletes all keys; remove it to delete one key, a prefix or a range";
        return Err(CliError::Usage(text.into()));
    }
    if selects_all && !args.all {
        context.progress.set("nothing was deleted");
        let question = format!("delete ALL keys of {}?", context.endpoints.join(","));
        confirm(&question, "add --all to delete all keys", "nothing was deleted")?;
        context.progress.clear();
    }
    let response = context.client.delete_range(request).await?;
    let revision = response
        .header
        .map_or(0, |header| header.revision.cast_unsigned());
    let json = DelJson {
        succeeded: true,
        deleted: response.deleted.cast_unsigned(),
        mod_revision: None,
        header: response.header.into(),
    };
    context
        .progress
        .set(format!("{} keys were deleted", json.deleted));
    show(context, &json)?;
    if let Some(prefix) = prefix.filter(|_| json.deleted > 0) {
        print_undo(context, &[prefix], revision).await;
    }
    Ok(())
}

/// Prints the command that undoes the delete of each prefix at `revision`, if the history has the values and
/// the user can read them.
pub async fn print_undo(context: &Context, prefixes: &[Vec<u8>], revision: u64) {
    for prefix in prefixes {
        let mut scan = context.client.scan(ScanRequest {
            prefix: prefix.clone().into(),
            revision: revision - 1,
            keys_only: true,
            limit_rows: 1,
            ..ScanRequest::default()
        });
        match scan.next().await {
            Ok(Some(_)) => {
                let command = revert_command(context, prefix, revision - 1);
                nezha_support::errln!("to undo this and all later writes to the prefix: {command}");
            }
            // Each further prefix would wait for another timeout.
            Err(ClientError::Unavailable { .. }) => break,
            Ok(None) | Err(_) => {}
        }
    }
}

/// Returns the command that reverts `prefix` to `revision`.
fn revert_command(context: &Context, prefix: &[u8], revision: u64) -> String {
    let (encoding, quoted) = context.encoding.for_shell(prefix);
    let mut options = format!("--revision {revision}{}", context.connection_args);
    if encoding != Encoding::Auto {
        options += &format!(" --encoding {}", encoding.name());
    }
    if quoted.starts_with("'-") {
        format!("kvctl revert {options} -- {quoted}")
    } else {
        format!("kvctl revert {quoted} {options}")
    }
}

fn show(context: &Context, json: &DelJson) -> Result<(), CliError> {
    let format = context.plain_format();
    match format {
        Format::Json | Format::Jsonl => print_json(format, json),
        Format::Table => {
            let revision = json.mod_revision.map(|revision| revision.to_string());
            let row = vec![json.deleted.to_string(), revision.unwrap_or_else(|| "-".into())];
            print(format_table(format, &["DELETED", "REVISION"], vec![row]).as_bytes())
        }
        Format::Simple => print_line(&json.deleted.to_string()),
    }
}

/// Selects `key`, all keys with this prefix, or all keys from `key` up to `end`, exclusive.
pub fn select(key: Vec<u8>, prefix: bool, end: Option<Vec<u8>>) -> RangeRequest {
    let (key, range_end) = match end {
        _ if prefix => prefix_range(&key),
        // One zero byte means no upper bound.
        Some(end) if end.is_empty() => (key.into(), vec![0_u8].into()),
        Some(end) => (key.into(), end.into()),
        None => (key.into(), Default::default()),
    };
    RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    }
}

/// Whether `request` deletes all keys.
pub fn selects_all(request: &DeleteRangeRequest) -> bool {
    // One zero byte is the first possible key, and as an end it sets no limit.
    matches!((&request.key[..], &request.range_end[..]), ([] | [0], [0]))
}

/// Returns the request that deletes the keys which `selected` selects.
pub fn delete_request(selected: RangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: selected.key,
        range_end: selected.range_end,
        prev_kv: false,
    }
}
