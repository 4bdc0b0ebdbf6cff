pub mod hint;
mod parts;
pub mod range;
pub mod tally;

use clap::Args;
use nezha_api::etcd::DeleteRangeRequest;
use nezha_api::prefix_range;
use nezha_client::Condition;
use serde::Serialize;

use super::put::condition_not_met;
use crate::args::Format;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::error::CliError;
use crate::output::{HeaderJson, confirm, format_table, print, print_json, print_line};
use range::{delete_request, select};
use tally::Tally;

const EXAMPLES: &str = "\
Examples:
  kvctl del greeting
  kvctl del lock --if-revision 17
  kvctl del --prefix user/
  kvctl del a --range c
  kvctl del a --range '' --all
  kvctl del --all

Prints the number of deleted keys. --prefix, --range and --all delete atomically, up to 1,000,000 keys or
128 MiB of keys; beyond that, they print a warning and delete in several parts. The command that restores
the deleted keys goes to stderr, also if only some parts were deleted. If the history cannot hold the values,
a warning says instead that the delete is final.

As a safeguard, an empty prefix or a range with an empty KEY or END requires --all or a confirmation.
Exits with 2 if it cannot ask for one.
JSON keys: succeeded, deleted, mod_revision, cluster_id, node_id, leader_id, term, revision; without
mod_revision and leader_id for several keys.";

/// The error if --all accompanies a delete that needs no confirmation.
pub const ALL_IS_MISPLACED: &str =
    "--all deletes all keys, or an open range; remove it to delete one key, a prefix or another range";

/// Arguments of `kvctl del`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DelArgs {
    /// Key to delete, or the start of the prefix or range
    #[arg(required_unless_present = "all")]
    key: Option<String>,
    /// Delete all keys, or a range with an empty KEY or END, without asking
    #[arg(long, conflicts_with = "if_revision")]
    all: bool,
    /// Delete all keys that start with KEY
    #[arg(long, conflicts_with_all = ["range", "if_revision"])]
    prefix: bool,
    /// Delete all keys from KEY up to but excluding END; an empty END means no upper bound
    #[arg(long, value_name = "END", requires = "key", conflicts_with = "if_revision")]
    range: Option<String>,
    /// Delete only if the key was last modified at this revision; otherwise exit with 1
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
    let mut tally = Tally::new(delete_request(select(key.clone(), false, None)));
    let in_flight = context.progress.delay_exit().await;
    let result = context.client.delete_if(key, condition).await?;
    tally
        .add(context, result.deleted.into(), result.header.revision)
        .await;
    drop(in_flight);
    let json = DelJson {
        succeeded: result.succeeded,
        deleted: result.deleted.into(),
        mod_revision: Some(result.mod_revision),
        header: (&result.header).into(),
    };
    let shown = show(context, &json);
    tally.print_undo();
    shown?;
    if result.succeeded {
        Ok(())
    } else {
        Err(condition_not_met(condition, result.mod_revision))
    }
}

async fn delete_range(context: &Context, key: Vec<u8>, args: DelArgs) -> Result<(), CliError> {
    let end = args.range.map(|end| context.key(&end)).transpose()?;
    let request = delete_request(select(key, end.is_none(), end));
    match describe_open_range(&request, context.encoding) {
        Some(keys) if !args.all => {
            context.progress.set("nothing was deleted");
            let question = format!("delete {keys} on {}?", context.endpoints.join(","));
            confirm(
                &question,
                &format!("add --all to delete {keys}"),
                "nothing was deleted",
            )?;
            context.progress.clear();
        }
        None if args.all => return Err(CliError::Usage(ALL_IS_MISPLACED.into())),
        _ => {}
    }
    let mut tally = Tally::new(request.clone());
    let response = parts::delete(context, request, &mut tally).await?;
    let json = DelJson {
        succeeded: true,
        deleted: tally.keys,
        mod_revision: None,
        header: response.header.into(),
    };
    let shown = show(context, &json);
    tally.print_undo();
    shown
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

/// Describes the keys of a delete without a lower or an upper limit; `None` for other deletes. Such a delete
/// needs a confirmation, because a variable of a script may be empty by mistake.
pub fn describe_open_range(request: &DeleteRangeRequest, encoding: Encoding) -> Option<String> {
    match (&request.key[..], &request.range_end[..]) {
        ([0], [0]) => Some("ALL keys".into()),
        (_, []) => None,
        // A prefix such as 0xff also reaches an end of all keys.
        (key, end) if prefix_range(key).1 == end => None,
        (key, [0]) => Some(format!("ALL keys at or after '{}'", encoding.encode(key))),
        ([0], end) => Some(format!("ALL keys before '{}'", encoding.encode(end))),
        _ => None,
    }
}
