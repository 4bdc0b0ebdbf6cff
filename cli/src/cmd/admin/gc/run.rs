use std::time::Duration;

use clap::Args;
use futures::future::OptionFuture;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use nezha_api::v1::{GcJob, GcStatusResponse};
use nezha_client::{Client, ClientError};
use serde_json::json;
use tokio::time::Instant;

use super::format;
use crate::cmd::admin::each_endpoint::{Outcome, Scope, print_each};
use crate::context::{Context, TIMEOUT};
use crate::error::{CliError, Exit, cause, exit_of};
use crate::output::format_bytes;

/// Shown by `kvctl gc run --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl gc run
  kvctl gc run --wait
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 gc run --wait --timeout 30m

Left alone, GC copies values only where that pays. This command makes it collect the garbage and sort the
live values right away, which can mean rewriting all of them even if there is no garbage. Scans get faster,
at the cost of write amplification. A small store is copied once, and a large one in several passes.

The run covers only the segments that exist when you start it, so it finishes even while clients write.
It leaves out files that a reader, a lagging member or a backup still needs, and --wait reports their size.
`kvctl gc status` shows its progress. Ctrl-C or a timeout only stops the waiting; to stop GC itself, use
`kvctl gc pause`.

Exits with 0 if all endpoints succeeded, otherwise with the code of the first error: 3, 4 or 5 if the
request failed; with --wait also 1 if GC is paused, 5 on a timeout, 6 if the run ended early because a job
failed, a file is corrupt, the disk lacks space or the member restarted.
JSON keys: endpoint, outcome (requested, completed, failed, paused, timed-out, restarted,
unavailable), error; with --wait also the work during the wait: jobs_finished, bytes_copied,
files_deleted; and pinned_bytes, the size of the files that were left out.";

/// Interval at which the GC status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// How long a member may be unreachable during the wait. GC can take hours, so a short outage must not abort
/// the wait.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Why GC has not completed.
enum Failure {
    /// The run has left work undone.
    Job(String),
    /// GC is paused.
    Paused,
    /// The wait timed out; GC continues.
    TimedOut,
    /// The member restarted and lost the request.
    Restarted,
    /// The member is unreachable or rejected the request.
    Unavailable(ClientError),
    /// The member accepted the request, but did not report its end.
    Lost(ClientError),
}

/// Arguments of `kvctl gc run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Wait until GC has completed [default timeout: none]
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    scope: Scope,
}

/// Starts GC on all endpoints, waits for the end with --wait, and prints the results.
pub async fn run(context: &Context, args: RunArgs) -> Result<(), CliError> {
    let client = context.client_with_timeout(context.timeout.min(TIMEOUT))?;
    let bars = MultiProgress::with_draw_target(if context.stderr_is_terminal {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    });
    let run_gc = async |client: &Client, endpoint: &str| {
        let outcome = if args.wait {
            let progress = GcProgress::new(&bars, endpoint, context.stderr_is_terminal);
            run_and_wait(context, client, endpoint, progress).await
        } else {
            request(client, endpoint).await
        };
        outcome.unwrap_or_else(|error| failed(endpoint, Failure::Unavailable(error)))
    };
    let outcomes = args.scope.call_each(context, &client, run_gc).await?;
    print_each(context, outcomes)
}

/// Starts GC.
async fn request(client: &Client, endpoint: &str) -> Result<Outcome, ClientError> {
    client.gc_run(endpoint).await?;
    let text = match client.gc_status(endpoint).await {
        Ok((_, status)) if status.paused => "requested; gc is paused until `kvctl gc resume`",
        _ => "requested",
    };
    Ok(Outcome::of("outcome", Ok("requested"), |_| text.into()))
}

/// Starts GC and waits until it has completed.
async fn run_and_wait(
    context: &Context,
    client: &Client,
    endpoint: &str,
    mut progress: GcProgress,
) -> Result<Outcome, ClientError> {
    let (_, before) = client.gc_status(endpoint).await?;
    client.gc_run(endpoint).await?;
    let mut after = before.clone();
    let mut outage = None;
    let result = tokio::select! {
        biased;
        result = wait(client, endpoint, &mut after, &mut outage, &mut progress) => result,
        Some(()) = OptionFuture::from(context.deadline.map(tokio::time::sleep_until)) => match outage {
            // The last request also ends at the deadline.
            Some((since, error)) if since.elapsed() >= POLL_INTERVAL => Err(Failure::Lost(error)),
            _ => Err(Failure::TimedOut),
        },
    };
    progress.bar.finish_and_clear();
    // A restart resets the counters.
    let jobs = after.jobs_finished.saturating_sub(before.jobs_finished);
    let bytes = after.bytes_copied.saturating_sub(before.bytes_copied);
    let files = after.files_deleted.saturating_sub(before.files_deleted);
    let pinned_bytes: u64 = after.pins.iter().map(|pin| pin.bytes).sum();
    let work = format::counters(jobs, bytes, files);
    let mut text = format!("completed: {work}");
    if pinned_bytes > 0 {
        text += &format!(
            "; {} still in use, see `kvctl gc status --details`",
            format_bytes(pinned_bytes)
        );
    }
    if result.is_err() && (jobs, bytes, files) != (0, 0, 0) {
        nezha_support::errln!("{endpoint}: so far {work}");
    }
    let mut outcome = match result {
        Ok(()) => Outcome::of("outcome", Ok("completed"), |_| text.clone()),
        Err(failure) => failed(endpoint, failure),
    };
    outcome.fields["jobs_finished"] = jobs.into();
    outcome.fields["bytes_copied"] = bytes.into();
    outcome.fields["files_deleted"] = files.into();
    outcome.fields["pinned_bytes"] = pinned_bytes.into();
    Ok(outcome)
}

