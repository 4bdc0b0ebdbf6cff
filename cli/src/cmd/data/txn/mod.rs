//! `kvctl txn`

mod text;

use std::path::PathBuf;

use clap::Args;
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::response_op::Response;
use nezha_api::etcd::{KeyValue, TxnRequest, TxnResponse};
use nezha_api::prefix_range;
use nezha_api::v1::Row;
use serde::Serialize;

use super::del::{print_undo, selects_all};
use super::scan::Printer;
use crate::args::Format;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::error::CliError;
use crate::output::{HeaderJson, RowJson, metadata, print_json, print_line};

const EXAMPLES: &str = "\
Examples:
  printf 'create(\"lock\") = \"0\"\\n\\nput lock me\\n\\nget lock\\n' | kvctl txn
  kvctl txn --file rename.txn -w json

The text is that of `etcdctl txn`: comparisons, a blank line, requests to run if all comparisons are true,
a blank line, and requests to run otherwise. Each list may be empty:
  # Rename user/1 to user/2, if user/1 has not changed.
  mod(\"user/1\") = \"17\"
  version(\"user/2\") = \"0\"

  put user/2 \"Ada Lovelace\"
  del user/1

  get --prefix user/

Comparisons: version, create, mod, value or lease of a key, with =, !=, < or >. An absent key has
version 0.
Requests: put [--base64] KEY VALUE [--lease ID], get KEY, del KEY. get and del accept --prefix or
--range END. Only `del --all` deletes all keys. With --base64, key and value are in base64.
Strings with spaces need quotes. Double quotes allow \\n, \\r, \\t, \\0, \\xNN, \\\" and \\\\.

Prints SUCCESS or FAILURE, and after a blank line the result of each request. Exits with 1 if a
comparison is false; the second list of requests has then run.
For each deleted prefix, prints a command to stderr that reverts it, if the history has the values.
JSON keys: succeeded, responses (request, and rows of get or deleted of del), cluster_id, node_id, term,
revision.";

/// Arguments of `kvctl txn`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct TxnArgs {
    /// Read the transaction from a file instead of stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Serialize)]
struct TxnJson {
    succeeded: bool,
    responses: Vec<ResponseJson>,
    #[serde(flatten)]
    header: HeaderJson,
}

#[derive(Serialize)]
#[serde(tag = "request", rename_all = "lowercase")]
enum ResponseJson {
    Get { rows: Vec<RowJson> },
    Put,
    Del { deleted: i64 },
}

/// Runs a transaction.
pub async fn run(context: &Context, args: TxnArgs) -> Result<(), CliError> {
    context
        .progress
        .set("the transaction was not read to its end, and did not run");
    let (name, input) = match &args.file {
        Some(path) => (path.display().to_string(), std::fs::read_to_string(path)),
        None => ("stdin".to_owned(), std::io::read_to_string(std::io::stdin())),
    };
    let input = input.map_err(CliError::io(format!("read {name}")))?;
    context.progress.clear();
    let request = text::parse(&input).map_err(|error| CliError::Usage(format!("{name}: {error}")))?;
    let response = context.client.txn(request.clone()).await?;
    context.progress.set("the transaction has run");
    let succeeded = response.succeeded;
    let revision = response.header.map_or(0, |header| header.revision);
    let prefixes = deleted_prefixes(&request, &response);
    match context.plain_format() {
        format @ (Format::Json | Format::Jsonl) => print_json(format, &to_json(context.encoding, response))?,
        Format::Simple | Format::Table => match print_text(context, response) {
            // The exit code must still show a failed comparison.
            Err(error) if error.is_broken_pipe() => {}
            printed => printed?,
        },
    }
    print_undo(context, &prefixes, revision.cast_unsigned()).await;
    if succeeded {
        Ok(())
    } else {
        Err(CliError::ConditionNotMet(
            "condition not met: a comparison is false".into(),
        ))
    }
}

/// Returns the prefixes under which the transaction has deleted keys.
fn deleted_prefixes(request: &TxnRequest, response: &TxnResponse) -> Vec<Vec<u8>> {
    let requests = if response.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let mut prefixes = Vec::new();
    for (request, response) in requests.iter().zip(&response.responses) {
        if let Some(Request::RequestDeleteRange(request)) = &request.request
            && let Some(Response::ResponseDeleteRange(response)) = &response.response
        {
            let prefix = if selects_all(request) {
                &[][..]
            } else {
                &request.key[..]
            };
            if response.deleted > 0 && prefix_range(prefix).1 == request.range_end {
                prefixes.push(prefix.to_vec());
            }
        }
    }
    prefixes
}

fn print_text(context: &Context, response: TxnResponse) -> Result<(), CliError> {
    print_line(if response.succeeded { "SUCCESS" } else { "FAILURE" })?;
    for response in response.responses {
        print_line("")?;
        match response.response {
            Some(Response::ResponseRange(range)) => {
                let mut printer = Printer::new(context, false);
                for pair in range.kvs {
                    printer.row(&row(pair))?;
                }
                printer.flush()?;
            }
            Some(Response::ResponsePut(_)) => print_line("OK")?,
            Some(Response::ResponseDeleteRange(response)) => print_line(&response.deleted.to_string())?,
            // The input cannot contain nested transactions.
            Some(Response::ResponseTxn(_)) | None => {}
        }
    }
    Ok(())
}

fn to_json(encoding: Encoding, response: TxnResponse) -> TxnJson {
    let rows = |pairs: Vec<KeyValue>| {
        let rows = pairs.into_iter().map(row);
        rows.map(|row| RowJson::new(encoding, &row, false)).collect()
    };
    let responses = response.responses.into_iter();
    let responses = responses.filter_map(|response| match response.response? {
        Response::ResponseRange(range) => Some(ResponseJson::Get {
            rows: rows(range.kvs),
        }),
        Response::ResponsePut(_) => Some(ResponseJson::Put),
        Response::ResponseDeleteRange(response) => Some(ResponseJson::Del {
            deleted: response.deleted,
        }),
        Response::ResponseTxn(_) => None,
    });
    TxnJson {
        succeeded: response.succeeded,
        responses: responses.collect(),
        header: response.header.into(),
    }
}

fn row(pair: KeyValue) -> Row {
    Row {
        metadata: Some(metadata(&pair)),
        key: pair.key,
        value: pair.value,
    }
}
