//! `kvctl load`: writes the rows of a file.
//!
//! The transactions within a page of rows run concurrently. To make sure that a key's last row still wins, a
//! page contains each key only once, and starts only after the previous page has been written.

mod batch;
mod rows;

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fs::OpenOptions;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use nezha_api::errors::Reason;
use nezha_api::v1::{PutRequest, put_request};
use nezha_client::{Client, ClientError, ClientOptions};
use nezha_support::errln;
use serde::Serialize;

use super::TXN_OPS_DEFAULT;
use super::expired::{ExpiredArgs, OldDeadlines};
use crate::context::Context;
use crate::error::{CliError, Exit, exit_of};
use crate::output::{format_bytes, progress_bar, show};
use batch::{CONCURRENT_LEASES, is_key_error, pair_bytes, write_first};
use rows::{InputRow, Rows};

const EXAMPLES: &str = r#"Examples:
  kvctl scan user/ -w jsonl > users.jsonl && kvctl load users.jsonl
  echo '{"key":"greeting","value":"hello"}' | kvctl load -

Each line is a JSON object with key and value, optionally key_encoding and value_encoding, and at most one of
lease, deadline and ttl (seconds, or a text such as "5m"). The revisions and the version that scan prints are
allowed, but the keys get new ones; any other field is an error. Existing keys are overwritten, and if a key
appears twice, its last row wins.

Rows whose deadline has passed count as expired, and change nothing. Rows whose lease does not exist in this
cluster are skipped: all other rows are still written, and the exit code is 4.

A load is not atomic, but it writes each row only once and survives a leader failover. After an error or
Ctrl-C, it reports how many rows were written, how many have an unknown outcome, and the line to resume
from.
JSON keys: written, bytes, skipped, expired."#;

const CACHED_LEASES_MAX: usize = 100_000;

/// Arguments of `kvctl load`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LoadArgs {
    /// File with one JSON object per line, or - to read stdin
    file: PathBuf,
    /// Start at this line, to resume an interrupted load
    #[arg(overrides_with = "from_line")]
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    #[command(flatten)]
    expired: ExpiredArgs,
}

/// Counts of rows. A row that a later row of its page replaces has the outcome of that row.
#[derive(Default, Serialize)]
struct Counts {
    written: u64,
    bytes: u64,
    skipped: u64,
    expired: u64,
    #[serde(skip)]
    unknown: u64,
    /// All rows up to this line are written or skipped.
    #[serde(skip)]
    complete_lines: u64,
}

/// The rows of one key in a page.
#[derive(Default)]
struct KeyRows {
    first_line: u64,
    last_line: u64,
    rows: u64,
    bytes: u64,
}

fn count_rows(origins: &[KeyRows]) -> u64 {
    origins.iter().map(|origin| origin.rows).sum()
}

/// Loads the rows. Each error states how many of them were written.
pub async fn run(context: &Context, args: LoadArgs) -> Result<(), CliError> {
    context.progress.set("nothing was changed");
    let bar = |template, length| progress_bar(context, template, length);
    let (rows, bar) = if args.file.as_os_str() == "-" {
        (
            Rows::spawn(std::io::stdin(), args.from_line),
            bar("load: {msg}, {elapsed}", 0),
        )
    } else {
        let file = OpenOptions::new().read(true).open(&args.file);
        let file = file.map_err(CliError::io(format!("open {}", args.file.display())))?;
        let length = file.metadata().map_or(0, |metadata| metadata.len());
        let bar = bar("load: {bar:30} {msg}, {elapsed}", length);
        (Rows::spawn(bar.wrap_read(file), args.from_line), bar)
    };
    bar.enable_steady_tick(Duration::from_secs(1));
    // The client discovers the other members, so that the load continues if its endpoint fails.
    let mut options = context.options.clone();
    options.sync_interval = ClientOptions::default().sync_interval;
    let loader = Loader {
        context,
        client: Client::connect(&context.endpoints, options)?,
        bar,
        counts: RefCell::default(),
        has_ended: RefCell::default(),
    };
    loader.counts.borrow_mut().complete_lines = args.from_line - 1;
    let result = loader.write_all(rows, OldDeadlines::new(args.expired)).await;
    loader.bar.finish_and_clear();
    let counts @ Counts {
        written,
        skipped,
        expired,
        ..
    } = loader.counts.into_inner();
    if skipped > 0 {
        errln!(
            "skipped {skipped} rows whose leases do not exist; to load them as permanent keys, filter the \
             input with `jq -c 'del(.lease)'`"
        );
    }
    if expired > 0 {
        errln!(
            "the deadlines of {expired} rows have passed; to load them too, give them a new one with --ttl"
        );
    }
    result.map_err(|error| error.with_progress(&context.progress.text().unwrap_or_default()))?;
    context
        .progress
        .set(format!("the load has finished, and has written {written} rows"));
    let mut text = format!(
        "written: {written} ({}), skipped: {skipped}",
        format_bytes(counts.bytes)
    );
    if expired > 0 {
        text += &format!(", expired: {expired}");
    }
    show(context, &counts, &text)?;
    match skipped {
        0 => Ok(()),
        _ => Err(CliError::Reported(Exit::Refused)),
    }
}

struct Loader<'a> {
    context: &'a Context,
    client: Client,
    bar: ProgressBar,
    counts: RefCell<Counts>,
    /// Whether a lease no longer exists, by id.
    has_ended: RefCell<HashMap<i64, bool>>,
}

