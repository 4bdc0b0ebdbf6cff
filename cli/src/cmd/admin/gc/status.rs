use std::collections::BTreeSet;

use nezha_api::v1::{GcLevel, GcStatusResponse, ResponseHeader};
use nezha_client::{Client, ClientError};
use nezha_support::time::format_time;
use serde::Serialize;

use super::{format, verdict};
use crate::args::Format;
use crate::cmd::admin::each_endpoint::Scope;
use crate::context::Context;
use crate::error::{CliError, cause};
use crate::output::{HeaderJson, format_bytes, format_table, print, print_json_list};
use crate::terminal::wrap;

/// Shown by `kvctl gc status --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl gc status
  kvctl gc status --cluster
  kvctl gc status --details
  kvctl gc status -w json

Each member runs GC on its own, so this command reports on the given endpoints; add --cluster for all
members. The first line says whether GC is healthy there, or names the most serious problem.

Columns:
  DATA     log and value files, including the output that a running job has yet to write
  LIVE     the current values in these files
  HISTORY  the old values that they keep for the history
  GARBAGE  the space that GC could free
  PINNED   files that GC may not delete yet, because they are needed by a long reader (read), by an
           outgoing snapshot (snapshot), by Raft or a lagging follower (log), or by a continuous backup,
           even for an hour after it has stopped (backup), or because they contain a corrupt live value
           (corruption, see `kvctl status`)
  INDEX    the index, which stores the keys and small values

--details splits DATA by level. New writes go to the active log segment. Level 0 holds the sealed log
segments, level 1 sorted runs, level 2 merged runs, and level 3 old values that GC has copied. A row marked
incoming shows what the running job has yet to write to that level. The notes say why GC copies or waits: it
copies a file once its garbage, and the credit that scans have earned for sorting it, pay for that. Space is
normal, urgent (GC takes priority over clients), or delayed (the leader slows puts to GC's pace).

Exits with 0 if all endpoints responded, otherwise with 3, 4 or 5 for the first error.
JSON keys of a member: endpoint, error, name, automatic, paused, requested, levels (level, files,
bytes, live_bytes, history_bytes, garbage_bytes), file_bytes, live_bytes, index_bytes,
active_bytes, space_amplification, job (null, or reason, input_bytes, read_bytes,
inputs, output_level, copy_bytes, copied_bytes, elapsed_ms, bytes_per_second), pins (file, bytes,
reason), jobs_finished, bytes_copied, files_deleted, last_error, run_error, cluster_id, node_id,
leader_id, term, revision, space (state, limit_bytes, pinned_garbage_bytes, disk_free_bytes,
disk_reserve_bytes, disk_low, writes_delayed, writes_rejected), debt (l0_bytes, l0_bytes_max, overlap,
overlap_max, unpaid_bytes, credit_bytes, garbage_percent), history (null while it is off, or
oldest_revision, start, bytes, bytes_max, value_bytes); only the first two if it does not respond.
Unlike LIVE, live_bytes includes the history.
jsonl prints one member per line.";

const MEMBER_HEADER: [&str; 8] = [
    "NODE", "GC", "DATA", "LIVE", "HISTORY", "GARBAGE", "PINNED", "INDEX",
];
const LEVEL_HEADER: [&str; 7] = ["NODE", "LEVEL", "FILES", "BYTES", "LIVE", "HISTORY", "GARBAGE"];
const PIN_HEADER: [&str; 4] = ["NODE", "PINNED FILE", "BYTES", "REASON"];

/// The table lists at most this many pinned files; JSON lists them all.
const PINS_SHOWN_MAX: usize = 10;

struct EndpointGcStatus {
    endpoint: String,
    result: Result<(ResponseHeader, GcStatusResponse), ClientError>,
}

#[derive(Serialize)]
struct GcStatusJson<'a> {
    endpoint: &'a str,
    error: Option<String>,
    #[serde(flatten)]
    status: Option<StatusJson<'a>>,
    #[serde(flatten)]
    header: Option<HeaderJson>,
}

#[derive(Serialize)]
struct StatusJson<'a> {
    #[serde(flatten)]
    response: &'a GcStatusResponse,
    space_amplification: Option<f64>,
    history: Option<HistoryJson>,
}

#[derive(Serialize)]
struct HistoryJson {
    oldest_revision: u64,
    start: String,
    bytes: u64,
    bytes_max: u64,
    value_bytes: u64,
}

/// Prints the GC status of all endpoints.
pub async fn run(context: &Context, scope: Scope, details: bool) -> Result<(), CliError> {
    let fetch = async |client: &Client, endpoint: &str| client.gc_status(endpoint).await;
    let results = scope
        .call_each(context, &context.client, fetch)
        .await?
        .into_iter();
    let endpoints = Vec::from_iter(results.map(|(endpoint, result)| EndpointGcStatus { endpoint, result }));
    let format = context.table_format();
    match format {
        Format::Json | Format::Jsonl => {
            let members: Vec<GcStatusJson> = endpoints.iter().map(GcStatusJson::from).collect();
            print_json_list(format, &members)?;
        }
        Format::Simple | Format::Table => print(text(format, &endpoints, details).as_bytes())?,
    }
    let error = endpoints.into_iter().find_map(|endpoint| endpoint.result.err());
    error.map_or(Ok(()), |error| {
        Err(CliError::Reported(CliError::from(error).exit()))
    })
}

