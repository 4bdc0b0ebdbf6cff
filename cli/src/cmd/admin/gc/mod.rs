//! `kvctl gc`

mod format;
mod pause;
mod run;
mod status;
mod wait;

use clap::Subcommand;

use crate::context::Context;
use crate::error::CliError;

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
    #[command(after_help = pause::PAUSE_EXAMPLES)]
    Pause,
    /// Resume gc
    #[command(after_help = pause::RESUME_EXAMPLES)]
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
        GcCommand::Pause => pause::set_paused(context, true).await,
        GcCommand::Resume => pause::set_paused(context, false).await,
    }
}
