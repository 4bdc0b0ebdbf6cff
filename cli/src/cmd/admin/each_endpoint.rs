//! Output of the commands that send one request to each endpoint.

use futures::future::join_all;
use nezha_client::ClientError;
use serde::Serialize;
use serde_json::{Value, json};

use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, cause};
use crate::output::{format_table, print, print_json_list, print_line};

/// The outcome of a command on one endpoint.
pub struct Outcome {
    /// A JSON object with the keys of the command.
    pub fields: Value,
    /// Text of the result, or the cause of the error.
    pub text: String,
    pub error: Option<CliError>,
}

impl Outcome {
    /// Returns the outcome of a request. The JSON key `key` has its result, or null after an error.
    pub fn of<T: Serialize>(
        key: &str,
        result: Result<T, ClientError>,
        text: impl Fn(&T) -> String,
    ) -> Outcome {
        Outcome {
            fields: json!({ key: result.as_ref().ok() }),
            text: result.as_ref().map_or_else(cause, text),
            error: result.err().map(CliError::from),
        }
    }
}

#[derive(Serialize)]
struct OutcomeJson<'a> {
    endpoint: &'a str,
    #[serde(flatten)]
    fields: &'a Value,
    error: Option<&'a str>,
}

/// Runs `call` for all endpoints at once, and prints the outcomes. Returns the first error.
pub async fn print_each(context: &Context, call: impl AsyncFn(&str) -> Outcome) -> Result<(), CliError> {
    let outcomes = join_all(context.endpoints.iter().map(|endpoint| call(endpoint))).await;
    let each = context.endpoints.iter().zip(&outcomes);
    let format = context.plain_format();
    match format {
        Format::Json | Format::Jsonl => {
            let items = each.map(|(endpoint, outcome)| OutcomeJson {
                endpoint,
                fields: &outcome.fields,
                error: outcome.error.is_some().then_some(&outcome.text),
            });
            print_json_list(format, &Vec::from_iter(items))?;
        }
        Format::Table => {
            let rows = each.map(|(endpoint, outcome)| match outcome.error {
                None => vec![endpoint.clone(), outcome.text.clone(), "-".into()],
                Some(_) => vec![endpoint.clone(), "-".into(), outcome.text.clone()],
            });
            print(format_table(format, &["ENDPOINT", "RESULT", "ERROR"], rows.collect()).as_bytes())?;
        }
        Format::Simple => {
            for (endpoint, outcome) in each {
                match &outcome.error {
                    None => print_line(&format!("{endpoint}: {}", outcome.text))?,
                    Some(error) => nezha_support::errln!("{error}"),
                }
            }
        }
    }
    let first_error = outcomes.into_iter().find_map(|outcome| outcome.error);
    first_error.map_or(Ok(()), |error| Err(CliError::Reported(error.exit())))
}
