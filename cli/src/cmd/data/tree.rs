//! `kvctl ls` and `kvctl du`: show one level of the key hierarchy.

use clap::Args;
use nezha_api::v1::{self, Child, ListChildrenRequest};
use nezha_status::usage::Usage;
use serde::Serialize;
use serde_json::json;

use crate::args::{Consistency, Format};
use crate::context::Context;
use crate::error::CliError;
use crate::output::{KeyJson, format_bytes, format_table, print, print_json, progress_bar};
use crate::printer::Printer;
use crate::stdout::end_if_stdout_closed;

pub const LS_EXAMPLES: &str = "\
Examples:
  kvctl ls
  kvctl ls /registry/pods/
  kvctl ls user: --delimiter :

Lists keys like files in a directory: each key is cut at the first delimiter after PREFIX, and each result
is printed once, in key order. No values are read. A long listing may include writes made while it was
running.
JSON keys of a row: key, key_encoding, is_prefix.";

pub const DU_EXAMPLES: &str = "\
Examples:
  kvctl du
  kvctl du /registry/ --limit 5

Shows where the data is: the rows of `kvctl ls` with their sizes, largest first, and a total. No values
are read. Sizes count current keys and values only; for the space used on disk, run `kvctl gc status`.
JSON keys: keys, bytes, children (their number), largest (with key, key_encoding, is_prefix, keys, bytes).";

/// Arguments of `kvctl ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    /// List only keys with this prefix, which usually ends with the delimiter
    prefix: Option<String>,
    /// Byte that separates the levels of a key, encoded like a key [default: /]
    #[arg(long, short, value_name = "BYTE")]
    delimiter: Option<String>,
    /// Read consistency
    #[arg(long, value_enum, default_value_t)]
    consistency: Consistency,
}

/// Arguments of `kvctl du`.
#[derive(Debug, Args)]
pub struct DuArgs {
    #[command(flatten)]
    level: LsArgs,
    /// Maximum number of rows, or 0 for no limit; the rest are summed in one extra row
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
}

#[derive(Serialize)]
struct ChildJson {
    #[serde(flatten)]
    key: KeyJson,
    is_prefix: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
}

fn child_json(context: &Context, child: &Child) -> ChildJson {
    let (keys, bytes) = (child.keys > 0).then_some((child.keys, child.bytes)).unzip();
    ChildJson {
        key: KeyJson::new(context.encoding, &child.key),
        is_prefix: child.is_prefix,
        keys,
        bytes,
    }
}

/// Prints the children of a prefix as they arrive.
pub async fn ls(context: &Context, args: LsArgs) -> Result<(), CliError> {
    let mut printer = Printer::new(context, true);
    let print_page = |page: Vec<Child>| {
        for child in page {
            printer.key(&child.key, || child_json(context, &child))?;
        }
        printer.flush()?;
        end_if_stdout_closed()
    };
    for_each_page(context, args, false, print_page).await?;
    printer.finish()
}

/// Prints the largest children of a prefix, and the total.
pub async fn du(context: &Context, args: DuArgs) -> Result<(), CliError> {
    let mut usage = Usage::new(if args.limit == 0 { usize::MAX } else { args.limit });
    let bar = progress_bar(context, "du: {pos} keys, {elapsed}", 0);
    let add_page = |page| {
        usage.add(page);
        bar.set_position(usage.keys);
        Ok(())
    };
    for_each_page(context, args.level, true, add_page).await?;
    drop(bar);
    let keys = usage.keys;
    let bytes = usage.bytes;
    let children = usage.children;
    let largest = usage.into_largest();
    let format = context.table_format();
    if matches!(format, Format::Json | Format::Jsonl) {
        let largest = Vec::from_iter(largest.iter().map(|child| child_json(context, child)));
        let json = json!({ "keys": keys, "bytes": bytes, "children": children, "largest": largest });
        return print_json(format, &json);
    }
    if children == 1 && largest[0].is_prefix {
        let (encoding, mut prefix) = context.encoding.for_shell(&largest[0].key);
        if encoding != context.encoding {
            prefix += &format!(" (with --encoding {})", encoding.name());
        }
        nezha_support::errln!("all keys start with {prefix}; use this prefix to see the next level");
    }
    let row = |size: u64, keys: u64, name: String| {
        let share = format!("{:.1}%", 100.0 * size as f64 / bytes.max(1) as f64);
        vec![format_bytes(size), share, keys.to_string(), name]
    };
    let mut rows = Vec::new();
    let mut other_bytes = bytes;
    let mut other_keys = keys;
    for child in &largest {
        rows.push(row(child.bytes, child.keys, context.encoding.encode(&child.key)));
        other_bytes -= child.bytes;
        other_keys -= child.keys;
    }
    if let others @ 1.. = children - largest.len() as u64 {
        rows.push(row(other_bytes, other_keys, format!("({others} more)")));
    }
    rows.push(row(bytes, keys, "(total)".into()));
    print(format_table(format, &["SIZE", "SHARE", "KEYS", "PREFIX OR KEY"], rows).as_bytes())
}

async fn for_each_page(
    context: &Context,
    args: LsArgs,
    sizes: bool,
    mut visit: impl FnMut(Vec<Child>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let delimiter = args.delimiter.map_or(Ok(vec![b'/']), |text| context.key(&text))?;
    if delimiter.len() != 1 {
        let text = format!("invalid --delimiter: {} bytes, expected 1", delimiter.len());
        return Err(CliError::Usage(text));
    }
    let mut request = ListChildrenRequest {
        prefix: context.key(&args.prefix.unwrap_or_default())?.into(),
        delimiter: delimiter.into(),
        sizes,
        consistency: v1::Consistency::from(args.consistency).into(),
        ..ListChildrenRequest::default()
    };
    loop {
        let page = context.client.list_children(request.clone()).await?;
        visit(page.children)?;
        if page.next_key.is_empty() {
            return Ok(());
        }
        request.start = page.next_key;
    }
}
