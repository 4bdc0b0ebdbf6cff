//! `kvctl scrub`: starts a scrub on each endpoint and waits for its outcome.

use std::time::{Duration, Instant};

use clap::Args;
use indicatif::ProgressBar;
use nezha_client::{Client, ClientError};
use nezha_status::corruption;
use serde_json::json;

use super::each_endpoint::{Outcome, Scope, print_each};
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{format_bytes, progress_bar};

const EXAMPLES: &str = "\
Examples:
  kvctl scrub
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379,10.0.0.3:7379 scrub --no-wait

Looks for corruption by verifying every checksum on each endpoint at a low rate, then waits up to a minute
for repairs. Ctrl-C or a timeout only stops the wait, not the scrub.

Exits with 0 if no corrupt file remains, 8 if one does, and 6 if the scrub failed or the member restarted.
JSON keys: endpoint, outcome (requested, intact, repaired, corrupt, failed, or null if unknown), error;
after a scrub also verified_bytes and corrupt_files (the number found).";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait for repairs after the scrub.
const REPAIR_WAIT: Duration = Duration::from_secs(60);

/// Arguments of `kvctl scrub`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ScrubArgs {
    /// Start the scrub and return; `kvctl status` shows any corrupt files it finds
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    scope: Scope,
}

/// Scrubs all endpoints at once.
pub async fn run(context: &Context, args: ScrubArgs) -> Result<(), CliError> {
    let bar = progress_bar(context, "verified {bytes} of about {total_bytes}", 0);
    let scrub = async |client: &Client, endpoint: &str| {
        let number = match client.scrub(endpoint).await {
            Ok(number) if !args.no_wait => number,
            started => return Outcome::of("outcome", started.map(|_| "requested"), ToString::to_string),
        };
        let outcome = wait(context, client, endpoint, number, &bar).await;
        outcome.unwrap_or_else(|error| {
            let done = format!("{endpoint}: the scrub has started, but its outcome is unknown");
            let mut outcome = Outcome::of("outcome", Err(error), String::clone);
            outcome.error = outcome.error.map(|error| error.with_progress(&done));
            outcome
        })
    };
    let outcomes = args.scope.call_each(context, &context.client, scrub).await?;
    bar.finish_and_clear();
    print_each(context, outcomes)
}

/// Waits for the end of scrub `number`, and then for the repairs.
async fn wait(
    context: &Context,
    client: &Client,
    endpoint: &str,
    number: u64,
    bar: &ProgressBar,
) -> Result<Outcome, ClientError> {
    context.progress.set("the scrub continues");
    bar.inc_length(client.status(endpoint).await?.1.disk_bytes);
    let mut shown = 0;
    let mut ended = None;
    let (scrub, corrupt) = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (_, status) = client.status(endpoint).await?;
        let scrub = status.scrub.unwrap_or_default();
        let corrupt = status.corrupt_files;
        bar.set_position(bar.position().saturating_sub(shown) + scrub.verified_bytes);
        shown = scrub.verified_bytes;
        if scrub.requested < number {
            break (scrub, corrupt);
        }
        if scrub.ended >= number {
            let (at, scrub) = ended.get_or_insert((Instant::now(), scrub));
            if at.elapsed() > REPAIR_WAIT || corrupt.iter().all(|file| file.is_blocked) {
                break (scrub.clone(), corrupt);
            }
        }
    };
    let found = scrub.last_corrupt_files;
    let bytes = format_bytes(scrub.verified_bytes);
    let (outcome, exit, text) = if !corrupt.is_empty() {
        let files = Vec::from_iter(corrupt.iter().map(corruption));
        ("corrupt", Some(Exit::Corruption), files.join("\n"))
    } else if scrub.requested < number {
        let text = "the member has restarted; run the command again";
        ("failed", Some(Exit::Unhealthy), text.to_owned())
    } else if !scrub.error.is_empty() {
        ("failed", Some(Exit::Unhealthy), scrub.error)
    } else if found > 0 {
        (
            "repaired",
            None,
            format!("verified {bytes}, corrupt files repaired: {found}"),
        )
    } else {
        ("intact", None, format!("verified {bytes}, no corruption"))
    };
    Ok(Outcome {
        fields: json!({ "outcome": outcome, "verified_bytes": scrub.verified_bytes, "corrupt_files": found }),
        error: exit.map(|exit| CliError::Member {
            exit,
            text: format!("{endpoint}: {text}"),
        }),
        text,
    })
}
