use clap::Args;
use futures::future::join_all;
use indicatif::{MultiProgress, ProgressDrawTarget};
use nezha_api::client::{Client, ClientError};
use nezha_api::v1::GcStatusResponse;
use serde::Serialize;
use tokio::time::Instant;

use super::format;
use super::pause::first_error;
use super::wait::{GcProgress, GcRunOutcome, Waiter};
use crate::args::Format;
use crate::context::{Context, TIMEOUT};
use crate::error::{CliError, Exit, cause};
use crate::output::{format_bytes, format_table, print, print_json_list, print_line};

/// Shown by `kvctl gc run --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl gc run
  kvctl gc run --wait
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 gc run --wait --timeout 30m

Starts gc on each endpoint; `kvctl gc status` shows the progress. An interrupt or timeout ends only
the wait: use `kvctl gc pause` to stop gc.
Exits with 0 if all endpoints succeeded, otherwise with the code of the first error: 3, 4 or 5 if the
request failed; with --wait also 1 if gc is paused, 5 on a timeout, 6 if a gc job failed or the
member restarted.
JSON keys: endpoint, outcome (requested, completed, failed, paused, timed-out, restarted,
unavailable), error; with --wait also the work during the wait: jobs_finished, bytes_copied,
files_deleted.";

/// Arguments of `kvctl gc run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Wait until gc has completed [default timeout: none]
    #[arg(long)]
    wait: bool,
}

/// Result of `kvctl gc run` on one endpoint.
struct EndpointOutcome {
    endpoint: String,
    outcome: GcRunOutcome,
    /// Totals during the wait.
    totals: Option<GcTotals>,
}

/// Totals of gc during the wait.
#[derive(Clone, Copy, Serialize)]
struct GcTotals {
    jobs_finished: u64,
    bytes_copied: u64,
    files_deleted: u64,
}

#[derive(Serialize)]
struct OutcomeJson<'a> {
    endpoint: &'a str,
    outcome: &'static str,
    error: Option<String>,
    #[serde(flatten)]
    totals: Option<GcTotals>,
}

/// Starts gc on all endpoints, waits for the end with --wait, and prints the results.
pub async fn run(context: &Context, args: RunArgs) -> Result<(), CliError> {
    let until = context.deadline;
    let client = if args.wait {
        context.client_with_timeout(context.timeout.min(TIMEOUT))?
    } else {
        context.client.clone()
    };
    let bars = MultiProgress::with_draw_target(if context.stderr_is_terminal && args.wait {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    });
    let run_gc = |endpoint: String| {
        let progress = GcProgress::new(&bars, &endpoint, context.stderr_is_terminal);
        let client = client.clone();
        async move {
            if args.wait {
                run_and_wait(&client, endpoint, until, progress).await
            } else {
                request(&client, endpoint).await
            }
        }
    };
    let outcomes = join_all(context.endpoints.iter().cloned().map(run_gc)).await;
    report(context, outcomes)
}

/// Starts gc.
async fn request(client: &Client, endpoint: String) -> EndpointOutcome {
    let outcome = match client.gc_run(&endpoint).await {
        Ok(_) => GcRunOutcome::Requested {
            paused: matches!(client.gc_status(&endpoint).await, Ok((_, status)) if status.paused),
        },
        Err(error) => GcRunOutcome::Unavailable(error),
    };
    EndpointOutcome {
        endpoint,
        outcome,
        totals: None,
    }
}

/// Starts gc and waits until it has completed.
async fn run_and_wait(
    client: &Client,
    endpoint: String,
    until: Option<Instant>,
    progress: GcProgress,
) -> EndpointOutcome {
    let before = async {
        let (_, before) = client.gc_status(&endpoint).await?;
        client.gc_run(&endpoint).await?;
        Ok::<_, ClientError>(before)
    };
    let before = match before.await {
        Ok(before) => before,
        Err(error) => {
            let outcome = GcRunOutcome::Unavailable(error);
            return EndpointOutcome {
                endpoint,
                outcome,
                totals: None,
            };
        }
    };
    let mut waiter = Waiter::new(client, &endpoint, progress);
    let outcome = waiter.wait(until).await;
    let totals = waiter
        .into_status()
        .map(|after| GcTotals::between(&before, &after));
    EndpointOutcome {
        totals,
        endpoint,
        outcome,
    }
}

