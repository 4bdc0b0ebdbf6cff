use clap::Args;

use super::each_endpoint::{Names, print_each};
use crate::context::Context;
use crate::error::CliError;

const EXAMPLES: &str = "\
Examples:
  kvctl purge
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 purge --index 100000

Purges the Raft log of each endpoint. A member that lags behind the purged index then needs a snapshot.
The purge does not delete values. Prints the purged index of each endpoint.
JSON keys: endpoint, purged_index.";

/// Arguments of `kvctl purge`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct PurgeArgs {
    /// Last log index to purge [default: the last flushed index]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    index: Option<u64>,
}

/// Purges one endpoint after the other.
pub async fn run(context: &Context, args: PurgeArgs) -> Result<(), CliError> {
    let names = Names {
        key: "purged_index",
        column: "PURGED",
        text: "purged up to ",
    };
    let (client, index) = (&context.client, args.index.unwrap_or(0));
    print_each(context, names, async |endpoint| {
        client.purge(endpoint, index).await
    })
    .await
}
