use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::Args;
use futures::TryStreamExt;
use futures::future::try_join_all;
use nezha_client::Client;
use nezha_client::files::FileInfo;

use super::transfer::{GROUP_BYTES, Transfer, groups};
use super::{empty_folder, existing_file, folder_prefix};
use crate::context::Context;
use crate::destination::Destination;
use crate::error::CliError;
use crate::stdout::{end_if_stdout_closed, print_raw};

const EXAMPLES: &str = "\
Examples:
  kvctl file download models/7 weights.bin
  kvctl file download photos/cat.jpg .
  kvctl file download archive/logs.tar - | tar -x
  kvctl file download --recursive www/v2 site

A local file gets its name only when it is complete, and only you can read it. Exits with 1 if there is no
such file. In a folder, a file is named and skipped if its name would lead out of the folder or through a
link, or if no local file can have it. The exit code is then 13.
JSON keys: files, bytes, skipped, revision (of a single file).";

/// Arguments of `kvctl file download`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DownloadArgs {
    /// Name in the cluster
    name: String,
    /// Local file or folder, or - to write to stdout
    local: PathBuf,
    /// Download the files in the folder NAME into the folder LOCAL
    #[arg(long, short)]
    recursive: bool,
}

pub async fn run(context: &Context, client: &Client, args: DownloadArgs) -> Result<(), CliError> {
    let name = context.key(&args.name)?;
    let usage = |text: &str| Err(CliError::Usage(text.into()));
    let is_stdout = args.local.as_os_str() == "-";
    if is_stdout && args.recursive {
        return usage("a folder cannot go to stdout: name a local folder");
    }
    if is_stdout && context.stdout_is_terminal {
        return usage(
            "a file may contain control characters, and stdout is a terminal: add a pipe, such as | less",
        );
    }
    let transfer = Transfer::new(context, "downloaded");
    if args.recursive {
        download_folder(context, client, &folder_prefix(name), &args.local, &transfer).await?;
        return transfer.finish(None);
    }
    let file = existing_file(client, &name).await?;
    transfer.expect(Some(file.size));
    if is_stdout {
        context.progress.set("the output is incomplete");
        let print = |chunk: &[u8]| print_raw(chunk).and_then(|()| end_if_stdout_closed());
        return copy(client, &file, &transfer, print).await;
    }
    let is_folder = args.local.is_dir() || args.local.as_os_str().as_bytes().ends_with(b"/");
    let destination = if is_folder {
        let own_name = name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        place_in(&args.local, own_name).and_then(|path| Destination::replacing(path, &context.progress))
    } else {
        Destination::following_links(&args.local, &context.progress)
    };
    let destination = destination.map_err(cannot_write(&args.local))?;
    save(client, &file, destination, &args.local, &transfer).await?;
    transfer.finish(Some(file.revision))
}

async fn download_folder(
    context: &Context,
    client: &Client,
    prefix: &[u8],
    folder: &Path,
    transfer: &Transfer<'_>,
) -> Result<(), CliError> {
    let files: Vec<FileInfo> = client.list_files(prefix.to_vec()).try_collect().await?;
    if files.is_empty() {
        return Err(empty_folder());
    }
    std::fs::create_dir_all(folder).map_err(cannot_write(folder))?;
    // All folders come first, so that of the files `a` and `a/b`, it is always `a` that has no place.
    let relative = |file: &FileInfo| file.name.slice(prefix.len()..);
    for file in &files {
        let _ = place_in(folder, &relative(file));
    }
    let mut placed = Vec::new();
    for file in files {
        match place_in(folder, &relative(&file)) {
            Ok(path) => placed.push((file, path)),
            Err(error) => transfer.skip(&file.name, error),
        }
    }
    let size = |(file, _): &(FileInfo, PathBuf)| file.size;
    transfer.expect(Some(placed.iter().map(size).sum()));
    let download = async |(file, path): &(FileInfo, PathBuf)| {
        let destination = Destination::replacing(path.clone(), &context.progress);
        save(
            client,
            file,
            destination.map_err(cannot_write(path))?,
            path,
            transfer,
        )
        .await
    };
    let download_group =
        async |group: &[(FileInfo, PathBuf)]| try_join_all(group.iter().map(&download)).await.map(drop);
    transfer
        .copy_groups(groups(&placed, GROUP_BYTES, size), download_group)
        .await
}

/// Returns the path of a stored name in `folder`, and creates the folders on the way. Nothing in the name can
/// lead elsewhere.
fn place_in(folder: &Path, name: &[u8]) -> io::Result<PathBuf> {
    let parts = Vec::from_iter(name.split(|byte| *byte == b'/'));
    if parts.iter().any(|part| matches!(*part, b"" | b"." | b"..")) {
        return Err(io::Error::other("a part of its name is empty, `.` or `..`"));
    }
    let mut path = folder.to_owned();
    for (index, part) in parts.iter().enumerate() {
        path.push(OsStr::from_bytes(part));
        let is_folder = index + 1 < parts.len();
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() == is_folder => {}
            Ok(_) if is_folder => {
                return Err(io::Error::other("a file or a link is in the place of its folder"));
            }
            Ok(_) => return Err(io::Error::other("a folder is in its place")),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) if is_folder => std::fs::create_dir(&path)?,
            Err(_) => {}
        }
    }
    Ok(path)
}

fn cannot_write(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    CliError::io(format!("write {}", path.display()))
}

async fn save(
    client: &Client,
    file: &FileInfo,
    mut destination: Destination,
    path: &Path,
    transfer: &Transfer<'_>,
) -> Result<(), CliError> {
    copy(client, file, transfer, |chunk| {
        destination.write_all(chunk).map_err(cannot_write(path))
    })
    .await?;
    // The syncs of many small files can share their trips to the disk.
    let finished = tokio::task::spawn_blocking(|| destination.finish()).await;
    finished
        .unwrap_or_else(|panic| Err(panic.into()))
        .map_err(cannot_write(path))?;
    transfer.add_files(1);
    Ok(())
}

async fn copy(
    client: &Client,
    file: &FileInfo,
    transfer: &Transfer<'_>,
    mut write: impl FnMut(&[u8]) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut chunks = client.read_file(file, ..);
    while let Some(chunk) = chunks.try_next().await? {
        write(&chunk)?;
        transfer.add_bytes(chunk.len());
    }
    Ok(())
}