impl GcTotals {
    /// A restart resets the counters.
    fn between(before: &GcStatusResponse, after: &GcStatusResponse) -> GcTotals {
        GcTotals {
            jobs_finished: after.jobs_finished.saturating_sub(before.jobs_finished),
            bytes_copied: after.bytes_copied.saturating_sub(before.bytes_copied),
            files_deleted: after.files_deleted.saturating_sub(before.files_deleted),
        }
    }
}

fn report(context: &Context, outcomes: Vec<EndpointOutcome>) -> Result<(), CliError> {
    let format = context.plain_format();
    match format {
        Format::Json | Format::Jsonl => {
            let items: Vec<OutcomeJson> = outcomes.iter().map(OutcomeJson::from).collect();
            print_json_list(format, &items)?;
        }
        Format::Table => {
            const HEADER: [&str; 6] = ["ENDPOINT", "OUTCOME", "JOBS", "COPIED", "REMOVED", "ERROR"];
            let rows = outcomes.iter().map(EndpointOutcome::row).collect();
            print(format_table(format, &HEADER, rows).as_bytes())?;
        }
        Format::Simple => {
            for outcome in &outcomes {
                if let Some(text) = outcome.success() {
                    print_line(&format!("{}: {text}", outcome.endpoint))?;
                }
            }
        }
    }
    first_error(
        format,
        outcomes.into_iter().filter_map(EndpointOutcome::into_error),
    )
}

impl EndpointOutcome {
    /// Returns the text of a success.
    fn success(&self) -> Option<String> {
        match (&self.outcome, self.totals) {
            (GcRunOutcome::Requested { paused: true }, _) => {
                Some("requested; gc is paused until `kvctl gc resume`".into())
            }
            (GcRunOutcome::Requested { paused: false }, _) => Some("requested".into()),
            (GcRunOutcome::Completed, Some(totals)) => Some(format!(
                "completed: {}",
                format::counters(totals.jobs_finished, totals.bytes_copied, totals.files_deleted)
            )),
            _ => None,
        }
    }

    /// Returns the name of the outcome in JSON and tables.
    fn name(&self) -> &'static str {
        match self.outcome {
            GcRunOutcome::Requested { .. } => "requested",
            GcRunOutcome::Completed => "completed",
            GcRunOutcome::Failed(_) => "failed",
            GcRunOutcome::Paused => "paused",
            GcRunOutcome::TimedOut => "timed-out",
            GcRunOutcome::Restarted => "restarted",
            GcRunOutcome::Unavailable(_) => "unavailable",
        }
    }

    fn error(&self) -> Option<String> {
        match &self.outcome {
            GcRunOutcome::Requested { .. } | GcRunOutcome::Completed => None,
            GcRunOutcome::Failed(error) => Some(error.clone()),
            GcRunOutcome::Paused => Some("gc continues after `kvctl gc resume`".into()),
            GcRunOutcome::TimedOut => Some("gc continues, check `kvctl gc status`".into()),
            GcRunOutcome::Restarted => {
                Some("the member restarted and lost the request; run the command again".into())
            }
            GcRunOutcome::Unavailable(error) => Some(cause(error)),
        }
    }

    fn into_error(self) -> Option<CliError> {
        let text = format!("{}: {}: {}", self.endpoint, self.name(), self.error()?);
        let exit = match self.outcome {
            GcRunOutcome::Requested { .. } | GcRunOutcome::Completed => return None,
            GcRunOutcome::Unavailable(error) => return Some(CliError::from(error)),
            GcRunOutcome::Failed(_) | GcRunOutcome::Restarted => Exit::Unhealthy,
            GcRunOutcome::Paused => Exit::ConditionNotMet,
            GcRunOutcome::TimedOut => Exit::Timeout,
        };
        Some(CliError::Member { exit, text })
    }

    fn row(&self) -> Vec<String> {
        let number = |shown: fn(GcTotals) -> String| self.totals.map_or_else(|| "-".into(), shown);
        vec![
            self.endpoint.clone(),
            self.name().into(),
            number(|totals| totals.jobs_finished.to_string()),
            number(|totals| format_bytes(totals.bytes_copied)),
            number(|totals| totals.files_deleted.to_string()),
            self.error().unwrap_or_else(|| "-".into()),
        ]
    }
}

impl<'a> From<&'a EndpointOutcome> for OutcomeJson<'a> {
    fn from(outcome: &'a EndpointOutcome) -> OutcomeJson<'a> {
        OutcomeJson {
            endpoint: &outcome.endpoint,
            outcome: outcome.name(),
            error: outcome.error(),
            totals: outcome.totals,
        }
    }
}
