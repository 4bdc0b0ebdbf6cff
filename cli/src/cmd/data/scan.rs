use clap::Args;
use nezha_api::errors::Reason;
use nezha_api::v1::ScanRequest;
use nezha_client::ClientError;
use nezha_support::shell;

use crate::args::Consistency;
use crate::context::Context;
use crate::error::CliError;
use crate::past::{PastArgs, last_wins};
use crate::printer::Printer;
use crate::stdout::end_if_stdout_closed;

const EXAMPLES: &str = "\
Examples:
  kvctl scan
  kvctl scan user/ --keys-only
  kvctl scan --from a --to b --reverse --limit 20
  kvctl scan user/ --revision 42
  kvctl scan -w jsonl > dump.jsonl

Streams rows from one consistent view of the store. On a terminal it stops after 100 rows unless you set
--limit; otherwise it prints them all. The simple format is one row per line, with a tab between key and
value, and with backslashes and unprintable bytes escaped. If more rows exist, stderr shows the options to
append for them.
JSON keys of a row: key, key_encoding, value, value_encoding, create_revision, mod_revision, version,
lease or deadline (if the key has one). With --keys-only, value_bytes replaces the value.";

/// Default row limit on a terminal.
const TERMINAL_LIMIT: u64 = 100;

/// Arguments of `kvctl scan`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_arg("revision", last_wins))]
pub struct ScanArgs {
    /// List only keys with this prefix
    prefix: Option<String>,
    /// Start key, inclusive
    #[arg(long, value_name = "KEY")]
    from: Option<String>,
    /// End key, exclusive
    #[arg(long, value_name = "KEY")]
    to: Option<String>,
    /// Continue after this key, which is escaped as in the output
    #[arg(long, value_name = "KEY", overrides_with = "after")]
    after: Option<String>,
    /// List keys in descending order
    #[arg(long)]
    reverse: bool,
    /// Maximum number of rows, or 0 for no limit
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Print only keys, without reading values
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    past: PastArgs,
    /// Read consistency
    #[arg(long, value_enum, default_value_t)]
    consistency: Consistency,
}

/// Prints a range as it arrives.
pub async fn run(context: &Context, args: ScanArgs) -> Result<(), CliError> {
    let limit = match args.limit {
        Some(limit) => limit,
        None if context.stdout_is_terminal => TERMINAL_LIMIT,
        None => 0,
    };
    let decode = |text: &Option<String>| context.key(text.as_deref().unwrap_or_default());
    let revision = args.past.revision(context).await?;
    let after = context
        .encoding
        .of_output()
        .decode(args.after.as_deref().unwrap_or_default());
    let request = ScanRequest {
        revision,
        prefix: decode(&args.prefix)?.into(),
        start: decode(&args.from)?.into(),
        end: decode(&args.to)?.into(),
        resume_key: after.map_err(CliError::Usage)?.into(),
        reverse: args.reverse,
        limit_rows: limit,
        keys_only: args.keys_only,
        consistency: nezha_api::v1::Consistency::from(args.consistency).into(),
        ..ScanRequest::default()
    };
    let mut scan = context.client.scan(request);
    let mut printer = Printer::new(context, args.keys_only);
    let mut last_key = None;
    let result = loop {
        match scan.next().await {
            Ok(Some(row)) => {
                printer.row(&row)?;
                // Print received rows before waiting for more.
                if scan.buffered() == 0 {
                    printer.flush()?;
                    end_if_stdout_closed()?;
                    let text = continuation(context, Some(scan.position().revision), &row.key);
                    context
                        .progress
                        .set(format!("more rows may exist; to continue: {text}"));
                }
                last_key = Some(row.key);
            }
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    if let Err(error) = result {
        printer.flush()?;
        if let Some(key) = &last_key {
            let is_compacted = matches!(
                error,
                ClientError::ScanInterrupted {
                    is_compacted: true,
                    ..
                }
            ) || error.reason() == Some(Reason::RevisionCompacted);
            let (hint, revision) = if is_compacted {
                ("to continue in the current state", 0)
            } else {
                ("to continue", scan.position().revision)
            };
            nezha_support::errln!("{hint}: {}", continuation(context, Some(revision), key));
        }
        return Err(error.into());
    }
    printer.finish()?;
    if let Some(key) = last_key
        && scan.more() == Some(true)
    {
        // The revision of a relative time would change.
        let past = (revision != 0).then_some(revision);
        nezha_support::errln!("more: {}", continuation(context, past, &key));
    }
    Ok(())
}

/// Returns the options that continue the scan after `last`, when they are appended to the command.
fn continuation(context: &Context, revision: Option<u64>, last: &[u8]) -> String {
    let after = shell::option("after", &shell::quote(&context.encoding.encode(last)));
    match revision {
        Some(revision) => format!("{after} --revision {revision}"),
        None => after,
    }
}
