use clap::Args;
use serde_json::json;

use super::changes::{ChangesArgs, KeyDiff, PrefixDiff};
use crate::args::Format;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{end_if_stdout_closed, print, print_line, progress_bar};
use crate::terminal::wrap;

const EXAMPLES: &str = "\
Examples:
  kvctl diff user/ --at '10 minutes ago'
  kvctl diff '' --revision 42 -w jsonl

Lists the keys that were added, modified or deleted since then, in key order. A key counts as modified if
a put has changed its value, lease or deadline. The simple format is the kind of change, a tab, and the key.
Exits with 0 whether or not anything changed.
JSON keys of a change: change, key, key_encoding, old_mod_revision, mod_revision; null if absent.";

/// Arguments of `kvctl diff`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DiffArgs {
    #[command(flatten)]
    changes: ChangesArgs,
}

/// Prints the changes as it finds them.
pub async fn run(context: &Context, args: DiffArgs) -> Result<(), CliError> {
    let changes = PrefixDiff::select(context, &args.changes).await?;
    let bar = progress_bar(context, "diff: {pos} keys compared, {elapsed}", 0);
    let mut is_first = true;
    let show = async |change| {
        end_if_stdout_closed()?;
        let text = format_change(context, &change, std::mem::take(&mut is_first));
        if context.stdout_is_terminal {
            bar.suspend(|| print(text.as_bytes()))
        } else {
            print(text.as_bytes())
        }
    };
    changes.for_each(false, &bar, show).await?;
    drop(bar);
    if context.table_format() == Format::Json {
        print_line(if is_first { "[]" } else { "]" })?;
    }
    Ok(())
}

/// Returns whole lines, because the progress bar would overwrite an unfinished one.
fn format_change(context: &Context, change: &KeyDiff, is_first: bool) -> String {
    let [old, new] = [&change.old, &change.new].map(|row| Some(row.as_ref()?.metadata?.mod_revision));
    let kind = match (old, new) {
        (None, _) => "added",
        (_, None) => "deleted",
        _ => "modified",
    };
    let json = || {
        let key = context.encoding.json(&change.key);
        json!({
            "change": kind, "key": key.text, "key_encoding": key.encoding,
            "old_mod_revision": old, "mod_revision": new
        })
    };
    let key = context.encoding.encode(&change.key);
    match context.table_format() {
        Format::Simple => format!("{kind}\t{key}\n"),
        Format::Table => {
            let header = is_first.then(|| wrap("CHANGE   OLD REVISION     REVISION  KEY") + "\n");
            let [old, new] = [old, new].map(|cell| cell.map_or("-".into(), |cell| cell.to_string()));
            let row = wrap(&format!("{kind:<8} {old:>12} {new:>12}  {key}"));
            format!("{}{row}\n", header.unwrap_or_default())
        }
        Format::Json => format!("{}{}\n", if is_first { '[' } else { ',' }, json()),
        Format::Jsonl => format!("{}\n", json()),
    }
}
