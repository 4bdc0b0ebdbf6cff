//! `kvctl txn`: runs a transaction written in etcdctl's text format.

mod line;
mod request;
mod text;

use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::response_op::Response;
use nezha_api::etcd::{DeleteRangeRequest, KeyValue, RequestOp, ResponseOp};
use nezha_api::v1::Row;
use serde::Serialize;

use super::del::hint::print_undo;
use crate::args::Format;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::error::CliError;
use crate::output::{HeaderJson, RowJson, metadata, print_json, print_line};
use crate::printer::Printer;
use crate::stdout::keep_exit_code;

const EXAMPLES: &str = "\
Examples:
  printf 'create(\"lock\") = \"0\"\\n\\nput lock me\\n\\nget lock\\n' | kvctl txn
  kvctl txn --file rename.txn -w json

The input format is the same as for `etcdctl txn`. It consists of three lists separated by blank lines:
the comparisons, the requests to run if all of them are true, and the requests to run otherwise:
  # Rename user/1 to user/2, if user/1 has not changed.
  mod(\"user/1\") = \"17\"
  version(\"user/2\") = \"0\"

  put user/2 \"Ada Lovelace\"
  del user/1

  get --prefix user/

A list may be empty. To catch a stray blank line, kvctl changes nothing and exits with 2 if the last list
has requests, and either there is no comparison, or all are true and their list of requests is empty.

A comparison tests a key's version, create, mod, value or lease with =, !=, < or >. A key that does not
exist has version 0.
Requests:
  put KEY VALUE   --lease ID, --prev-kv, --ignore-value, --ignore-lease,
                  --base64 (of key and value)
  del KEY [END]   --prefix, --from-key, --prev-kv, --all
  get KEY [END]   --prefix, --from-key, --keys-only, --count-only, --limit N,
                  --rev N, --order ORDER, --sort-by FIELD, --consistency l|s,
                  --{min,max}-{create,mod}-rev N
Unlike in etcdctl, deleting all keys or an open-ended range requires --all. Quote strings that contain
spaces; double quotes allow Go escapes such as \\n, \\xNN and \\\".

Prints SUCCESS or FAILURE, a blank line, and the result of each request, with rows as in `kvctl scan`.
Unlike etcdctl, it exits with 1 if a comparison was false, in which case the second list of requests has
run. For each deleted prefix or range whose values are still in the history, it prints an undo command to
stderr.
JSON keys: succeeded, responses, cluster_id, node_id, term, revision; of a response: request, rows (of get,
or with --prev-kv), count (with --count-only), deleted (of del).";

/// A stray blank line after the comparisons has the same effect as an empty list on purpose.
const NO_REQUEST_RAN: &str = "no request has run: the comparisons are true, but the list for that case is \
    empty. Remove the second blank line after them, or if this is intended, add a request such as `get KEY`";

/// Arguments of `kvctl txn`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct TxnArgs {
    /// Read the transaction from a file instead of stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Prompt for each list, and run after the third blank line [default: if stdin is a terminal]
    #[arg(short, long, conflicts_with = "file")]
    interactive: bool,
}

#[derive(Serialize)]
struct TxnJson {
    succeeded: bool,
    responses: Vec<ResponseJson>,
    #[serde(flatten)]
    header: HeaderJson,
}

#[derive(Serialize)]
struct ResponseJson {
    #[serde(flatten)]
    summary: Summary,
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<Vec<RowJson>>,
}

/// The result of one request.
struct RequestResult {
    summary: Summary,
    /// `None` if the request did not ask for rows.
    rows: Option<Vec<KeyValue>>,
    keys_only: bool,
}

/// The result of a request without its rows.
#[derive(Serialize)]
#[serde(tag = "request", rename_all = "lowercase")]
enum Summary {
    Get,
    #[serde(rename = "get")]
    Count {
        count: i64,
    },
    Put,
    Del {
        deleted: i64,
        /// The request, if it has deleted keys of a range.
        #[serde(skip)]
        range: Option<DeleteRangeRequest>,
    },
}

/// Runs a transaction.
pub async fn run(context: &Context, args: TxnArgs) -> Result<(), CliError> {
    context
        .progress
        .set("the transaction was not read to its end, and did not run");
    let (name, input) = match &args.file {
        Some(path) => (path.display().to_string(), nezha_client::text::read_file(path)),
        None if args.interactive || io::stdin().is_terminal() => ("stdin".to_owned(), ask_for_lists()),
        None => ("stdin".to_owned(), nezha_client::text::read(io::stdin())),
    };
    let input = input.map_err(CliError::io(format!("read {name}")))?;
    context.progress.clear();
    let request = text::parse(&input).map_err(|error| CliError::Usage(format!("{name}: {error}")))?;
    let response = context.client.txn(request.clone()).await?;
    context.progress.set("the transaction has run");
    let succeeded = response.succeeded;
    if succeeded && request.success.is_empty() && !request.failure.is_empty() {
        return Err(CliError::Usage(format!("{name}: {NO_REQUEST_RAN}")));
    }
    let revision = response.header.map_or(0, |header| header.revision);
    let requests = if succeeded {
        request.success
    } else {
        request.failure
    };
    let is_get = |each: &RequestOp| matches!(each.request, Some(Request::RequestRange(_)));
    if !succeeded || !requests.iter().all(is_get) {
        keep_exit_code();
    }
    let pairs = requests.into_iter().zip(response.responses);
    let results = Vec::from_iter(pairs.filter_map(RequestResult::new));
    let ranges = Vec::from_iter(results.iter().filter_map(|result| match &result.summary {
        Summary::Del { range, .. } => range.clone(),
        _ => None,
    }));
    match context.plain_format() {
        format @ (Format::Json | Format::Jsonl) => {
            let responses = results
                .into_iter()
                .map(|result| result.into_json(context.encoding));
            let json = TxnJson {
                succeeded,
                responses: responses.collect(),
                header: response.header.into(),
            };
            print_json(format, &json)?;
        }
        Format::Simple | Format::Table => print_text(context, succeeded, results)?,
    }
    print_undo(context, &ranges, revision.cast_unsigned()).await;
    if succeeded {
        Ok(())
    } else {
        Err(CliError::ConditionNotMet(
            "condition not met: a comparison is false".into(),
        ))
    }
}

/// Reads the three lists from stdin, each after a prompt.
fn ask_for_lists() -> io::Result<String> {
    let mut stdin = nezha_client::text::stream(io::stdin());
    let mut input = String::new();
    for list in ["comparisons", "requests if all are true", "requests otherwise"] {
        nezha_support::errln!("{list} (a blank line ends the list):");
        loop {
            let start = input.len();
            if stdin.read_line(&mut input)? == 0 {
                return Ok(input);
            }
            if input[start..].trim_ascii().is_empty() {
                break;
            }
        }
    }
    Ok(input)
}

impl RequestResult {
    fn new((request, response): (RequestOp, ResponseOp)) -> Option<RequestResult> {
        let request = request.request?;
        let keys_only = matches!(&request, Request::RequestRange(get) if get.keys_only);
        let (summary, rows) = match (request, response.response?) {
            (Request::RequestRange(get), Response::ResponseRange(response)) if get.count_only => {
                let count = response.count;
                (Summary::Count { count }, None)
            }
            (_, Response::ResponseRange(response)) => (Summary::Get, Some(response.kvs)),
            (Request::RequestPut(put), Response::ResponsePut(response)) => (
                Summary::Put,
                put.prev_kv.then(|| Vec::from_iter(response.prev_kv)),
            ),
            (Request::RequestDeleteRange(del), Response::ResponseDeleteRange(response)) => {
                let deleted = response.deleted;
                let range = (deleted > 0 && !del.range_end.is_empty()).then(|| del.clone());
                (
                    Summary::Del { deleted, range },
                    del.prev_kv.then_some(response.prev_kvs),
                )
            }
            // The input cannot contain nested transactions.
            _ => return None,
        };
        Some(RequestResult {
            summary,
            rows,
            keys_only,
        })
    }

    fn into_json(self, encoding: Encoding) -> ResponseJson {
        let to_json = |pair| RowJson::new(encoding, &row(pair), self.keys_only);
        ResponseJson {
            summary: self.summary,
            rows: self.rows.map(|rows| rows.into_iter().map(to_json).collect()),
        }
    }
}

fn print_text(context: &Context, succeeded: bool, results: Vec<RequestResult>) -> Result<(), CliError> {
    print_line(if succeeded { "SUCCESS" } else { "FAILURE" })?;
    for result in results {
        print_line("")?;
        match result.summary {
            Summary::Get => {}
            Summary::Put => print_line("OK")?,
            Summary::Count { count } | Summary::Del { deleted: count, .. } => print_line(&count.to_string())?,
        }
        let mut printer = Printer::new(context, result.keys_only);
        for pair in result.rows.unwrap_or_default() {
            printer.row(&row(pair))?;
        }
        printer.flush()?;
    }
    Ok(())
}

fn row(pair: KeyValue) -> Row {
    Row {
        metadata: Some(metadata(&pair)),
        key: pair.key,
        value: pair.value,
    }
}
