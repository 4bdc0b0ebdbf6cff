//! What uploads and downloads share: groups of files, the progress and the result.

use std::cell::Cell;

use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use nezha_client::files::UPLOADS_PER_COMMIT_MAX;
use nezha_support::errln;
use serde_json::json;

use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{format_bytes, progress_bar, show};

/// A group of files ends once it has this size. Together with [`GROUPS_IN_FLIGHT`], this bounds the memory.
pub(super) const GROUP_BYTES: u64 = 4 << 20;
const GROUPS_IN_FLIGHT: usize = 4;

/// Splits files into groups that one batch can hold. A group ends with the file that makes it reach `bytes`.
pub(super) fn groups<T>(files: &[T], bytes: u64, size: impl Fn(&T) -> u64) -> Vec<&[T]> {
    let mut group_bytes = 0;
    let mut group_files = 0;
    let ends_group = |file: &T| {
        group_bytes += size(file);
        group_files += 1;
        let is_full = group_bytes >= bytes || group_files == UPLOADS_PER_COMMIT_MAX;
        if is_full {
            group_bytes = 0;
            group_files = 0;
        }
        is_full
    };
    files.split_inclusive(ends_group).collect()
}

/// An upload or a download of any number of files.
pub(super) struct Transfer<'a> {
    context: &'a Context,
    /// `uploaded` or `downloaded`.
    verb: &'static str,
    bar: ProgressBar,
    files: Cell<u64>,
    skipped: Cell<u64>,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(context: &'a Context, verb: &'static str) -> Self {
        let template = "{bytes} of {total_bytes} {wide_bar} {bytes_per_sec}, {eta} left";
        let transfer = Self {
            context,
            verb,
            bar: progress_bar(context, template, 0),
            files: Cell::new(0),
            skipped: Cell::new(0),
        };
        transfer.add_files(0);
        transfer
    }

    /// Sets the total for the progress bar, if it is known.
    pub(super) fn expect(&self, bytes: Option<u64>) {
        match bytes {
            Some(bytes) => self.bar.set_length(bytes),
            None => {
                let style = indicatif::ProgressStyle::with_template("{bytes}, {bytes_per_sec}");
                self.bar.set_style(style.expect("the template is valid"));
            }
        }
    }

    pub(super) fn add_bytes(&self, bytes: usize) {
        self.bar.inc(bytes as u64);
    }

    pub(super) fn add_files(&self, count: usize) {
        let files = self.files.get() + count as u64;
        self.files.set(files);
        let text = format!(
            "{files} files were {}, and each other one is whole or unchanged",
            self.verb
        );
        self.context.progress.set(text);
    }

    pub(super) fn skip(&self, name: &[u8], cause: impl std::fmt::Display) {
        self.skipped.set(self.skipped.get() + 1);
        self.bar
            .suspend(|| errln!("skipped {}: {cause}", self.context.encoding.encode(name)));
    }

    /// Copies several groups at a time. An error says how far the transfer got.
    pub(super) async fn copy_groups<T>(
        &self,
        groups: Vec<&[T]>,
        copy: impl AsyncFn(&[T]) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let copying = stream::iter(groups)
            .map(|group| copy(group))
            .buffer_unordered(GROUPS_IN_FLIGHT);
        let copied: Result<(), CliError> = copying.try_collect().await;
        copied.map_err(|error| error.with_progress(&self.context.progress.text().unwrap_or_default()))
    }

    /// Prints the result. `revision` is that of a single file.
    pub(super) fn finish(self, revision: Option<u64>) -> Result<(), CliError> {
        let files = self.files.get();
        let bytes = self.bar.position();
        let skipped = self.skipped.get();
        drop(self.bar);
        let json = json!({ "files": files, "bytes": bytes, "skipped": skipped, "revision": revision });
        let plural = if files == 1 { "" } else { "s" };
        show(
            self.context,
            &json,
            &format!("{} {files} file{plural}, {}", self.verb, format_bytes(bytes)),
        )?;
        if skipped > 0 {
            let exit = Exit::TargetChanged;
            let text = format!("skipped: {skipped}");
            return Err(CliError::Member { exit, text });
        }
        Ok(())
    }
}