/// Formats the verdict and a row for each member, and on request the details.
fn text(format: Format, endpoints: &[EndpointGcStatus], details: bool) -> String {
    let mut statuses = Vec::new();
    let mut failures = Vec::new();
    for EndpointGcStatus { endpoint, result } in endpoints {
        match result {
            Ok((_, status)) => statuses.push(status),
            Err(error) => failures.push((endpoint.as_str(), cause(error))),
        }
    }
    let table = |header: &[&str], rows_of: fn(&GcStatusResponse) -> Vec<Vec<String>>| {
        let rows = Vec::from_iter(statuses.iter().copied().flat_map(rows_of));
        (!rows.is_empty()).then(|| format_table(format, header, rows))
    };
    let notes = |lines_of: fn(&GcStatusResponse) -> Vec<String>| {
        statuses.iter().flat_map(move |status| {
            let lines = lines_of(status).into_iter();
            lines.map(|line| wrap(&format!("{}: {line}", status.name)) + "\n")
        })
    };
    let verdict = verdict::lines(&statuses, failures);
    let mut text = String::from_iter(verdict.iter().map(|line| wrap(line) + "\n"));
    text.extend(table(&MEMBER_HEADER, |status| vec![member_row(status)]));
    text.extend(notes(format::summary));
    if details {
        text.extend(table(&LEVEL_HEADER, level_rows));
        text.extend(notes(format::details));
        text.extend(table(&PIN_HEADER, pin_rows));
    }
    text
}

fn member_row(status: &GcStatusResponse) -> Vec<String> {
    let pinned = if status.pins.is_empty() {
        "-".into()
    } else {
        let bytes = format_bytes(status.pins.iter().map(|pin| pin.bytes).sum());
        let reasons = BTreeSet::from_iter(status.pins.iter().map(|pin| pin.reason.as_str()));
        format!("{bytes} ({})", Vec::from_iter(reasons).join(", "))
    };
    vec![
        status.name.clone(),
        format::activity(status).into(),
        format_bytes(status.file_bytes),
        format_bytes(status.current_bytes()),
        format_bytes(status.history_bytes()),
        format_bytes(status.levels.iter().map(|level| level.garbage_bytes).sum()),
        pinned,
        format_bytes(status.index_bytes),
    ]
}

fn level_rows(status: &GcStatusResponse) -> Vec<Vec<String>> {
    let row = |level: &GcLevel| {
        vec![
            status.name.clone(),
            level.level.to_string(),
            level.files.to_string(),
            format_bytes(level.bytes),
            format_bytes(level.current_bytes()),
            format_bytes(level.history_bytes),
            format_bytes(level.garbage_bytes),
        ]
    };
    let unfinished = |name: &str, bytes: u64| {
        let bytes = format_bytes(bytes);
        Vec::from([&status.name, name, "-", &bytes, "-", "-", "-"].map(str::to_owned))
    };
    let mut rows = vec![unfinished("active", status.active_bytes())];
    for level in &status.levels {
        rows.push(row(level));
        if let bytes @ 1.. = status.incoming_bytes(level.level) {
            rows.push(unfinished(&format!("{} incoming", level.level), bytes));
        }
    }
    rows
}

fn pin_rows(status: &GcStatusResponse) -> Vec<Vec<String>> {
    let (shown, rest) = status.pins.split_at(status.pins.len().min(PINS_SHOWN_MAX));
    let row = |file: String, bytes: u64, reason: &str| {
        vec![status.name.clone(), file, format_bytes(bytes), reason.into()]
    };
    let mut rows: Vec<Vec<String>> = shown
        .iter()
        .map(|pin| row(pin.file.clone(), pin.bytes, &pin.reason))
        .collect();
    if !rest.is_empty() {
        let bytes = rest.iter().fold(0, |sum: u64, pin| sum.saturating_add(pin.bytes));
        rows.push(row(format!("and {} more", rest.len()), bytes, "-"));
    }
    rows
}

impl<'a> From<&'a EndpointGcStatus> for GcStatusJson<'a> {
    fn from(endpoint: &'a EndpointGcStatus) -> GcStatusJson<'a> {
        let result = endpoint.result.as_ref();
        GcStatusJson {
            endpoint: &endpoint.endpoint,
            error: result.err().map(cause),
            status: result.ok().map(|(_, status)| status.into()),
            header: result.ok().map(|(header, _)| header.into()),
        }
    }
}

impl<'a> From<&'a GcStatusResponse> for StatusJson<'a> {
    fn from(status: &'a GcStatusResponse) -> StatusJson<'a> {
        let history = status.history.filter(|history| history.bytes_max > 0);
        StatusJson {
            response: status,
            space_amplification: format::space_amplification(status),
            history: history.map(|history| HistoryJson {
                oldest_revision: history.oldest_revision,
                start: format_time(history.start_ms),
                bytes: history.bytes,
                bytes_max: history.bytes_max,
                value_bytes: history.value_bytes,
            }),
        }
    }
}