impl Loader<'_> {
    async fn write_all(&self, mut rows: Rows, mut deadlines: OldDeadlines) -> Result<(), CliError> {
        loop {
            let page = rows.next_page().await;
            let Some(last_line) = page.last().map(|row| row.line) else {
                return rows.finish();
            };
            let mut page = self.without_expired(page, &mut deadlines).await?;
            self.skip_ended_leases(&mut page).await?;
            let (pairs, origins) = deduplicate(page);
            self.update(|counts| counts.unknown = count_rows(&origins));
            let batches = pairs.chunks(TXN_OPS_DEFAULT).zip(origins.chunks(TXN_OPS_DEFAULT));
            let results = join_all(batches.map(|(pairs, origins)| self.write_batch(pairs, origins))).await;
            if let Some((origin, error)) = results.into_iter().find_map(Result::err) {
                self.update(|counts| counts.complete_lines = origin.first_line - 1);
                if !is_key_error(&error) {
                    return Err(error.into());
                }
                let exit = exit_of(&error);
                let text = format!("line {}: {error}", origin.last_line);
                return Err(CliError::Member { exit, text });
            }
            self.update(|counts| counts.complete_lines = last_line);
        }
    }

    /// Counts and removes the rows whose deadline has passed, unless they get a new TTL.
    async fn without_expired(
        &self,
        page: Vec<InputRow>,
        deadlines: &mut OldDeadlines,
    ) -> Result<Vec<InputRow>, ClientError> {
        let rows = page.len();
        let mut live = Vec::with_capacity(rows);
        for mut row in page {
            if let Some(put_request::Expiry::DeadlineMs(deadline_ms)) = row.pair.expiry {
                let Some(expiry) = deadlines.expiry(&self.client, deadline_ms).await? else {
                    continue;
                };
                row.pair.expiry = expiry.to_proto();
            }
            live.push(row);
        }
        self.update(|counts| counts.expired += (rows - live.len()) as u64);
        Ok(live)
    }

    /// Removes the rows whose leases do not exist. A refused put would still append its value to the log.
    async fn skip_ended_leases(&self, page: &mut Vec<InputRow>) -> Result<(), ClientError> {
        if self.has_ended.borrow().len() > CACHED_LEASES_MAX {
            self.has_ended.borrow_mut().clear();
        }
        let is_new = |id: &i64| *id != 0 && !self.has_ended.borrow().contains_key(id);
        let leases: HashSet<_> = page.iter().map(|row| row.pair.lease).filter(is_new).collect();
        let look_up = async |id| (id, self.client.lease_time_to_live(id, false).await);
        let mut lookups = stream::iter(leases)
            .map(look_up)
            .buffer_unordered(CONCURRENT_LEASES);
        while let Some((id, lease)) = lookups.next().await {
            self.has_ended.borrow_mut().insert(id, lease?.ttl < 0);
        }
        let skipped = page.extract_if(.., |row| self.is_expired(&row.pair)).count();
        self.update(|counts| counts.skipped += skipped as u64);
        Ok(())
    }

    fn is_expired(&self, pair: &PutRequest) -> bool {
        self.has_ended.borrow().get(&pair.lease) == Some(&true)
    }

    /// Writes pairs in their order. On failure, returns the first one whose write was not acknowledged.
    async fn write_batch<'a>(
        &self,
        mut pairs: &[PutRequest],
        mut origins: &'a [KeyRows],
    ) -> Result<(), (&'a KeyRows, ClientError)> {
        while let Some(first) = origins.first() {
            let live = pairs.iter().take_while(|pair| !self.is_expired(pair)).count();
            let result = match live {
                0 => Ok(1),
                _ => write_first(&self.client, &pairs[..live]).await,
            };
            let count = match result {
                Ok(count) => count,
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => {
                    self.has_ended.borrow_mut().insert(pairs[0].lease, true);
                    continue;
                }
                Err(error) => {
                    if !matches!(error, ClientError::OutcomeUnknown { .. }) {
                        self.update(|counts| counts.unknown -= count_rows(origins));
                    }
                    return Err((first, error));
                }
            };
            let done = &origins[..count];
            self.update(|counts| {
                counts.unknown -= count_rows(done);
                if live > 0 {
                    counts.written += count_rows(done);
                    counts.bytes += done.iter().map(|origin| origin.bytes).sum::<u64>();
                } else {
                    counts.skipped += count_rows(done);
                }
            });
            pairs = &pairs[count..];
            origins = &origins[count..];
        }
        Ok(())
    }

    /// Changes the counts, and the texts of the bar and of an early end.
    fn update(&self, change: impl FnOnce(&mut Counts)) {
        let mut counts = self.counts.borrow_mut();
        change(&mut counts);
        let written = counts.written;
        let unknown = counts.unknown;
        let line = counts.complete_lines + 1;
        self.context.progress.set(format!(
            "the load is incomplete (rows written: {written}, skipped: {}, outcome unknown: {unknown}); to \
             continue, correct any error and repeat the command with --from-line {line}",
            counts.skipped
        ));
        self.bar
            .set_message(format!("{written} rows, {}", format_bytes(counts.bytes)));
    }
}

/// Returns the last pair of each key and its rows, in the order of their first lines.
fn deduplicate(page: Vec<InputRow>) -> (Vec<PutRequest>, Vec<KeyRows>) {
    let mut positions = HashMap::with_capacity(page.len());
    let mut keys = Vec::new();
    for InputRow { pair, line } in page {
        let position = *positions.entry(pair.key.clone()).or_insert(keys.len());
        if position == keys.len() {
            keys.push((PutRequest::default(), KeyRows::default()));
            keys[position].1.first_line = line;
        }
        let (last, origin) = &mut keys[position];
        origin.last_line = line;
        origin.rows += 1;
        origin.bytes += pair_bytes(&pair) as u64;
        *last = pair;
    }
    keys.into_iter().unzip()
}
