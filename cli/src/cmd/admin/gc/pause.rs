use futures::future::join_all;
use serde::Serialize;

use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, cause};
use crate::output::{format_table, print, print_json_list, print_line};

/// Shown by `kvctl gc pause --help`.
pub const PAUSE_EXAMPLES: &str = "\
Examples:
  kvctl gc pause
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 gc pause

Pauses gc on each endpoint, including the running job, until `kvctl gc resume` or a restart.
Exits with 0 if all endpoints succeeded, otherwise with 3, 4 or 5 for the first error.
JSON keys: endpoint, paused (null if unknown), error.";

/// Shown by `kvctl gc resume --help`.
pub const RESUME_EXAMPLES: &str = "\
Examples:
  kvctl gc resume
  kvctl gc resume && kvctl gc run --wait

Resumes gc on each endpoint after `kvctl gc pause`.
Exits with 0 if all endpoints succeeded, otherwise with 3, 4 or 5 for the first error.
JSON keys: endpoint, paused (null if unknown), error.";

#[derive(Serialize)]
struct PauseJson<'a> {
    endpoint: &'a str,
    paused: Option<bool>,
    error: Option<String>,
}

/// Pauses or resumes gc on all endpoints.
pub async fn set_paused(context: &Context, paused: bool) -> Result<(), CliError> {
    let request = async |endpoint: &String| {
        if paused {
            context.client.gc_pause(endpoint).await
        } else {
            context.client.gc_resume(endpoint).await
        }
    };
    let results = join_all(context.endpoints.iter().map(request)).await;
    let items: Vec<PauseJson> = context
        .endpoints
        .iter()
        .zip(&results)
        .map(|(endpoint, result)| PauseJson {
            endpoint,
            paused: result.is_ok().then_some(paused),
            error: result.as_ref().err().map(cause),
        })
        .collect();
    let state = if paused { "paused" } else { "resumed" };
    let format = context.plain_format();
    match format {
        Format::Json | Format::Jsonl => print_json_list(format, &items)?,
        Format::Table => {
            let row = |item: PauseJson| {
                let state = if item.error.is_none() { state } else { "?" };
                let error = item.error.unwrap_or_else(|| "-".into());
                vec![item.endpoint.into(), state.into(), error]
            };
            let rows = items.into_iter().map(row).collect();
            print(format_table(format, &["ENDPOINT", "STATE", "ERROR"], rows).as_bytes())?;
        }
        Format::Simple => {
            for item in items.iter().filter(|item| item.error.is_none()) {
                print_line(&format!("{}: {state}", item.endpoint))?;
            }
        }
    }
    let errors = results.into_iter().filter_map(Result::err).map(CliError::from);
    first_error(format, errors)
}

/// Returns the first error. In plain text, prints the others; tables and JSON already have all of them.
pub fn first_error(format: Format, errors: impl Iterator<Item = CliError>) -> Result<(), CliError> {
    let mut result = Ok(());
    for error in errors {
        match (&result, format) {
            (Ok(()), Format::Simple) => result = Err(error),
            (Ok(()), _) => result = Err(CliError::Reported(error.exit())),
            (Err(_), Format::Simple) => nezha_api::errln!("{error}"),
            (Err(_), _) => {}
        }
    }
    result
}
