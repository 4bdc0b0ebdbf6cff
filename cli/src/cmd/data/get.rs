use std::path::{Path, PathBuf};

use clap::Args;
use nezha_client::VersionedValue;
use serde::Serialize;

use crate::args::{Consistency, Format};
use crate::context::Context;
use crate::destination::Destination;
use crate::encoding::for_terminal;
use crate::error::CliError;
use crate::output::{
    HeaderJson, KeyJson, ValueJson, format_bytes, format_table, print, print_json, print_line,
};
use crate::past::PastArgs;
use crate::stdout::print_raw;
use crate::terminal::{format_value, is_too_long};

const EXAMPLES: &str = "\
Examples:
  kvctl get greeting
  kvctl get photo -o photo.jpg
  kvctl get greeting --with-key
  kvctl get greeting --revision 42
  kvctl get greeting --at '10 minutes ago'
  kvctl get greeting -w json
  kvctl --encoding hex get 00ff

Prints the value byte for byte, or exits with 1 if the key does not exist.

On a terminal, it adds a newline, escapes control characters, and truncates binary values over 1 KiB and
text over 64 KiB. JSON output then contains value_omitted instead of value.
JSON keys: found, key, key_encoding, value, value_encoding, create_revision, mod_revision, version,
lease or deadline (if the key has one), cluster_id, node_id, leader_id, term, revision.";

/// Arguments of `kvctl get`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct GetArgs {
    /// Key to read
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// Print the key on a line before the value
    #[arg(long)]
    with_key: bool,
    /// Write the value to this file instead of stdout; only you can read the file
    #[arg(short, long, value_name = "FILE", conflicts_with = "with_key")]
    output: Option<PathBuf>,
    /// Exit with 0 even if the key does not exist
    #[arg(long)]
    allow_missing: bool,
    #[command(flatten)]
    past: PastArgs,
    /// Read consistency
    #[arg(long, value_enum, default_value_t)]
    consistency: Consistency,
}

#[derive(Serialize)]
struct GetJson {
    found: bool,
    #[serde(flatten)]
    key: KeyJson,
    #[serde(flatten)]
    value: Option<ValueJson>,
    #[serde(flatten)]
    header: HeaderJson,
}

/// Reads one key.
pub async fn run(context: &Context, args: GetArgs) -> Result<(), CliError> {
    args.output.as_deref().map_or(Ok(()), check_file_name)?;
    let key = context.key(&args.key)?;
    let revision = args.past.revision(context).await?;
    let result = context
        .client
        .get_at(key.clone(), revision, args.consistency.into())
        .await?;
    let format = context.plain_format();
    match (&result.found, format) {
        (Some(found), _) if args.output.is_some() => {
            let path = args.output.as_deref().unwrap_or(Path::new("-"));
            write_file(context, path, &found.value)?;
        }
        (found, Format::Json | Format::Jsonl) => {
            let value = found
                .as_ref()
                .map(|found| ValueJson::new(Some(&found.value), found.metadata));
            let json = GetJson {
                found: value.is_some(),
                key: KeyJson::new(context.encoding, &key),
                value,
                header: (&result.header).into(),
            };
            print_json(format, &json)?;
        }
        (Some(found), Format::Table) => {
            let row = vec![
                context.encoding.encode(&key),
                found.metadata.mod_revision.to_string(),
                found.metadata.version.to_string(),
                format_bytes(found.value.len() as u64),
                format_value(&found.value),
            ];
            print(
                format_table(
                    format,
                    &["KEY", "REVISION", "VERSION", "SIZE", "VALUE"],
                    vec![row],
                )
                .as_bytes(),
            )?;
        }
        (Some(found), Format::Simple) => print_value(context, &args, &key, found)?,
        (None, _) => {}
    }
    match result.found {
        None if !args.allow_missing => Err(CliError::ConditionNotMet("key not found".into())),
        _ => Ok(()),
    }
}

/// Rejects the values of `-o` that mean a format or stdout in other programs.
fn check_file_name(path: &Path) -> Result<(), CliError> {
    let name = path.to_string_lossy();
    let advice = match &*name {
        "json" | "jsonl" | "table" | "simple" => format!("use `-w {name}` for this format"),
        "yaml" | "wide" => "use `-w json` or `-w table` for a format".into(),
        "-" => "omit it to write to stdout".into(),
        _ => return Ok(()),
    };
    Err(CliError::Usage(format!(
        "-o names a file: {advice}, or use `-o ./{name}` for this file"
    )))
}

fn print_value(
    context: &Context,
    args: &GetArgs,
    key: &[u8],
    found: &VersionedValue,
) -> Result<(), CliError> {
    if args.with_key {
        print(format!("{}\n", context.encoding.encode(key)).as_bytes())?;
    }
    if is_too_long(&found.value) {
        print_line(&format_value(&found.value))?;
        nezha_support::errln!("the value is too long for a terminal: use -o FILE, or a pipe");
        Ok(())
    } else if context.stdout_is_terminal {
        print_raw((for_terminal(&found.value) + "\n").as_bytes())
    } else {
        print_raw(&found.value)
    }
}

fn write_file(context: &Context, path: &Path, value: &[u8]) -> Result<(), CliError> {
    let write = || {
        let mut destination = Destination::following_links(path, &context.progress)?;
        destination.write_all(value)?;
        destination.finish()
    };
    write().map_err(CliError::io(format!("write {}", path.display())))
}
