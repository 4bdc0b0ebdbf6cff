use clap::Args;
use nezha_api::prefix_range;
use nezha_support::errln;
use serde::Serialize;

use super::changes::{ChangesArgs, PrefixDiff};
use super::plan::Planner;
use super::writer::{Writer, explain};
use crate::cmd::data::expired::ExpiredArgs;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{confirm, show};

const NAME: &str = "revert";

const EXAMPLES: &str = "\
Examples:
  kvctl revert user/ --at '10 minutes ago'
  kvctl revert user/ --revision 42 --yes -w json

Restores old values with their leases and deadlines, and deletes keys that were added since, whoever wrote
them. To undo only a delete, use `kvctl undelete`. Before changing anything, it prints the plan to stderr,
says whether it is atomic, and asks for confirmation; --timeout includes this wait. A plan over 16 MiB stores
the old values in TMPDIR.

A key whose old lease has ended or whose old deadline has passed would have expired, so it is deleted, or
skipped if it does not exist. A key that changes or loses its lease after the plan was made is a conflict.
After a skip or a conflict, all other keys are still reverted, and the exit code is 13. Exits with 1 if you
decline, and with 2 if there is no terminal and no --yes.
JSON keys: reverted, skipped, conflicts, transactions, old_revision.";

/// Arguments of `kvctl revert`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RevertArgs {
    #[command(flatten)]
    changes: ChangesArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Let --yes also confirm an empty PREFIX, which selects all keys
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    expired: ExpiredArgs,
}

#[derive(Serialize)]
struct RevertJson {
    reverted: usize,
    skipped: usize,
    conflicts: usize,
    transactions: usize,
    old_revision: u64,
}

/// Reverts the keys. Each error states how many keys were written.
pub async fn run(context: &Context, args: RevertArgs) -> Result<(), CliError> {
    context.progress.set("nothing was changed");
    let result = revert(context, args).await;
    result.map_err(|error| explain(context, error))
}

async fn revert(context: &Context, args: RevertArgs) -> Result<(), CliError> {
    let changes = PrefixDiff::select(context, &args.changes).await?;
    let mut planner = Planner::new(context, NAME, args.expired);
    let bar = planner.bar.clone();
    let add = async |change| planner.add(change).await;
    changes.for_each(true, &bar, add).await?;
    let plan = planner.finish()?;
    let old_revision = changes.old_revision;
    let skipped = plan.skipped;
    let puts = plan.steps - plan.deletes;
    let deletes = plan.deletes;
    errln!("revert to revision {old_revision}: {puts} to restore, {deletes} to delete, {skipped} to skip");
    let mut writer = Writer::new(context, NAME, &plan);
    if plan.steps > 0 {
        let first_key = prefix_range(&changes.prefix).0;
        let limits = writer.choose_limits(&plan, &first_key).await?;
        // A variable of a script may be empty by mistake.
        if changes.prefix.is_empty() && !(args.yes && args.all) {
            confirm(
                "revert ALL keys?",
                "use --yes --all to revert all keys",
                "revert canceled",
            )?;
        } else if !args.yes {
            confirm("continue?", "add --yes", "revert canceled")?;
        }
        // The revision of a relative time would change.
        writer.set_resume(format!("run it again with --revision {old_revision}"));
        writer.write_all(plan, limits).await?;
    }
    let counts = writer.finish();
    let json = RevertJson {
        reverted: counts.written,
        skipped,
        conflicts: counts.conflicts,
        transactions: counts.transactions,
        old_revision,
    };
    show(context, &json, &format!("reverted: {counts}"))?;
    counts.check_complete()
}
