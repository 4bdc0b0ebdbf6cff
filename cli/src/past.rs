//! Options that select a past revision.

use clap::{Arg, Args};

use crate::context::Context;
use crate::error::CliError;

/// The revision of a read.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub struct PastArgs {
    /// Read the state at this revision
    #[arg(long, visible_alias = "rev", value_name = "N")]
    revision: Option<u64>,
    /// Read the state at this time: '10 minutes ago', or 2026-12-24T18:30:00Z
    #[arg(long, value_name = "TIME", value_parser = nezha_support::time::parse_time)]
    at: Option<u64>,
}

/// Lets the last of --revision and --at win, so that users can append the options that continue a listing.
pub fn last_wins(revision: Arg) -> Arg {
    revision.overrides_with_all(["revision", "at"])
}

impl PastArgs {
    /// Returns the revision to read; 0: the current one.
    pub async fn revision(&self, context: &Context) -> Result<u64, CliError> {
        match self.at {
            Some(time_ms) => Ok(context.client.revision_at(time_ms).await?),
            None => Ok(self.revision.unwrap_or(0)),
        }
    }
}
