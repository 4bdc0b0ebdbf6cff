use clap::Args;
use indicatif::{MultiProgress, ProgressDrawTarget};
use nezha_client::{Client, ClientError};
use serde_json::json;

use super::format;
use super::wait::{Failure, GcProgress, Waiter};
use crate::cmd::admin::each_endpoint::{Outcome, print_each};
use crate::context::{Context, TIMEOUT};
use crate::error::{CliError, Exit, cause};

/// Shown by `kvctl gc run --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl gc run
  kvctl gc run --wait
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 gc run --wait --timeout 30m

Starts gc on each endpoint; `kvctl gc status` shows the progress. An interrupt or timeout ends only
the wait: use `kvctl gc pause` to stop gc.
If the disk has enough space, gc sorts all values in one pass, and stores them twice until it ends.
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

/// Starts gc on all endpoints, waits for the end with --wait, and prints the results.
pub async fn run(context: &Context, args: RunArgs) -> Result<(), CliError> {
    let client = context.client_with_timeout(context.timeout.min(TIMEOUT))?;
    let bars = MultiProgress::with_draw_target(if context.stderr_is_terminal {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    });
    let run_gc = async |endpoint: &str| {
        let outcome = if args.wait {
            let progress = GcProgress::new(&bars, endpoint, context.stderr_is_terminal);
            run_and_wait(context, &client, endpoint, progress).await
        } else {
            request(&context.client, endpoint).await
        };
        outcome.unwrap_or_else(|error| failed(endpoint, Failure::Unavailable(error)))
    };
    print_each(context, run_gc).await
}

/// Starts gc.
async fn request(client: &Client, endpoint: &str) -> Result<Outcome, ClientError> {
    client.gc_run(endpoint).await?;
    let text = match client.gc_status(endpoint).await {
        Ok((_, status)) if status.paused => "requested; gc is paused until `kvctl gc resume`",
        _ => "requested",
    };
    Ok(Outcome::of("outcome", Ok("requested"), |_| text.into()))
}

/// Starts gc and waits until it has completed.
async fn run_and_wait(
    context: &Context,
    client: &Client,
    endpoint: &str,
    progress: GcProgress,
) -> Result<Outcome, ClientError> {
    let (_, before) = client.gc_status(endpoint).await?;
    client.gc_run(endpoint).await?;
    let (result, after) = Waiter::new(client, endpoint, progress)
        .wait(context.deadline)
        .await;
    let after = after.as_ref().unwrap_or(&before);
    // A restart resets the counters.
    let jobs = after.jobs_finished.saturating_sub(before.jobs_finished);
    let bytes = after.bytes_copied.saturating_sub(before.bytes_copied);
    let files = after.files_deleted.saturating_sub(before.files_deleted);
    let text = format!("completed: {}", format::counters(jobs, bytes, files));
    let mut outcome = match result {
        Ok(()) => Outcome::of("outcome", Ok("completed"), |_| text.clone()),
        Err(failure) => failed(endpoint, failure),
    };
    outcome.fields["jobs_finished"] = jobs.into();
    outcome.fields["bytes_copied"] = bytes.into();
    outcome.fields["files_deleted"] = files.into();
    Ok(outcome)
}

fn failed(endpoint: &str, failure: Failure) -> Outcome {
    let of_member = |name, exit, cause: &str| {
        let text = format!("{endpoint}: {name}: {cause}");
        (name, cause.to_owned(), CliError::Member { exit, text })
    };
    let (name, text, error) = match failure {
        Failure::Job(error) => of_member("failed", Exit::Unhealthy, &error),
        Failure::Paused => of_member(
            "paused",
            Exit::ConditionNotMet,
            "gc continues after `kvctl gc resume`",
        ),
        Failure::TimedOut => of_member(
            "timed-out",
            Exit::Timeout,
            "gc continues, check `kvctl gc status`",
        ),
        Failure::Restarted => {
            let cause = "the member restarted and lost the request; run the command again";
            of_member("restarted", Exit::Unhealthy, cause)
        }
        Failure::Unavailable(error) => ("unavailable", cause(&error), error.into()),
    };
    Outcome {
        fields: json!({ "outcome": name }),
        text,
        error: Some(error),
    }
}
