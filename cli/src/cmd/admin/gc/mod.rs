//! `kvctl gc`

mod format;
mod run;
mod status;

use clap::Subcommand;

use super::each_endpoint::{Outcome, print_each};
use crate::context::Context;
use crate::error::CliError;

const PAUSE_EXAMPLES: &str = "\
Examples:
  kvctl gc pause
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 gc pause

Pauses gc on each endpoint, including the running job, until `kvctl gc resume` or a restart.
Exits with 0 if all endpoints succeeded, otherwise with 3, 4 or 5 for the first error.
JSON keys: endpoint, paused (null if unknown), error.";

const RESUME_EXAMPLES: &str = "\
Examples:
  kvctl gc resume
  kvctl gc resume && kvctl gc run --wait

Resumes gc on each endpoint after `kvctl gc pause`.
Exits with 0 if all endpoints succeeded, otherwise with 3, 4 or 5 for the first error.
JSON keys: endpoint, paused (null if unknown), error.";

/// `kvctl gc ...`
#[derive(Debug, Subcommand)]
pub enum GcCommand {
    /// Show garbage, the running gc job and pinned files
    #[command(after_help = status::EXAMPLES)]
    Status,
    /// Run gc jobs until no limit is exceeded
    #[command(after_help = run::EXAMPLES)]
    Run(run::RunArgs),
    /// Pause gc, including the running job
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause,
    /// Resume gc
    #[command(after_help = RESUME_EXAMPLES)]
    Resume,
}

impl GcCommand {
    /// Whether the command changes the state of a member.
    pub fn writes(&self) -> bool {
        !matches!(self, GcCommand::Status)
    }
}

/// Runs a gc command.
pub async fn run(context: &Context, command: GcCommand) -> Result<(), CliError> {
    match command {
        GcCommand::Status => status::run(context).await,
        GcCommand::Run(args) => run::run(context, args).await,
        GcCommand::Pause => set_paused(context, true).await,
        GcCommand::Resume => set_paused(context, false).await,
    }
}

async fn set_paused(context: &Context, paused: bool) -> Result<(), CliError> {
    let request = async |endpoint: &str| {
        let (result, text) = if paused {
            (context.client.gc_pause(endpoint).await, "paused")
        } else {
            (context.client.gc_resume(endpoint).await, "resumed")
        };
        Outcome::of("paused", result.map(|_| paused), |_| text.into())
    };
    print_each(context, request).await
}
