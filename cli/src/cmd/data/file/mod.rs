//! `kvctl file`: copies, lists and removes files of any size.

mod download;
mod list;
mod remove;
mod transfer;
mod upload;

use clap::Subcommand;
use nezha_client::files::{FileError, FileInfo};
use nezha_client::{Client, ClientOptions};

use crate::context::Context;
use crate::error::{CliError, Exit};

pub const EXAMPLES: &str = "\
Examples:
  kvctl file upload weights.bin models/7
  kvctl file download models/7 weights.bin
  kvctl file upload --recursive photos albums/2026
  kvctl file ls albums/
  kvctl file rm models/7

A file is stored in pieces, and replaced atomically. Its name is any key without a zero byte. `kvctl get` and
`put` do not see files, but `du`, the history and backups do.";

/// Subcommands of `kvctl file`.
#[derive(Debug, Subcommand)]
pub enum FileCommand {
    /// Copy a local file, a folder or stdin to the cluster
    Upload(upload::UploadArgs),
    /// Copy a file or a folder from the cluster
    Download(download::DownloadArgs),
    /// List files with their sizes and times
    Ls(list::ListArgs),
    /// Remove a file or a folder, and print the command that undoes this
    Rm(remove::RemoveArgs),
}

impl FileCommand {
    pub fn writes(&self) -> bool {
        matches!(self, FileCommand::Upload(_) | FileCommand::Rm(_))
    }
}

pub async fn run(context: &Context, command: FileCommand) -> Result<(), CliError> {
    let options = ClientOptions {
        pipelined: true,
        // A transfer may last for hours, and should survive the loss of its only endpoint.
        sync_interval: ClientOptions::default().sync_interval,
        ..context.options.clone()
    };
    let client = Client::connect(&context.endpoints, options)?;
    match command {
        FileCommand::Upload(args) => upload::run(context, &client, args).await,
        FileCommand::Download(args) => download::run(context, &client, args).await,
        FileCommand::Ls(args) => list::run(context, &client, args).await,
        FileCommand::Rm(args) => remove::run(context, &client, args).await,
    }
}

/// Returns the prefix of the files in a folder. An empty name is the root.
fn folder_prefix(mut name: Vec<u8>) -> Vec<u8> {
    if !name.is_empty() && !name.ends_with(b"/") {
        name.push(b'/');
    }
    name
}

async fn existing_file(client: &Client, name: &[u8]) -> Result<FileInfo, CliError> {
    client.stat_file(name).await?.ok_or_else(not_found)
}

fn not_found() -> CliError {
    CliError::ConditionNotMet("file not found; for a folder, add --recursive".into())
}

fn empty_folder() -> CliError {
    CliError::ConditionNotMet("the folder has no files; for a single file, omit --recursive".into())
}

impl From<FileError> for CliError {
    fn from(error: FileError) -> CliError {
        let exit = match error {
            FileError::Client(error) => return CliError::Client(error),
            FileError::ConditionNotMet { .. } => Exit::ConditionNotMet,
            FileError::Content(_) | FileError::InvalidName { .. } => Exit::Usage,
            FileError::Damaged { .. } | FileError::UnknownLayout { .. } => Exit::Corruption,
            _ => Exit::Refused,
        };
        let text = error.to_string();
        CliError::Member { exit, text }
    }
}
