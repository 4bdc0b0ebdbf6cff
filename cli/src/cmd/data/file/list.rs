use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use nezha_client::Client;
use nezha_client::files::FolderEntry;
use nezha_support::time::format_time;
use serde::Serialize;

use crate::context::Context;
use crate::error::CliError;
use crate::output::{KeyJson, format_bytes};
use crate::printer::Printer;
use crate::stdout::end_if_stdout_closed;

const EXAMPLES: &str = "\
Examples:
  kvctl file ls
  kvctl file ls models/
  kvctl file ls --recursive models/ -w jsonl

Prints the time of the write, the size and the name of each file. Other keys are left out, but their folders
are listed.
JSON keys of a row: key (the name), key_encoding, is_folder, size, written, revision.";

/// Arguments of `kvctl file ls`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ListArgs {
    /// List only names with this prefix; end it with a slash to look into a folder
    prefix: Option<String>,
    /// List the files in the folders instead of the folders
    #[arg(long, short)]
    recursive: bool,
}

#[derive(Serialize)]
struct EntryJson {
    #[serde(flatten)]
    key: KeyJson,
    is_folder: bool,
    size: Option<u64>,
    written: Option<String>,
    revision: Option<u64>,
}

pub async fn run(context: &Context, client: &Client, args: ListArgs) -> Result<(), CliError> {
    let prefix = context.key(&args.prefix.unwrap_or_default())?;
    let mut entries = if args.recursive {
        client.list_files(prefix).map_ok(FolderEntry::File).boxed()
    } else {
        stream::iter(client.list_folder(prefix).await?).map(Ok).boxed()
    };
    let mut printer = Printer::new(context, true);
    while let Some(entry) = entries.try_next().await? {
        print_entry(context, &mut printer, &entry)?;
        end_if_stdout_closed()?;
    }
    printer.finish()
}

fn print_entry(context: &Context, printer: &mut Printer, entry: &FolderEntry) -> Result<(), CliError> {
    let (name, file) = match entry {
        FolderEntry::File(file) => (&file.name, Some(file)),
        FolderEntry::Folder(name) => (name, None),
    };
    let written = file.map(|file| format_time(file.written_ms));
    let size = file.map(|file| format_bytes(file.size)).unwrap_or_default();
    let line = format!(
        "{:24} {size:>9}  {}",
        written.as_deref().unwrap_or_default(),
        context.encoding.encode(name)
    );
    printer.line(&line, || EntryJson {
        key: KeyJson::new(context.encoding, name),
        is_folder: file.is_none(),
        size: file.map(|file| file.size),
        written,
        revision: file.map(|file| file.revision),
    })
}
