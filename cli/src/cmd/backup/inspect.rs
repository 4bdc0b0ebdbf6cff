//! `kvctl backup list` and `kvctl backup verify`. They need no cluster.

use nezha_api::time::format_time;
use nezha_api::v1::LogPosition;
use nezha_backup::{Catalog, Item, Target};
use serde::Serialize;

use super::ByteProgress;
use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{cluster_id, format_bytes, format_table, print, print_json_list, show};

/// A row of the list.
#[derive(Serialize)]
struct Period {
    state: &'static str,
    cluster_id: String,
    from_time: String,
    to_time: String,
    from_revision: u64,
    to_revision: u64,
    bytes: u64,
}

impl Period {
    fn new(state: &'static str, from: &LogPosition, to: &LogPosition, bytes: u64) -> Period {
        Period {
            state,
            cluster_id: cluster_id(from.cluster_id),
            from_time: format_time(from.time_ms),
            to_time: format_time(to.time_ms),
            from_revision: from.revision,
            to_revision: to.revision,
            bytes,
        }
    }
}

/// Returns the spans and the gaps between them, oldest first.
fn periods(catalog: &Catalog) -> Vec<Period> {
    let mut spans = catalog.spans();
    spans.sort_by_key(|span| span.start().time_ms);
    let (mut periods, mut listed_until) = (Vec::new(), None::<&LogPosition>);
    for (position, span) in spans.iter().enumerate() {
        let (start, mut end) = (span.start(), span.last().end());
        if let Some(before) = listed_until.filter(|before| before.time_ms < start.time_ms) {
            periods.push(Period::new("gap", before, start, 0));
        }
        periods.push(Period::new("restorable", start, end, span.bytes()));
        if span.is_broken {
            // The chain is unusable up to its next snapshot, or else up to its last file.
            let later = spans[position + 1..].iter().map(|later| later.snapshots[0]);
            let mut files = later.chain(catalog.files().iter().rev());
            let until = files.find(|file| file.header.chain == span.last().header.chain);
            end = until.map_or(end, |file| file.end());
            periods.push(Period::new("missing files", span.last().end(), end, 0));
        }
        listed_until = listed_until
            .filter(|before| before.time_ms > end.time_ms)
            .or(Some(end));
    }
    if let Some((before, end)) = listed_until.zip(catalog.end_without_snapshot()) {
        periods.push(Period::new("gap", before, end.end(), 0));
    }
    periods
}

/// Prints the periods that can be restored, and the gaps.
pub async fn list(context: &Context, target: &Target) -> Result<(), CliError> {
    let catalog = Catalog::read(target).await?;
    catalog
        .bad_files()
        .for_each(|error| nezha_api::errln!("warning: {error}"));
    let (periods, format) = (periods(&catalog), context.table_format());
    if matches!(format, Format::Json | Format::Jsonl) {
        return print_json_list(format, &periods);
    }
    let rows = periods.into_iter().map(|period| {
        let mut row = vec![period.state.to_owned(), period.from_time, period.to_time];
        if period.bytes > 0 {
            let revisions = format!("{} to {}", period.from_revision, period.to_revision);
            row.extend([revisions, format_bytes(period.bytes), period.cluster_id]);
        }
        row
    });
    let header = ["STATE", "FROM", "TO", "REVISIONS", "SIZE", "CLUSTER"];
    print(format_table(format, &header, rows.collect()).as_bytes())
}

/// Reads all files, and prints each problem.
pub async fn verify(context: &Context, target: &Target) -> Result<(), CliError> {
    let catalog = Catalog::read(target).await?;
    let (mut problems, files) = (catalog.missing_files(), catalog.files());
    problems.extend(catalog.bad_files());
    let (mut count, mut bytes) = (0, 0);
    let mut progress = ByteProgress::new(context, "verifying", files.iter().map(|file| file.bytes).sum());
    let mut items = target.read(files.to_vec());
    for file in files {
        loop {
            match items
                .recv()
                .await
                .expect("each file ends with an item or an error")
            {
                Ok(Item::Data { offset, .. }) => progress.set(bytes + offset),
                Ok(Item::End { .. }) => {
                    (count, bytes) = (count + 1, bytes + file.bytes);
                    break;
                }
                Err(error) if error.is_deleted() => break,
                Err(error) if error.is_corruption() => break problems.push(error),
                Err(error) => return Err(error.into()),
            }
        }
    }
    drop(progress);
    if !problems.is_empty() {
        problems.iter().for_each(|problem| nezha_api::errln!("{problem}"));
        nezha_api::errln!(
            "Next: replace these files from a copy. Otherwise remove corrupt files and restart `kvctl backup \
             run`; the missing period is then reported until the retention has passed"
        );
        return Err(CliError::Reported(Exit::Corruption));
    }
    let text = match count {
        1 => format!("1 file ({}) is intact", format_bytes(bytes)),
        count => format!("{count} files ({}) are intact", format_bytes(bytes)),
    };
    show(
        context,
        &serde_json::json!({ "files": count, "bytes": bytes }),
        &text,
    )
}
