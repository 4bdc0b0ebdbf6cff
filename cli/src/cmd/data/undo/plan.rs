//! The list of writes that a revert or an undelete will make. The plan keeps its own copy of the old values,
//! because these writes can fill up the history and so compact the very revision that they are restoring.

use std::collections::HashMap;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use indicatif::ProgressBar;
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::{DeleteRequest, PutRequest, put_request};
use nezha_client::{Client, ClientError, Condition, Expiry};
use nezha_support::errln;
use prost::Message;
use prost::bytes::Bytes;
use tempfile::SpooledTempFile;

use super::changes::KeyDiff;
use crate::cmd::data::expired::{ExpiredArgs, OldDeadlines};
use crate::context::Context;
use crate::error::CliError;
use crate::output::progress_bar;

/// A phase of a plan that is larger than this spills to an unnamed temporary file.
const MEMORY_BYTES_MAX: usize = 16 << 20;
const LISTED_KEYS_MAX: usize = 100;
const CACHED_LEASES_MAX: usize = 100_000;
const USE_FILE: &str = "keep the old values in a temporary file (TMPDIR selects its folder)";

/// The write of one key.
#[derive(Message)]
pub struct Step {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// `None` deletes the key.
    #[prost(bytes = "bytes", optional)]
    pub value: Option<Bytes>,
    #[prost(int64)]
    pub lease: i64,
    /// The key must still have this revision; 0: it must not exist.
    #[prost(uint64)]
    pub mod_revision: u64,
    #[prost(oneof = "put_request::Expiry", tags = "7, 8, 9")]
    expiry: Option<put_request::Expiry>,
}

impl Step {
    /// Returns the write, on the condition that the key has not changed.
    pub fn to_operation(&self) -> Operation {
        let key = self.key.clone();
        let precondition = match self.mod_revision {
            0 => Condition::Absent.to_proto(),
            revision => Condition::ModRevision(revision).to_proto(),
        };
        match self.value.clone() {
            Some(value) => Operation::Put(PutRequest {
                key,
                value,
                precondition,
                lease: self.lease,
                expiry: self.expiry,
            }),
            None => Operation::Delete(DeleteRequest { key, precondition }),
        }
    }

    /// Returns the position of its phase in a [`Plan`].
    fn phase(&self) -> usize {
        match (&self.value, self.mod_revision) {
            (Some(_), 0) => 0,
            (Some(_), _) => 1,
            (None, _) => 2,
        }
    }

    /// Returns an upper bound of the size in a transaction, which names the key twice.
    pub fn txn_bytes(&self) -> usize {
        self.encoded_len() + self.key.len() + 128
    }
}

/// The maximum size of a transaction with several steps.
#[derive(Clone, Copy)]
pub struct BatchLimits {
    pub keys: usize,
    pub bytes: usize,
}

/// The steps that create keys, then those that overwrite keys, and then the deletes, each in key order.
///
/// If the writes end early, this order has lost the least: new keys push nothing out of the history, and
/// whatever an overwritten key refers to, such as the pieces of a file, exists before and after.
#[derive(Default)]
pub struct Plan {
    phases: [Phase; 3],
    pub steps: usize,
    pub deletes: usize,
    /// Number of absent keys that cannot be restored, because their old lease or deadline has ended.
    pub skipped: usize,
    /// Number of steps whose key has a lease, before or after the step.
    pub leased: usize,
    pub txn_bytes: usize,
}

impl Plan {
    /// Returns the steps in batches, none of which is empty. A batch has steps of several phases only if it is
    /// the whole plan, and that fits into one transaction with `txn_keys` keys.
    pub fn into_batches(
        self,
        limits: BatchLimits,
        txn_keys: usize,
    ) -> impl Iterator<Item = Result<Vec<Step>, CliError>> {
        let is_atomic = self.steps <= txn_keys && self.txn_bytes <= limits.bytes;
        let steps = self.phases.into_iter().flat_map(Phase::into_steps);
        let mut steps = steps.map(|step| step.map_err(CliError::io(USE_FILE))).peekable();
        std::iter::from_fn(move || {
            let phase_of = |step: &Result<Step, CliError>| step.as_ref().ok().map(Step::phase);
            let phase = phase_of(steps.peek()?);
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < limits.keys
                && let Some(step) = steps.peek()
                && (is_atomic || phase_of(step) == phase)
            {
                bytes += step.as_ref().map_or(0, Step::txn_bytes);
                if bytes > limits.bytes && !batch.is_empty() {
                    break;
                }
                batch.extend(steps.next());
            }
            Some(batch.into_iter().collect())
        })
    }

