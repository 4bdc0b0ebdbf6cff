use clap::Args;
use nezha_client::Client;

use super::each_endpoint::{Outcome, Scope, print_each};
use crate::context::Context;
use crate::error::CliError;

const EXAMPLES: &str = "\
Examples:
  kvctl log-level
  kvctl --endpoints 10.0.0.1:7379 log-level debug
  kvctl log-level info,nezha_raft=debug
  kvctl log-level default            go back to the level set by kvd --log-level

Shows or changes each endpoint's log level. A change lasts until the process exits; to make it permanent,
set `kvd --log-level`.
JSON keys: endpoint, level, error.";

/// Arguments of `kvctl log-level`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LogLevelArgs {
    /// New level: error, warn, info, debug, trace, target=level,..., or `default`; omit it to show the
    /// current level
    pub level: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

/// Shows or changes the log level of each endpoint.
pub async fn run(context: &Context, args: LogLevelArgs) -> Result<(), CliError> {
    let level = args.level.unwrap_or_default();
    let set = async |client: &Client, endpoint: &str| {
        let level = client.log_level(endpoint, &level).await;
        Outcome::of("level", level, String::clone)
    };
    let outcomes = args.scope.call_each(context, &context.client, set).await?;
    print_each(context, outcomes)
}
