use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use nezha_api::v1::{GcJob, GcStatusResponse};
use nezha_client::{Client, ClientError};
use tokio::time::Instant;

use super::format;

/// Interval at which the gc status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// How long a member may be unreachable during the wait. Gc can take hours, so a short outage must not end
/// the wait.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Tolerance when the uptime of a member is compared with the time since the request.
const UPTIME_SLACK: Duration = Duration::from_secs(1);

/// Why gc has not completed.
pub enum Failure {
    /// A gc job failed.
    Job(String),
    /// Gc is paused.
    Paused,
    /// The wait timed out; gc continues.
    TimedOut,
    /// The member restarted and lost the request.
    Restarted,
    /// The member is unreachable or rejected the request.
    Unavailable(ClientError),
}

/// Waits until gc has completed on one member.
pub struct Waiter<'a> {
    client: &'a Client,
    endpoint: &'a str,
    progress: GcProgress,
    /// Time of the request, when the member was up.
    requested_at: Instant,
    status: Option<GcStatusResponse>,
    /// Start and error of the current outage.
    outage: Option<(Instant, ClientError)>,
}

impl<'a> Waiter<'a> {
    /// Creates a waiter, right after the request.
    pub fn new(client: &'a Client, endpoint: &'a str, progress: GcProgress) -> Waiter<'a> {
        Waiter {
            client,
            endpoint,
            progress,
            requested_at: Instant::now(),
            status: None,
            outage: None,
        }
    }

    /// Waits at most until `deadline`. Also returns the last status.
    pub async fn wait(
        mut self,
        deadline: Option<Instant>,
    ) -> (Result<(), Failure>, Option<GcStatusResponse>) {
        let result = match deadline {
            None => Ok(self.poll().await),
            Some(deadline) => tokio::time::timeout_at(deadline, self.poll()).await,
        };
        let result = result.unwrap_or_else(|_| match self.outage {
            // The last request also ends at the deadline.
            Some((since, error)) if since.elapsed() >= POLL_INTERVAL => Err(Failure::Unavailable(error)),
            _ => Err(Failure::TimedOut),
        });
        self.progress.bar.finish_and_clear();
        (result, self.status)
    }

    async fn poll(&mut self) -> Result<(), Failure> {
        loop {
            match self.client.gc_status(self.endpoint).await {
                Ok((_, status)) => {
                    self.outage = None;
                    self.progress.show(status.job.as_ref());
                    let result = result_of(&status);
                    self.status = Some(status);
                    match result {
                        Some(Ok(())) if self.has_restarted().await => return Err(Failure::Restarted),
                        Some(result) => return result,
                        None => {}
                    }
                }
                Err(error @ ClientError::Unavailable { .. }) => {
                    let since = self.outage.take().map_or_else(Instant::now, |(since, _)| since);
                    if since.elapsed() >= OUTAGE_MAX {
                        return Err(Failure::Unavailable(error));
                    }
                    self.outage = Some((since, error));
                }
                Err(error) => return Err(Failure::Unavailable(error)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the member has restarted since the request.
    async fn has_restarted(&self) -> bool {
        let elapsed = self.requested_at.elapsed();
        match self.client.status(self.endpoint).await {
            Ok((_, status)) => Duration::from_millis(status.uptime_ms) + UPTIME_SLACK < elapsed,
            Err(_) => false,
        }
    }
}

/// Returns the result, or `None` if gc is still running.
fn result_of(status: &GcStatusResponse) -> Option<Result<(), Failure>> {
    match (&status.job, status.requested) {
        (Some(_), _) => None,
        (None, true) => status.paused.then_some(Err(Failure::Paused)),
        (None, false) if status.last_error.is_empty() => Some(Ok(())),
        // A request clears the last error, so this one is new.
        (None, false) => Some(Err(Failure::Job(status.last_error.clone()))),
    }
}

/// Shows the progress of gc: a bar on a terminal, otherwise one line per job.
pub struct GcProgress {
    bar: ProgressBar,
    endpoint: String,
    terminal: bool,
    printed: String,
}

impl GcProgress {
    pub fn new(bars: &MultiProgress, endpoint: &str, terminal: bool) -> GcProgress {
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
        self.bar.set_length(job.copy_bytes.max(1));
        self.bar.set_position(job.copied_bytes.min(job.copy_bytes));
        self.bar
            .set_message(format!("{}: {}", job.reason, format::progress(job)));
        let text = format::job(job);
        if !self.terminal && self.printed != text {
            nezha_support::errln!("{}: {text}", self.endpoint);
            self.printed = text;
        }
    }
}
