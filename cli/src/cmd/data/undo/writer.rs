//! Writes a plan in transactions that leave changed keys alone, and keeps count of how far it got.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fmt;

use futures::FutureExt;
use futures::future::join_all;
use indicatif::ProgressBar;
use nezha_api::errors::Reason;
use nezha_api::etcd::{Compare, TxnRequest};
use nezha_api::v1::{BatchGetRequest, BatchOperation, BatchWriteRequest};
use nezha_client::{Client, ClientError};
use nezha_support::errln;
use prost::bytes::Bytes;

use super::plan::{BatchLimits, LeaseCache, Plan, Step};
use crate::cmd::data::TXN_OPS_DEFAULT;
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::progress_bar;

/// Transaction limits that apply on every server.
const TXN_BYTES_MAX: usize = 64 << 20;
const TXN_KEYS_MAX: usize = 10_000;
/// Maximum size of a transaction with several keys if the plan is not atomic.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum number of transactions in flight. Together they have at most the size of one.
const CONCURRENT_TXNS: usize = 32;

/// The cause of most conflicts.
pub const KEY_HAS_CHANGED: &str = "a later write has changed the key";

/// What has become of the keys of a plan. `Display` prints the numbers of keys, the first without a name.
#[derive(Default)]
pub struct Counts {
    pub written: usize,
    pub skipped: usize,
    pub conflicts: usize,
    pub transactions: usize,
}

impl Counts {
    /// Fails if a key was left alone.
    pub fn check_complete(&self) -> Result<(), CliError> {
        match self.skipped + self.conflicts {
            0 => Ok(()),
            keys => Err(CliError::Member {
                exit: Exit::TargetChanged,
                text: format!("{keys} keys were skipped or had a conflict; check them with `kvctl history`"),
            }),
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, skipped: {}, conflicts: {}",
            self.written, self.skipped, self.conflicts
        )
    }
}

/// The result of transactions that were in flight together.
#[derive(Default)]
pub struct Round {
    /// The revision and the steps of each one that has succeeded, by ascending revision.
    pub txns: Vec<(u64, Vec<Step>)>,
    /// The first key of those that have failed, and the worst error.
    pub failure: Option<(Bytes, ClientError)>,
}

/// Splits a plan into the steps that may be in flight together.
pub fn rounds(plan: Plan, limits: BatchLimits) -> impl Iterator<Item = Result<Vec<Step>, CliError>> {
    let keys = CONCURRENT_TXNS * limits.keys;
    plan.into_batches(BatchLimits { keys, ..limits }, limits.keys)
}

/// Writes the batches of a plan.
pub struct Writer<'a> {
    context: &'a Context,
    /// Name of the command.
    name: &'static str,
    /// Completes "to finish it, ...".
    resume: String,
    bar: ProgressBar,
    counts: RefCell<Counts>,
    /// Number of keys whose transactions have no known outcome.
    unknown: Cell<usize>,
}

