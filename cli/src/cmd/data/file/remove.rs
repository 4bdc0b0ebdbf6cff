use clap::Args;
use futures::TryStreamExt;
use nezha_client::files::{FileError, FileInfo, key_prefix};
use nezha_client::{Client, ClientError};
use prost::bytes::Bytes;
use serde_json::json;

use super::transfer::groups;
use super::{empty_folder, folder_prefix, not_found};
use crate::cmd::data::del::range::{delete_request, select};
use crate::cmd::data::del::tally::Tally;
use crate::context::Context;
use crate::error::CliError;
use crate::output::show;

const EXAMPLES: &str = "\
Examples:
  kvctl file rm models/7
  kvctl file rm --recursive www/v1

Prints the number of removed files, or exits with 1 if there are none. Each file is removed atomically, and
other keys in a folder stay. The command that restores the files goes to stderr.
JSON keys: removed.";

/// One request removes files of about this size, so that their 10,000 pieces delay other writes only briefly.
const PART_BYTES: u64 = 10 << 30;

/// Arguments of `kvctl file rm`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RemoveArgs {
    /// Name of the file or folder
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    /// Remove the files in the folder NAME
    #[arg(long, short)]
    recursive: bool,
}

pub async fn run(context: &Context, client: &Client, args: RemoveArgs) -> Result<(), CliError> {
    let name = context.key(&args.name)?;
    let (prefix, parts) = if args.recursive {
        let prefix = folder_prefix(name);
        let parts = folder_parts(client, &prefix).await?;
        (prefix, parts)
    } else {
        match client.stat_file(&name).await {
            Ok(Some(_)) | Err(FileError::UnknownLayout { .. }) => {}
            Ok(None) => return Err(not_found()),
            Err(error) => return Err(error.into()),
        }
        (key_prefix(&name).into(), vec![vec![name.into()]])
    };
    let mut tally = Tally::new(delete_request(select(prefix, true, None)));
    for names in &parts {
        let _in_flight = context.progress.delay_exit().await;
        match client.delete_files(names).await {
            Ok(result) => tally.add(context, result.deleted, result.header.revision).await,
            Err(error) => {
                let is_unknown = matches!(error, FileError::Client(ClientError::OutcomeUnknown { .. }));
                tally.report(context, if is_unknown { ", and perhaps more" } else { "" });
                return Err(CliError::from(error).with_progress(&context.progress.text().unwrap_or_default()));
            }
        }
    }
    let removed: usize = parts.iter().map(Vec::len).sum();
    let shown = show(context, &json!({ "removed": removed }), &removed.to_string());
    tally.print_undo();
    shown
}

/// Returns the names in a folder, split into requests. They ascend, as the undo requires.
async fn folder_parts(client: &Client, prefix: &[u8]) -> Result<Vec<Vec<Bytes>>, CliError> {
    let files: Vec<FileInfo> = client.list_files(prefix.to_vec()).try_collect().await?;
    if files.is_empty() {
        return Err(empty_folder());
    }
    let names = |group: &[FileInfo]| group.iter().map(|file| file.name.clone()).collect();
    Ok(groups(&files, PART_BYTES, |file| file.size)
        .into_iter()
        .map(names)
        .collect())
}
