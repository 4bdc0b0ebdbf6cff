mod parts;

use clap::Args;
use nezha_api::errors::Reason;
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
  kvctl del a --range '' --all
  kvctl del --all

Prints the number of deleted keys. --prefix, --range and --all delete atomically, up to 1,000,000 keys or
128 MiB of keys; beyond that, they print a warning and delete in several steps. If the history still holds
the deleted values, they also print an undo command to stderr. If the values exceed the history's size
limit (1 GiB or more by default), they warn that the delete is final and has dropped all earlier history.

As a safeguard, an empty prefix or a range with an empty KEY or END requires --all or a confirmation.
Exits with 2 if it cannot ask for one.
JSON keys: succeeded, deleted, mod_revision, cluster_id, node_id, leader_id, term, revision; without
mod_revision and leader_id for several keys.";

/// The error if --all accompanies a delete that needs no confirmation.
pub const ALL_IS_MISPLACED: &str =
    "--all deletes all keys, or an open range; remove it to delete one key, a prefix or another range";

const DELETE_IS_FINAL: &str = "\
warning: this delete is final, and the earlier history of all other keys is gone too: the deleted values \
exceed the history's size limit (--history-bytes-max of kvd), or the history is off";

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
    let prefix = common_prefix(&request);
    let range = parts::delete(context, request).await?;
    let json = DelJson {
        succeeded: true,
        deleted: range.response.deleted.cast_unsigned(),
        mod_revision: None,
        header: range.response.header.into(),
    };
    context
        .progress
        .set(format!("{} keys were deleted", json.deleted));
    show(context, &json)?;
    if json.deleted > 0 {
        print_undo(context, &[prefix], range.first_revision).await;
    }
    Ok(())
}

/// Prints the command that undoes the delete of each prefix at `revision`, or a warning if the history no
/// longer has the values. Prints nothing for keys that the user may not read.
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
                let keys = if prefix.is_empty() {
                    "ALL keys"
                } else {
                    "the prefix"
                };
                nezha_support::errln!("to undo this and all later writes to {keys}: {command}");
            }
            Err(error) if error.reason() == Some(Reason::RevisionCompacted) => {
                nezha_support::errln!("{DELETE_IS_FINAL}");
                break;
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
    if prefix.is_empty() {
        options += " --all";
    }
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
    // One zero byte is the first possible key, and as an end it sets no limit.
    let bound = |key: Vec<u8>| if key.is_empty() { vec![0] } else { key };
    let (key, range_end) = match end {
        _ if prefix => prefix_range(&key),
        Some(end) => (bound(key).into(), bound(end).into()),
        None => (key.into(), Default::default()),
    };
    RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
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

/// Returns the longest prefix of all keys in the range of `request`.
pub fn common_prefix(request: &DeleteRangeRequest) -> Vec<u8> {
    let covers_range = |prefix: &[u8]| match (&prefix_range(prefix).1[..], &request.range_end[..]) {
        ([0], _) => true,
        (_, [0]) => false,
        (prefix_end, range_end) => range_end <= prefix_end,
    };
    let mut prefix = request.key.to_vec();
    while !covers_range(&prefix) {
        prefix.pop();
    }
    prefix
}

/// Returns the request that deletes the keys which `selected` selects.
pub fn delete_request(selected: RangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: selected.key,
        range_end: selected.range_end,
        prev_kv: false,
    }
}
