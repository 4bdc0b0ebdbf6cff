use clap::Args;
use nezha_api::etcd::{DeleteRangeRequest, RangeRequest};
use nezha_api::prefix_range;
use nezha_client::Condition;
use serde::Serialize;

use super::put::condition_not_met;
use crate::args::Format;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{HeaderJson, format_table, print, print_json, print_line};

const EXAMPLES: &str = "\
Examples:
  kvctl del greeting
  kvctl del lock --if-revision 17
  kvctl del --prefix user/
  kvctl del a --range c

Prints the number of deleted keys. --prefix and --range delete atomically, without a confirmation.
An empty KEY with --prefix deletes all keys.
JSON keys: succeeded, deleted, mod_revision, cluster_id, node_id, leader_id, term, revision; without
mod_revision and leader_id for --prefix and --range.";

/// Arguments of `kvctl del`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DelArgs {
    /// Key
    key: String,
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
    let key = context.key(&args.key)?;
    if args.prefix || args.range.is_some() {
        let end = args.range.map(|end| context.key(&end)).transpose()?;
        let request = delete_request(select(key, args.prefix, end));
        let response = context.client.delete_range(request).await?;
        let json = DelJson {
            succeeded: true,
            deleted: response.deleted.cast_unsigned(),
            mod_revision: None,
            header: response.header.into(),
        };
        return show(context, &json);
    }
    let condition = args.if_revision.map_or(Condition::None, Condition::ModRevision);
    let result = context.client.delete(key, condition).await?;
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

/// Returns the request that deletes the keys which `selected` selects.
pub fn delete_request(selected: RangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: selected.key,
        range_end: selected.range_end,
        prev_kv: false,
    }
}