    fn push(&mut self, step: &Step) -> io::Result<()> {
        self.steps += 1;
        self.deletes += usize::from(step.value.is_none());
        self.txn_bytes += step.txn_bytes();
        let phase = &mut self.phases[step.phase()];
        phase.steps += 1;
        phase.file.write_all(&step.encoded_len().to_le_bytes())?;
        phase.file.write_all(&step.encode_to_vec())
    }
}

struct Phase {
    file: BufWriter<SpooledTempFile>,
    steps: usize,
}

impl Default for Phase {
    fn default() -> Phase {
        let file = BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX));
        Phase { file, steps: 0 }
    }
}

impl Phase {
    fn into_steps(self) -> impl Iterator<Item = io::Result<Step>> {
        // `Planner::finish` has flushed it.
        let mut file = BufReader::new(self.file.into_parts().0);
        (0..self.steps).map(move |_| read_step(&mut file))
    }
}

fn read_step(file: &mut impl Read) -> io::Result<Step> {
    let mut length = [0; size_of::<usize>()];
    file.read_exact(&mut length)?;
    let mut bytes = vec![0; usize::from_le_bytes(length)];
    file.read_exact(&mut bytes)?;
    Ok(Step::decode(Bytes::from(bytes))?)
}

/// Builds a plan. Lists the first steps and all skipped keys on stderr.
pub struct Planner<'a> {
    context: &'a Context,
    /// Counts the keys that the caller has read.
    pub bar: ProgressBar,
    leases: LeaseCache,
    deadlines: OldDeadlines,
    plan: Plan,
}

impl<'a> Planner<'a> {
    /// `name` is that of the command.
    pub fn new(context: &'a Context, name: &str, expired: ExpiredArgs) -> Planner<'a> {
        Planner {
            context,
            bar: progress_bar(context, &format!("{name}: {{pos}} keys read, {{elapsed}}"), 0),
            leases: LeaseCache::default(),
            deadlines: OldDeadlines::new(expired),
            plan: Plan::default(),
        }
    }

    /// Adds the step that undoes a change. Call it in key order.
    pub async fn add(&mut self, KeyDiff { key, old, new }: KeyDiff) -> Result<(), CliError> {
        let current = new.and_then(|row| row.metadata).unwrap_or_default();
        let previous = old.as_ref().and_then(|row| row.metadata).unwrap_or_default();
        let expiry = self
            .deadlines
            .expiry(&self.context.client, previous.deadline_ms)
            .await?;
        let mut step = Step {
            key,
            value: old.map(|row| row.value),
            lease: previous.lease,
            mod_revision: current.mod_revision,
            expiry: expiry.and_then(Expiry::to_proto),
        };
        let key = || self.context.encoding.encode(&step.key);
        let mut cause = "";
        // Without the change, the key would have ended with its lease, or at its deadline.
        if self.leases.has_ended(&self.context.client, step.lease).await? {
            cause = ": its old lease has ended";
            step.value = None;
            step.lease = 0;
        } else if expiry.is_none() {
            cause = ": its deadline has passed (--ttl gives it a new one)";
            step.value = None;
        }
        if step.value.is_none() && step.mod_revision == 0 {
            self.bar.suspend(|| errln!("skip    {}{cause}", key()));
            self.plan.skipped += 1;
            return Ok(());
        }
        if self.plan.steps < LISTED_KEYS_MAX {
            let action = if step.value.is_some() { "restore" } else { "delete" };
            self.bar.suspend(|| errln!("{action:<7} {}{cause}", key()));
        }
        self.plan.leased += usize::from(step.lease != 0 || current.lease != 0);
        self.plan.push(&step).map_err(CliError::io(USE_FILE))
    }

    pub fn finish(mut self) -> Result<Plan, CliError> {
        self.bar.finish_and_clear();
        if self.plan.steps > LISTED_KEYS_MAX {
            errln!(
                "and {} more; `kvctl diff` lists all changed keys",
                self.plan.steps - LISTED_KEYS_MAX
            );
        }
        for phase in &mut self.plan.phases {
            phase.file.rewind().map_err(CliError::io(USE_FILE))?;
        }
        Ok(self.plan)
    }
}

/// Caches which leases no longer exist.
#[derive(Default)]
pub struct LeaseCache(HashMap<i64, bool>);

impl LeaseCache {
    pub async fn has_ended(&mut self, client: &Client, id: i64) -> Result<bool, ClientError> {
        if self.0.len() >= CACHED_LEASES_MAX {
            self.0.clear();
        }
        if id != 0 && !self.0.contains_key(&id) {
            self.0
                .insert(id, client.lease_time_to_live(id, false).await?.ttl < 0);
        }
        Ok(id != 0 && self.0[&id])
    }
}
