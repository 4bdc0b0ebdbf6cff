use std::collections::HashSet;
use std::io::{self, IsTerminal};

use clap::Args;
use futures::TryStreamExt;
use nezha_api::etcd::DeleteRangeRequest;
use nezha_api::v1::ScanRequest;
use nezha_client::Condition;
use nezha_support::errln;
use prost::bytes::Bytes;
use serde_json::json;

use super::changes::KeyDiff;
use super::deletes::Deletes;
use super::files::RewrittenFiles;
use super::pages::PageReader;
use super::plan::{BatchLimits, Plan, Planner, Step};
use super::writer::{KEY_HAS_CHANGED, Writer, explain, rounds};
use crate::cmd::data::del::hint::{probe_revision, undelete_command};
use crate::cmd::data::del::range::{delete_request, key_after, scan_request, select};
use crate::cmd::data::expired::ExpiredArgs;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{confirm, show};

const NAME: &str = "undelete";

const EXAMPLES: &str = "\
Examples:
  kvctl undelete greeting --revisions 42
  kvctl undelete --prefix user/ --revisions 42 --yes
  kvctl undelete a --range c --revisions 42,44,45

Restores the keys of one delete with their values, leases and deadlines, and changes no other key. `kvctl del`
prints this command, and `kvctl history KEY` shows the revision of any other delete, or of an expiry. Before
changing anything, it prints the plan to stderr, and on a terminal it asks for confirmation. A plan over 16
MiB stores the old values in TMPDIR.

A key that was written since the delete is a conflict, even if it was deleted again. A key whose lease has
ended or whose deadline has passed is skipped. Both are named and left alone, all other keys are restored, and
the exit code is 13. Exits with 1 if you decline, or if a revision has deleted none of the selected keys.
JSON keys: restored, skipped, conflicts, transactions.";

/// Arguments of `kvctl undelete`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct UndeleteArgs {
    /// Deleted key, or the start of the deleted prefix or range
    key: String,
    /// Restore the deleted keys that start with KEY
    #[arg(long, conflicts_with = "range")]
    prefix: bool,
    /// Restore the deleted keys from KEY up to but excluding END; an empty END means no upper bound
    #[arg(long, value_name = "END")]
    range: Option<String>,
    /// Revision of the delete, or of each of its parts
    #[arg(long, required = true, value_name = "N,...", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u64).range(2..))]
    revisions: Vec<u64>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    expired: ExpiredArgs,
}

/// A delete to undo.
struct Undelete<'a> {
    context: &'a Context,
    range: DeleteRangeRequest,
    deletes: Deletes,
    expired: ExpiredArgs,
    /// The last key and the revision of each part that is planned. Both ascend.
    parts: Vec<(Bytes, u64)>,
}

/// Restores the keys. Each error states how many keys were written.
pub async fn run(context: &Context, args: UndeleteArgs) -> Result<(), CliError> {
    context.progress.set("nothing was changed");
    let result = undelete(context, args).await;
    result.map_err(|error| explain(context, error))
}

async fn undelete(context: &Context, args: UndeleteArgs) -> Result<(), CliError> {
    let end = args.range.map(|end| context.key(&end)).transpose()?;
    let range = delete_request(select(context.key(&args.key)?, args.prefix, end));
    let mut revisions = args.revisions;
    revisions.sort_unstable();
    revisions.dedup();
    // The watch would wait for a future revision, and its error for a compacted one is advice for programs.
    for revision in [revisions[0] - 1, revisions[revisions.len() - 1]] {
        probe_revision(&context.client, &range, revision).await?;
    }
    // The watch finds the parts of a delete, which are small. It starts after an atomic delete, because the
    // member would hold up to a million events in memory.
    let is_atomic = revisions.len() == 1;
    let mut undelete = Undelete {
        context,
        deletes: Deletes::watch(&context.client, &range, revisions[0] + u64::from(is_atomic)),
        range,
        expired: args.expired,
        parts: Vec::new(),
    };
    let mut planner = Planner::new(context, NAME, args.expired);
    for revision in revisions {
        let keys = if is_atomic {
            scan_request(&undelete.range)
        } else {
            let keys = undelete.deletes.range_of(revision).await?;
            keys.ok_or_else(|| nothing_deleted(revision))?
        };
        undelete.plan_part(&mut planner, keys, revision).await?;
    }
    let plan = planner.finish()?;
    errln!("undelete: {} to restore, {} to skip", plan.steps, plan.skipped);
    let mut writer = Writer::new(context, NAME, &plan);
    if plan.steps > 0 {
        let limits = writer.choose_limits(&plan, &undelete.range.key).await?;
        // A script needs no --yes, because no key is overwritten.
        if !args.yes && io::stdin().is_terminal() {
            confirm("continue?", "add --yes", "undelete canceled")?;
        }
        undelete.restore(plan, limits, &mut writer).await?;
    }
    let counts = writer.finish();
    let json = json!({
        "restored": counts.written, "skipped": counts.skipped, "conflicts": counts.conflicts,
        "transactions": counts.transactions
    });
    show(context, &json, &format!("restored: {counts}"))?;
    counts.check_complete()
}