/// Waits until the member reports the end of the run that was just requested. `status` receives its last
/// status, and `outage` the start and the error of the current outage.
async fn wait(
    client: &Client,
    endpoint: &str,
    status: &mut GcStatusResponse,
    outage: &mut Option<(Instant, ClientError)>,
    progress: &mut GcProgress,
) -> Result<(), Failure> {
    let mut last_seen = Instant::now();
    loop {
        match client.gc_status(endpoint).await {
            Ok((_, new)) => {
                *status = new;
                *outage = None;
                progress.show(status.job.as_ref());
                match (&status.job, status.requested) {
                    // Automatic jobs may continue.
                    (_, false) => break,
                    (None, true) if status.paused => return Err(Failure::Paused),
                    _ => last_seen = Instant::now(),
                }
            }
            Err(error @ ClientError::Unavailable { .. }) => {
                let since = outage.take().map_or_else(Instant::now, |(since, _)| since);
                if since.elapsed() >= OUTAGE_MAX {
                    return Err(Failure::Lost(error));
                }
                *outage = Some((since, error));
            }
            Err(error) => return Err(Failure::Lost(error)),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // A process that is younger than the last sign of the run has never had the request.
    let elapsed = last_seen.elapsed();
    let (_, member) = client.status(endpoint).await.map_err(Failure::Lost)?;
    if Duration::from_millis(member.uptime_ms) < elapsed {
        return Err(Failure::Restarted);
    }
    undone_work(status).map_or(Ok(()), |cause| Err(Failure::Job(cause)))
}

/// Returns why the run that has just ended is incomplete.
fn undone_work(status: &GcStatusResponse) -> Option<String> {
    // A request clears both errors, so they are new.
    let error = [&status.run_error, &status.last_error]
        .into_iter()
        .find(|error| !error.is_empty());
    error.cloned().or_else(|| {
        let corrupt = status.pins.iter().find(|pin| pin.reason == "corruption")?;
        Some(format!(
            "{} is corrupt, and was left out; see `kvctl status`",
            corrupt.file
        ))
    })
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
        Failure::Lost(error) => {
            let cause = format!("gc has started, but its outcome is unknown: {}", cause(&error));
            of_member("unavailable", exit_of(&error), &cause)
        }
        Failure::Unavailable(error) => ("unavailable", cause(&error), error.into()),
    };
    Outcome {
        fields: json!({ "outcome": name }),
        text,
        error: Some(error),
    }
}

/// Shows the progress of GC: a bar on a terminal, otherwise one line per job.
struct GcProgress {
    bar: ProgressBar,
    endpoint: String,
    terminal: bool,
    printed: String,
}

impl GcProgress {
    fn new(bars: &MultiProgress, endpoint: &str, terminal: bool) -> GcProgress {
        let bar = bars.add(ProgressBar::new(1));
        if let Ok(style) = ProgressStyle::with_template("{prefix}: {bar:15} {wide_msg}") {
            bar.set_style(style);
        }
        bar.set_prefix(endpoint.to_owned());
        GcProgress {
            bar,
            endpoint: endpoint.to_owned(),
            terminal,
            printed: String::new(),
        }
    }

    fn show(&mut self, job: Option<&GcJob>) {
        let Some(job) = job else {
            self.bar.set_position(0);
            self.bar.set_message("no running job");
            return;
        };
        self.bar.set_length((job.input_bytes + job.copy_bytes).max(1));
        self.bar
            .set_position(job.read_bytes.min(job.input_bytes) + job.copied_bytes.min(job.copy_bytes));
        self.bar
            .set_message(format!("{}: {}", job.reason, format::progress(job)));
        let text = format::job(job);
        if !self.terminal && self.printed != text {
            nezha_support::errln!("{}: {text}", self.endpoint);
            self.printed = text;
        }
    }
}
