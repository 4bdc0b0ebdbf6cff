//! Runs the commands that act on each endpoint, or on each member, and prints their outcomes.

use clap::Args;
use futures::future::join_all;
use nezha_client::{Client, ClientError};
use serde::Serialize;
use serde_json::{Value, json};

use super::members::members;
use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, cause};
use crate::output::{format_table, print, print_json_list, print_line};

/// Number of calls made to detect a load balancer, which shows as a second member behind one endpoint.
const BALANCER_PROBES: usize = 2;

/// The members on which a command acts.
#[derive(Debug, Args)]
pub struct Scope {
    /// Act on every member, not just --endpoints
    #[arg(long)]
    cluster: bool,
}

impl Scope {
    /// Runs `call` for all endpoints or members at once, and returns each endpoint with its result. `call`
    /// receives a clone of `client` that stays with one member.
    pub async fn call_each<T>(
        &self,
        context: &Context,
        client: &Client,
        call: impl AsyncFn(&Client, &str) -> T,
    ) -> Result<Vec<(String, T)>, ClientError> {
        if self.cluster {
            let (_, routes) = members(context, client).await?;
            let calls = routes.into_iter().map(async |member| {
                let result = call(&member.client(client), &member.endpoint).await;
                (member.endpoint, result)
            });
            return Ok(join_all(calls).await);
        }
        let calls = context.endpoints.iter().map(async |endpoint| {
            let member = client.for_first_responder();
            let result = call(&member, endpoint).await;
            if let Some(id) = member.member_id() {
                report_balancer(client, endpoint, id).await;
            }
            (endpoint.clone(), result)
        });
        Ok(join_all(calls).await)
    }
}

/// Prints a hint if `endpoint` also leads to other members than `id`. Otherwise `gc resume` could miss the
/// member of `gc pause` unnoticed.
async fn report_balancer(client: &Client, endpoint: &str, id: u64) {
    for _ in 0..BALANCER_PROBES {
        let Ok((header, members)) = client.member_list_from(endpoint).await else {
            return;
        };
        if header.node_id != id
            && let Some(member) = members.iter().find(|member| member.id == id)
        {
            let name = &member.name;
            nezha_support::errln!(
                "{endpoint} leads to several members, and only {name} was called; add --cluster for all"
            );
            return;
        }
    }
}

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

/// Prints the outcome of each endpoint. Returns the first error.
pub fn print_each(context: &Context, outcomes: Vec<(String, Outcome)>) -> Result<(), CliError> {
    let each = outcomes.iter();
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
            let has_success = outcomes.iter().any(|(_, outcome)| outcome.error.is_none());
            for (endpoint, outcome) in each {
                match &outcome.error {
                    None => print_line(&format!("{endpoint}: {}", outcome.text))?,
                    // The whole error would say that nothing was changed.
                    Some(CliError::Client(_)) if has_success => {
                        nezha_support::errln!("{endpoint}: failed: {}", outcome.text);
                    }
                    Some(error) => nezha_support::errln!("{error}"),
                }
            }
        }
    }
    let first_error = outcomes.into_iter().find_map(|(_, outcome)| outcome.error);
    first_error.map_or(Ok(()), |error| Err(CliError::Reported(error.exit())))
}