fn nothing_deleted(revision: u64) -> CliError {
    CliError::ConditionNotMet(format!(
        "revision {revision} has deleted none of these keys; `kvctl history KEY` shows the revision of a \
         delete"
    ))
}

impl Undelete<'_> {
    /// Adds those of `keys` to the plan that `revision` has deleted.
    async fn plan_part(
        &mut self,
        planner: &mut Planner<'_>,
        keys: ScanRequest,
        revision: u64,
    ) -> Result<(), CliError> {
        if let Some((_, previous)) = self.parts.last().filter(|(last_key, _)| *last_key >= keys.start) {
            return Err(CliError::Usage(format!(
                "revisions {previous} and {revision} are not parts of one delete; undelete each by itself, \
                 the newest first"
            )));
        }
        let client = &self.context.client;
        let mut pages = PageReader::new(ScanRequest {
            revision: revision - 1,
            ..keys
        });
        let mut last_key = None;
        while let page = pages.next_page(client).await?
            && let (Some(first), Some(last)) = (page.front(), page.back())
        {
            // One page at a time, because a scan could time out while it skips all deleted keys.
            let kept = client.scan(ScanRequest {
                start: first.key.clone(),
                end: key_after(&last.key),
                revision,
                keys_only: true,
                ..ScanRequest::default()
            });
            let kept: HashSet<_> = kept.into_stream().map_ok(|row| row.key).try_collect().await?;
            planner.bar.inc(page.len() as u64);
            for row in page.into_iter().filter(|row| !kept.contains(&row.key)) {
                // A copy, so that the key does not keep its page in memory.
                last_key = Some(Bytes::copy_from_slice(&row.key));
                let change = KeyDiff {
                    key: row.key.clone(),
                    old: Some(row),
                    new: None,
                };
                planner.add(change).await?;
            }
        }
        let last_key = last_key.ok_or_else(|| nothing_deleted(revision))?;
        self.deletes.track_up_to(last_key.clone());
        self.parts.push((last_key, revision));
        Ok(())
    }

    async fn restore(
        &mut self,
        plan: Plan,
        limits: BatchLimits,
        writer: &mut Writer<'_>,
    ) -> Result<(), CliError> {
        let client = &self.context.client;
        let current = probe_revision(client, &self.range, 0).await?;
        self.deletes.catch_up(current).await?;
        let mut in_flight = None;
        let mut rewritten = RewrittenFiles::default();
        for steps in rounds(plan, limits) {
            let steps = steps?;
            writer.set_resume(format!("run {}", self.command_from(&steps[0].key)));
            // An interrupt exits here, between two rounds. The printed command would otherwise take the keys
            // of the last one for conflicts.
            drop(in_flight.take());
            in_flight = Some(self.context.progress.delay_exit().await);
            rewritten.check(client, &steps, &self.deletes).await?;
            let is_conflict =
                |step: &Step| self.deletes.is_deleted_again(&step.key) || rewritten.include(&step.key);
            let (conflicts, steps): (Vec<_>, _) = steps.into_iter().partition(is_conflict);
            for step in conflicts {
                writer.conflict(&step.key, KEY_HAS_CHANGED);
            }
            let round = writer.write_round(steps, limits).await;
            if let Some((key, _)) = &round.failure {
                writer.set_resume(format!("run {}", self.command_from(key)));
            }
            let retracted = self.retract_deleted_again(round.txns, writer).await;
            if let Some((_, error)) = round.failure {
                return Err(error.into());
            }
            retracted?;
        }
        self.context.progress.set("the undelete has finished");
        Ok(())
    }

    /// Takes back the keys of `txns` for which a put and a delete have slipped in after the last check.
    async fn retract_deleted_again(
        &mut self,
        txns: Vec<(u64, Vec<Step>)>,
        writer: &mut Writer<'_>,
    ) -> Result<(), CliError> {
        for (revision, steps) in txns {
            self.deletes.catch_up(revision).await?;
            for Step { key, .. } in steps {
                if self.deletes.is_deleted_again(&key) {
                    let is_restored = Condition::ModRevision(revision);
                    self.context.client.delete_if(key.clone(), is_restored).await?;
                    writer.retract(&key);
                }
            }
        }
        Ok(())
    }

    /// Returns the command that restores the keys from `key` on.
    fn command_from(&self, key: &Bytes) -> String {
        let rest = DeleteRangeRequest {
            key: key.clone(),
            ..self.range.clone()
        };
        let parts = self.parts.iter().filter(|(last_key, _)| last_key >= key);
        let revisions = Vec::from_iter(parts.map(|(_, revision)| *revision));
        undelete_command(self.context, &rest, &revisions) + &self.expired.words()
    }
}