impl<'a> Writer<'a> {
    pub fn new(context: &'a Context, name: &'static str, plan: &Plan) -> Writer<'a> {
        let template = format!("{name}: {{bar:30}} {{pos}} of {{len}} keys, {{elapsed}}");
        Writer {
            context,
            name,
            resume: String::new(),
            bar: progress_bar(context, &template, plan.steps as u64),
            counts: RefCell::new(Counts {
                skipped: plan.skipped,
                ..Counts::default()
            }),
            unknown: Cell::new(0),
        }
    }

    /// Returns the size of the transactions, and tells the user what to expect of them. The user must be
    /// allowed to read `key`.
    pub async fn choose_limits(&self, plan: &Plan, key: &Bytes) -> Result<BatchLimits, ClientError> {
        let name = self.name;
        if plan.leased > 0 {
            errln!(
                "warning: {} of these keys have leases; if they are locks, their owners change",
                plan.leased
            );
        }
        let keys = probe_txn_keys(&self.context.client, key, plan.steps).await?;
        let bytes = if plan.steps == 1 || plan.steps == keys && plan.txn_bytes <= TXN_BYTES_MAX {
            errln!("the {name} is atomic: all keys without a conflict change in one revision");
            TXN_BYTES_MAX
        } else {
            errln!(
                "the {name} is not atomic: it exceeds one transaction (64 MiB, or --max-txn-ops of kvd), so \
                 clients can read a partly restored state"
            );
            BATCH_BYTES_MAX
        };
        Ok(BatchLimits { keys, bytes })
    }

    /// Sets the words that complete "to finish it, ..." if the command ends early.
    pub fn set_resume(&mut self, resume: String) {
        self.resume = resume;
        self.report();
    }

    /// Writes all steps.
    pub async fn write_all(&self, plan: Plan, limits: BatchLimits) -> Result<(), CliError> {
        for round in rounds(plan, limits) {
            if let Some((_, error)) = self.write_round(round?, limits).await.failure {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Writes one of the [`rounds`], with all its transactions in flight. After an error the others still
    /// finish, so that their outcomes are known.
    pub async fn write_round(&self, steps: Vec<Step>, limits: BatchLimits) -> Round {
        let mut steps = steps.into_iter().peekable();
        let mut writes = Vec::new();
        while let Some(first) = steps.peek().map(|step| step.key.clone()) {
            let batch = steps.by_ref().take(limits.keys).collect();
            writes.push(self.write(batch).map(|result| (first, result)));
        }
        let mut round = Round::default();
        for (first, result) in join_all(writes).await {
            match (result, &mut round.failure) {
                (Ok(txn), _) => round.txns.extend(txn),
                (Err(error), None) => round.failure = Some((first, error)),
                // An unknown outcome decides the exit code.
                (Err(error @ ClientError::OutcomeUnknown { .. }), Some((_, worst))) => *worst = error,
                (Err(_), Some(_)) => {}
            }
        }
        round.txns.sort_by_key(|(revision, _)| *revision);
        round
    }

    /// Writes a batch in one transaction, which it repeats without the keys that have a conflict. Returns
    /// the revision and the steps of the transaction, unless no key is left.
    async fn write(&self, mut batch: Vec<Step>) -> Result<Option<(u64, Vec<Step>)>, ClientError> {
        while !batch.is_empty() {
            self.unknown.update(|keys| keys + batch.len());
            self.report();
            let result = self.context.client.batch_write_with(transaction(&batch)).await;
            if result.as_ref().is_ok_and(|response| response.succeeded) {
                let mut counts = self.counts.borrow_mut();
                counts.written += batch.len();
                counts.transactions += 1;
                self.bar.inc(batch.len() as u64);
            }
            if !matches!(result, Err(ClientError::OutcomeUnknown { .. })) {
                self.unknown.update(|keys| keys - batch.len());
                self.report();
            }
            batch = match result {
                Ok(response) if response.succeeded => return Ok(Some((response.header.revision, batch))),
                Ok(_) => self.without_changed_keys(batch).await?,
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => {
                    self.without_ended_leases(batch).await?
                }
                Err(error) => return Err(error),
            };
        }
        Ok(None)
    }

    /// Names a key that is left alone.
    pub fn conflict(&self, key: &[u8], cause: &str) {
        self.counts.borrow_mut().conflicts += 1;
        let key = self.context.encoding.encode(key);
        self.bar.suspend(|| errln!("conflict {key}: {cause}"));
    }

    /// Counts a written key as a conflict, because the caller has taken the write back.
    pub fn retract(&mut self, key: &[u8]) {
        self.counts.get_mut().written -= 1;
        self.conflict(key, KEY_HAS_CHANGED);
        self.report();
    }

    /// Returns the final counts.
    pub fn finish(self) -> Counts {
        let counts = self.counts.into_inner();
        self.context.progress.set(format!(
            "the {} has finished, and has written {} keys",
            self.name, counts.written
        ));
        counts
    }

    async fn without_changed_keys(&self, batch: Vec<Step>) -> Result<Vec<Step>, ClientError> {
        let request = BatchGetRequest {
            keys: Vec::from_iter(batch.iter().map(|step| step.key.clone())),
            keys_only: true,
            ..BatchGetRequest::default()
        };
        let (_, rows) = self.context.client.batch_get_with(request).await?;
        let revisions = rows
            .into_iter()
            .filter_map(|row| Some((row.key, row.metadata?.mod_revision)));
        let revisions: HashMap<_, _> = revisions.collect();
        let mut rest = Vec::new();
        for step in batch {
            if revisions.get(&step.key).copied().unwrap_or(0) == step.mod_revision {
                rest.push(step);
            } else {
                self.conflict(&step.key, KEY_HAS_CHANGED);
            }
        }
        Ok(rest)
    }

    async fn without_ended_leases(&self, batch: Vec<Step>) -> Result<Vec<Step>, ClientError> {
        let mut leases = LeaseCache::default();
        let mut rest = Vec::new();
        for step in batch {
            if leases.has_ended(&self.context.client, step.lease).await? {
                self.conflict(&step.key, "its old lease has ended since the plan");
            } else {
                rest.push(step);
            }
        }
        Ok(rest)
    }

    /// Sets the text for an early end.
    fn report(&self) {
        let unknown = self.unknown.get();
        self.context.progress.set(format!(
            "the {} is incomplete: {} keys are written, and {unknown} more have an unknown outcome; to \
             finish it, {}",
            self.name,
            self.counts.borrow().written,
            self.resume
        ));
    }
}

/// Adds to an error how far the command got, and the usual cause of a missing permission.
pub fn explain(context: &Context, error: CliError) -> CliError {
    let mut progress = context.progress.text().unwrap_or_default();
    if error.exit() == Exit::Denied {
        progress.insert_str(0, "keys with the leases of other users may need the role root\n");
    }
    error.with_progress(&progress)
}

/// Returns a batch size that the server accepts, at most `keys`. No call returns `--max-txn-ops`, so this
/// sends transactions that only compare `key`.
async fn probe_txn_keys(client: &Client, key: &Bytes, keys: usize) -> Result<usize, ClientError> {
    let mut keys = keys.min(TXN_KEYS_MAX);
    loop {
        let probe = TxnRequest {
            compare: vec![Compare::mod_revision_is(key.clone(), 0); keys],
            ..TxnRequest::default()
        };
        match client.txn(probe).await {
            Err(error) if keys > 1 && error.reason() == Some(Reason::InvalidRequest) => {
                keys = (keys / 2).min(TXN_OPS_DEFAULT);
            }
            result => return result.map(|_| keys),
        }
    }
}

/// Returns a transaction that writes all keys if none has changed.
fn transaction(batch: &[Step]) -> BatchWriteRequest {
    let write = |step: &Step| BatchOperation {
        operation: Some(step.to_operation()),
    };
    BatchWriteRequest {
        operations: batch.iter().map(write).collect(),
    }
}
