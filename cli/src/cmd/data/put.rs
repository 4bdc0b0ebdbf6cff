use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures::future::select_ok;
use nezha_api::VALUE_BYTES_CEILING;
use nezha_api::errors::STORE_IN_PIECES;
use nezha_client::{Condition, Expiry};
use serde::Serialize;

use super::lease::parse_id;
use super::ttl::parse_ttl;
use crate::args::{ConditionArgs, Format};
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{HeaderJson, format_bytes, format_table, lease_id, print, print_json, print_line};

const EXAMPLES: &str = "\
Examples:
  kvctl put greeting hello
  kvctl put photo --file photo.jpg
  date | kvctl put now -
  kvctl put --literal -- \"$key\" \"$text\"
  kvctl put lock me --if-absent
  kvctl put counter 2 --if-revision 17
  kvctl put session/7 alice --ttl 30s
  kvctl put session/7 bob --keep-ttl
  kvctl put session/7 alice --lease 694d77aa9e38260f

Prints OK. Without --ttl, --keep-ttl or --lease, the key no longer expires. `kvctl ttl` shows or changes the
time that it has left.
JSON keys: succeeded, mod_revision, lease (with --lease), cluster_id, node_id, leader_id, term, revision.";

/// Arguments of `kvctl put`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct PutArgs {
    /// Key, 1 byte to 8KiB
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// Value, or - to read stdin
    #[arg(allow_hyphen_values = true, required_unless_present = "file")]
    value: Option<String>,
    /// Read the value from this file, byte for byte
    #[arg(long, value_name = "FILE", conflicts_with_all = ["value", "literal"])]
    file: Option<PathBuf>,
    /// Write VALUE as it is, even if it is - or starts with @
    #[arg(long)]
    literal: bool,
    /// Attach the key to this lease, so that it is deleted when the lease expires or is revoked
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    lease: Option<i64>,
    /// Delete the key after this time to live, such as 30s or 5m, rounded up to seconds
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, conflicts_with = "lease")]
    ttl: Option<Duration>,
    /// Keep the deadline or the lease that the key has
    #[arg(long, conflicts_with_all = ["lease", "ttl"])]
    keep_ttl: bool,
    #[command(flatten)]
    condition: ConditionArgs,
}

#[derive(Serialize)]
struct PutJson {
    succeeded: bool,
    mod_revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(flatten)]
    header: HeaderJson,
}

/// Writes one key.
pub async fn run(context: &Context, args: PutArgs) -> Result<(), CliError> {
    let key = context.key(&args.key)?;
    context
        .progress
        .set("the value was not read to its end, and nothing was written");
    let value = read_value(&args)?;
    context.progress.clear();
    if value.len() > VALUE_BYTES_CEILING {
        return Err(value_too_large(context).await);
    }
    let condition = args.condition.condition();
    let client = &context.client;
    let lease = args.lease.unwrap_or(0);
    let result = match args.ttl {
        Some(ttl) => {
            client
                .put_with_expiry(key, value, condition, Expiry::After(ttl))
                .await?
        }
        None if args.keep_ttl => client.put_keeping_expiry(key, value, condition).await?,
        None => client.put_with_lease(key, value, condition, lease).await?,
    };
    context
        .progress
        .set("the write has completed, but not its output");
    let lease = (result.succeeded && lease != 0).then(|| lease_id(lease));
    match context.plain_format() {
        Format::Json | Format::Jsonl => {
            let json = PutJson {
                succeeded: result.succeeded,
                mod_revision: result.mod_revision,
                lease,
                header: (&result.header).into(),
            };
            print_json(context.plain_format(), &json)?;
        }
        Format::Table => {
            let row = vec![
                result.succeeded.to_string(),
                result.mod_revision.to_string(),
                lease.unwrap_or_else(|| "-".into()),
            ];
            print(format_table(Format::Table, &["SUCCEEDED", "REVISION", "LEASE"], vec![row]).as_bytes())?;
        }
        Format::Simple if result.succeeded => print_line("OK")?,
        Format::Simple => {}
    }
    if result.succeeded {
        Ok(())
    } else {
        Err(condition_not_met(condition, result.mod_revision))
    }
}

/// Returns the error of a write whose condition was not met.
pub fn condition_not_met(condition: Condition, mod_revision: u64) -> CliError {
    CliError::ConditionNotMet(match (condition, mod_revision) {
        (Condition::ModRevision(_), 0) => "condition not met: the key does not exist".into(),
        (Condition::ModRevision(wanted), found) => {
            format!("condition not met: the key is at revision {found}, not {wanted}")
        }
        (_, found) => format!("condition not met: the key exists, at revision {found}"),
    })
}

fn read_value(args: &PutArgs) -> Result<Vec<u8>, CliError> {
    if let Some(path) = &args.file {
        // As one word, the option could be the text of `kvctl put KEY "$text"`.
        if std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--file=")) {
            let text = "write --file FILE as two words to read a file, or put -- before a value like this";
            return Err(CliError::Usage(text.into()));
        }
        let name = path.display().to_string();
        let file = File::options()
            .read(true)
            .open(path)
            .map_err(CliError::io(format!("open {name}")))?;
        return read_value_from(file, &name);
    }
    match args.value.as_deref().expect("clap requires a value or a file") {
        "-" if !args.literal => read_value_from(std::io::stdin().lock(), "stdin"),
        // Whoever expects curl's @FILE would store the name of the file.
        text if text.starts_with('@') && !args.literal => Err(CliError::Usage(
            "the value starts with @: use --file FILE to read a file, or add --literal to write this text"
                .into(),
        )),
        text => Ok(text.into()),
    }
}

/// Reads at most one byte more than the highest configurable limit on a value.
fn read_value_from(source: impl Read, name: &str) -> Result<Vec<u8>, CliError> {
    let mut value = Vec::new();
    source
        .take(VALUE_BYTES_CEILING as u64 + 1)
        .read_to_end(&mut value)
        .map_err(CliError::io(format!("read {name}")))?;
    Ok(value)
}

/// Returns the error for a value that no cluster accepts. It names this cluster's limit, so that the user
/// does not split the value into pieces that are still too large.
async fn value_too_large(context: &Context) -> CliError {
    let statuses = context
        .endpoints
        .iter()
        .map(|endpoint| Box::pin(context.client.status(endpoint)));
    let limit = match select_ok(statuses).await {
        Ok(((_, status), _)) => format_bytes(status.value_bytes_max),
        Err(_) => "unknown".into(),
    };
    let ceiling = format_bytes(VALUE_BYTES_CEILING as u64);
    CliError::Member {
        exit: Exit::Refused,
        text: format!(
            "value too large: more than {ceiling}, limit {limit} (--value-bytes-max); {STORE_IN_PIECES}"
        ),
    }
}
