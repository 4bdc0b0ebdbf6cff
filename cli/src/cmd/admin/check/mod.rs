//! `kvctl check`: consistency checks that run against a live cluster.

mod bisect;
mod marks;
mod parts;
mod replicas;

use clap::Subcommand;

use crate::context::Context;
use crate::error::CliError;

/// `kvctl check ...`
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Verify that all members store the same data, without stopping writes
    #[command(after_help = replicas::EXAMPLES)]
    Replicas(replicas::ReplicasArgs),
}

/// Runs a check command.
pub async fn run(context: &Context, command: CheckCommand) -> Result<(), CliError> {
    match command {
        CheckCommand::Replicas(args) => replicas::run(context, args).await,
    }
}
