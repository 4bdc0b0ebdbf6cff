use clap::Args;
use nezha_client::Client;

use super::each_endpoint::{Outcome, Scope, print_each};
use crate::context::Context;
use crate::error::{CliError, Exit};

const EXAMPLES: &str = "\
Examples:
  kvctl purge
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 purge --index 100000

Drops old entries from each endpoint's Raft log and prints the purged index. No values are deleted, but a
member that is still behind that index will need a snapshot to catch up.
Exits with 1 if a member has not applied --index yet, and so has purged less.
JSON keys: endpoint, purged_index, error.";

/// Arguments of `kvctl purge`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct PurgeArgs {
    /// Last log index to purge [default: the last flushed index]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    index: Option<u64>,
    #[command(flatten)]
    scope: Scope,
}

/// Purges the log of each endpoint.
pub async fn run(context: &Context, args: PurgeArgs) -> Result<(), CliError> {
    let purge = async |client: &Client, endpoint: &str| {
        let purged = client.purge(endpoint, args.index.unwrap_or(0)).await;
        let missed = args
            .index
            .filter(|wanted| purged.as_ref().is_ok_and(|index| index < wanted));
        let mut outcome = Outcome::of("purged_index", purged, |index| format!("purged up to {index}"));
        if let Some(wanted) = missed {
            outcome.text += &format!(" only, because the member has not applied {wanted} yet");
            outcome.error = Some(CliError::Member {
                exit: Exit::ConditionNotMet,
                text: format!("{endpoint}: {}", outcome.text),
            });
        }
        outcome
    };
    let outcomes = args.scope.call_each(context, &context.client, purge).await?;
    print_each(context, outcomes)
}
