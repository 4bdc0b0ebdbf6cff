use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nezha_client::files::{FileError, FileOptions, Upload, file_bytes_max};
use nezha_client::{Client, Expiry};
use walkdir::WalkDir;

use super::folder_prefix;
use super::transfer::{GROUP_BYTES, Transfer, groups};
use crate::args::ConditionArgs;
use crate::cmd::data::ttl::parse_ttl;
use crate::context::Context;
use crate::error::CliError;

const EXAMPLES: &str = "\
Examples:
  kvctl file upload weights.bin models/7
  kvctl file upload photo.jpg photos/
  tar -c logs | kvctl file upload - archive/logs.tar --ttl 30d
  kvctl file upload --recursive site www/v2

Each file is replaced atomically, but a folder as a whole is not. Stored files that the local folder lacks
stay. Empty folders are not stored. Links and special files in a folder are named and skipped, and the exit
code is then 13. The end of a pipe counts as the end of the file, even if the program that wrote to it failed.
JSON keys: files, bytes, skipped, revision (of a single file).";

const READ_BYTES: usize = 256 << 10;

/// Arguments of `kvctl file upload`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct UploadArgs {
    /// Local file or folder, or - to read stdin
    local: PathBuf,
    /// Name in the cluster; if it ends with a slash, a file's own name is appended
    name: String,
    /// Upload the files in the folder LOCAL into the folder NAME
    #[arg(long, short, conflicts_with_all = ["if_absent", "if_revision"])]
    recursive: bool,
    /// Upload what the links in the folder point to
    #[arg(long, short = 'L', requires = "recursive")]
    follow_links: bool,
    /// Delete the files after this time to live, such as 30s or 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    #[command(flatten)]
    condition: ConditionArgs,
}

/// A local file, and the name that it gets.
struct Source {
    path: PathBuf,
    name: Vec<u8>,
    /// `None` for a pipe.
    size: Option<u64>,
}

pub async fn run(context: &Context, client: &Client, args: UploadArgs) -> Result<(), CliError> {
    let name = context.key(&args.name)?;
    let options = FileOptions {
        condition: args.condition.condition(),
        expiry: args.ttl.map_or(Expiry::Never, Expiry::After),
    };
    let transfer = Transfer::new(context, "uploaded");
    if !args.recursive {
        let source = single_source(args.local, name)?;
        transfer.expect(source.size);
        let file = send(client, &source, options, &transfer).await?.commit().await?;
        transfer.add_files(1);
        return transfer.finish(Some(file.revision));
    }
    let sources = folder_sources(&args, &folder_prefix(name), &transfer)?;
    let size = |source: &Source| source.size.unwrap_or_default();
    transfer.expect(Some(sources.iter().map(size).sum()));
    let upload_group = async |group: &[Source]| {
        let mut uploads = Vec::new();
        for source in group {
            uploads.push(send(client, source, options, &transfer).await?);
        }
        transfer.add_files(client.commit_uploads(uploads).await?.len());
        Ok(())
    };
    transfer
        .copy_groups(groups(&sources, GROUP_BYTES, size), upload_group)
        .await?;
    transfer.finish(None)
}

impl Source {
    /// Checks the size before anything is sent.
    fn new(path: PathBuf, name: Vec<u8>, size: Option<u64>) -> Result<Source, FileError> {
        let limit = file_bytes_max(&name);
        if size.is_some_and(|size| size > limit) {
            let name = name.into();
            return Err(FileError::TooLarge { name, limit });
        }
        Ok(Source { path, name, size })
    }

    fn open(&self) -> io::Result<Box<dyn Read>> {
        if is_stdin(&self.path) {
            return Ok(Box::new(io::stdin()));
        }
        Ok(Box::new(File::options().read(true).open(&self.path)?))
    }
}

fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn cannot_read(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    CliError::io(format!("read {}", path.display()))
}

fn single_source(path: PathBuf, mut name: Vec<u8>) -> Result<Source, CliError> {
    let usage = |text: &str| Err(CliError::Usage(text.into()));
    if is_stdin(&path) {
        if name.ends_with(b"/") {
            return usage("stdin has no name of its own, so NAME must not end with a slash");
        }
        return Ok(Source::new(path, name, None)?);
    }
    let metadata = path.metadata().map_err(cannot_read(&path))?;
    if metadata.is_dir() {
        return usage("this is a folder: add --recursive to upload the files in it");
    }
    if name.ends_with(b"/") {
        name.extend(path.file_name().unwrap_or_default().as_bytes());
    }
    let size = metadata.is_file().then_some(metadata.len());
    Ok(Source::new(path, name, size)?)
}

fn folder_sources(
    args: &UploadArgs,
    prefix: &[u8],
    transfer: &Transfer<'_>,
) -> Result<Vec<Source>, CliError> {
    let folder = &args.local;
    if !folder.metadata().map_err(cannot_read(folder))?.is_dir() {
        return Err(CliError::Usage("this is not a folder: omit --recursive".into()));
    }
    let mut sources = Vec::new();
    for entry in WalkDir::new(folder)
        .min_depth(1)
        .follow_links(args.follow_links)
        .sort_by_file_name()
    {
        let unreadable = |error: walkdir::Error| cannot_read(folder)(error.into());
        let entry = entry.map_err(unreadable)?;
        let metadata = entry.metadata().map_err(unreadable)?;
        let relative = entry
            .path()
            .strip_prefix(folder)
            .expect("the walk stays in its folder");
        let relative = relative.as_os_str().as_bytes();
        if metadata.is_file() {
            let name = [prefix, relative].concat();
            sources.push(Source::new(entry.into_path(), name, Some(metadata.len()))?);
        } else if metadata.is_symlink() {
            transfer.skip(
                relative,
                "it is a link; add --follow-links to upload what it points to",
            );
        } else if !metadata.is_dir() {
            transfer.skip(relative, "it is not a regular file");
        }
    }
    Ok(sources)
}

/// Sends a file, and returns its upload for the commit. Reading blocks only this thread, not the pieces.
async fn send(
    client: &Client,
    source: &Source,
    options: FileOptions,
    transfer: &Transfer<'_>,
) -> Result<Upload, CliError> {
    let content = source.open().map_err(cannot_read(&source.path))?;
    let mut content = BufReader::with_capacity(READ_BYTES, content);
    let mut upload = client.upload(&source.name, options).await?;
    loop {
        let chunk = content.fill_buf().map_err(cannot_read(&source.path))?;
        let length = chunk.len();
        if length == 0 {
            return Ok(upload);
        }
        upload.write(chunk).await?;
        content.consume(length);
        transfer.add_bytes(length);
    }
}
