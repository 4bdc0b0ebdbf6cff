//! Sends the steps of an import to its target, and verifies each batch of keys.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::select_ok;
use futures::{TryStreamExt, stream};
use nezha_api::errors::Reason;
use nezha_api::etcd::{KeyValue, RangeRequest};
use nezha_api::field_count::TXN;
use nezha_api::import::KeysHash;
use nezha_api::v1::{
    ImportLease, ImportRequest, ImportResponse, ImportRole, ImportStep, ImportUser, StatusResponse,
};
use nezha_api::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX, SUBMESSAGES_MAX};
use nezha_client::Client;
use nezha_etcd_snapshot::{EtcdSnapshot, Lease};
use prost::Message;

use crate::context::Context;
use crate::error::{CliError, Exit, exit_of};
use crate::output::progress_bar;

/// How far the target's revision jumps past the source's, as etcd recommends for a restore. The gap covers
/// any revisions that clients saw on the source after its snapshot was taken.
const REVISION_BUMP: u64 = 1_000_000_000;
/// Maximum size of a batch with several keys, in bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys or leases in a batch. A read from the entry cache decodes all keys of its batch.
const BATCH_ITEMS_MAX: usize = 256;
/// Maximum number of leases that one step revokes. Each may have many keys.
const REVOKED_LEASES_MAX: usize = 100;
/// Number of steps in flight, which hides the round trips and the syncs of the log.
const CONCURRENT_STEPS: usize = 24;
/// Time after which a step is sent again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The cluster that receives an import.
pub struct ImportTarget<'a> {
    context: &'a Context,
    client: Client,
    /// Has the limits of the cluster.
    status: StatusResponse,
    /// The step FINISH. BEGIN has the same fields, so that the target checks them early.
    last_step: ImportRequest,
    /// Number of copied keys of each lease.
    lease_keys: HashMap<i64, u64>,
    /// Number of keys that the target has confirmed.
    copied_keys: AtomicUsize,
}

impl<'a> ImportTarget<'a> {
    /// Connects to the cluster of --endpoints, and changes nothing.
    pub async fn connect(context: &'a Context) -> Result<Self, CliError> {
        // Unlike a status, this call waits for members that are still starting.
        context.client.auth_status().await?;
        let statuses = context
            .endpoints
            .iter()
            .map(|endpoint| Box::pin(context.client.status(endpoint)));
        let ((_, status), _) = select_ok(statuses).await?;
        let mut options = context.options.clone();
        options.timeout = options.timeout.max(2 * ATTEMPT_TIMEOUT);
        options.attempt_timeout = ATTEMPT_TIMEOUT;
        Ok(Self {
            context,
            client: Client::connect(&context.endpoints, options)?,
            status,
            last_step: ImportRequest {
                id: RandomState::new().hash_one(()).max(1),
                step: ImportStep::Finish.into(),
                ..ImportRequest::default()
            },
            lease_keys: HashMap::new(),
            copied_keys: AtomicUsize::new(0),
        })
    }

    /// Checks that the target accepts all `keys` of `snapshot`. Reads them only if it may refuse one.
    pub fn check_limits(
        &self,
        snapshot: &EtcdSnapshot,
        keys: impl Iterator<Item = Result<KeyValue, CliError>>,
    ) -> Result<(), CliError> {
        let (key_max, value_max) = (self.status.key_bytes_max, self.status.value_bytes_max);
        let problem = |key_bytes: usize, value_bytes: usize| {
            if key_bytes as u64 > key_max {
                return Some(format!(
                    "it has {key_bytes} bytes, limit {key_max}; delete it in the source"
                ));
            }
            (value_bytes as u64 > value_max).then(|| {
                format!("its value has {value_bytes} bytes, limit {value_max} (--value-bytes-max of kvd)")
            })
        };
        let exceeds_lease = |count, bytes| count > DELETED_KEYS_MAX || bytes > DELETED_KEY_BYTES_MAX;
        let all_key_bytes_max = snapshot.key_count * snapshot.key_bytes_max as u64;
        let may_exceed_lease =
            !snapshot.leases.is_empty() && exceeds_lease(snapshot.key_count, all_key_bytes_max);
        if !may_exceed_lease && problem(snapshot.key_bytes_max, snapshot.value_bytes_max).is_none() {
            return Ok(());
        }
        let mut attached: HashMap<i64, (u64, u64)> = HashMap::new();
        for pair in keys {
            let KeyValue {
                key, value, lease, ..
            } = pair?;
            if let Some(problem) = problem(key.len(), value.len()) {
                let key = self.context.encoding.encode(&key);
                return Err(refused(format!("cannot import the key {key:.200}: {problem}")));
            }
            let (count, bytes) = attached.entry(lease).or_default();
            *count += 1;
            *bytes += key.len() as u64;
            if lease != 0 && exceeds_lease(*count, *bytes) {
                return Err(refused(format!(
                    "cannot import the lease {lease:x}: too many keys, limit 1,000,000 keys or 128 MiB; \
                     attach some of them to another lease in the source"
                )));
            }
        }
        Ok(())
    }

    /// Takes the counts, users and roles for the first and the last step from `snapshot`. Sends nothing.
    pub fn prepare(&mut self, snapshot: &EtcdSnapshot) -> Result<(), CliError> {
        let last = &mut self.last_step;
        let auth = snapshot.auth.clone();
        last.key_count = snapshot.key_count;
        last.lease_count = snapshot.leases.len() as u64;
        last.enable_auth = auth.enabled;
        last.users.extend(auth.users.into_iter().map(|user| ImportUser {
            password_hash: (!user.options.unwrap_or_default().no_password).then_some(user.password),
            name: user.name,
            roles: user.roles,
        }));
        last.roles.extend(auth.roles.into_iter().map(|role| ImportRole {
            name: role.name,
            permissions: role.permissions,
        }));
        if TXN
            .items
            .count(&last.encode_to_vec(), SUBMESSAGES_MAX)
            .is_ok_and(|count| count >= SUBMESSAGES_MAX)
        {
            let text = "too many users and roles: limit about 25,000 users or 100,000 permissions";
            return Err(refused(text.to_owned()));
        }
        Ok(())
    }

    /// Begins the import of `snapshot`. The target then has no keys and leases, and rejects other clients.
    pub async fn begin(&self, snapshot: &EtcdSnapshot) -> Result<(), CliError> {
        self.record_copied(0);
        self.begin_at(snapshot.revision.cast_unsigned() + REVISION_BUMP)
            .await
    }

    /// Counts `keys` more keys as copied, for the message after an error, a timeout or Ctrl-C.
    fn record_copied(&self, keys: usize) {
        let copied = self.copied_keys.fetch_add(keys, Ordering::Relaxed) + keys;
        self.context.progress.set(format!(
            "copied {copied} of {} keys; if `kvctl status` reports an unfinished import, run this command \
             again, or discard the copy with `kvctl import --abort`",
            self.last_step.key_count
        ));
    }

    async fn begin_at(&self, revision: u64) -> Result<(), CliError> {
        let request = ImportRequest {
            step: ImportStep::Begin.into(),
            revision,
            ..self.last_step.clone()
        };
        while self.send(&request).await?.1.discarding {}
        Ok(())
    }

    /// Replaces an unfinished import by an empty one.
    pub async fn abort(self) -> Result<(), CliError> {
        // Unlike the status of a member, a read is linearizable.
        let read = RangeRequest {
            key: "\0".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        match self.client.range(read).await {
            Ok(_) => return Err(refused("the target has no unfinished import".to_owned())),
            Err(error) if error.reason() == Some(Reason::Importing) => {}
            Err(error) => return Err(error.into()),
        }
        self.begin_at(0).await?;
        self.finish(&[]).await.map(drop)
    }

    /// Writes all leases and keys.
    pub async fn copy(
        &mut self,
        leases: &[Lease],
        keys: impl Iterator<Item = Result<KeyValue, CliError>>,
    ) -> Result<(), CliError> {
        self.send_leases(ImportStep::Copy, leases, BATCH_ITEMS_MAX)
            .await?;
        let template = "import: {bar:30} {pos} of {len} keys, {elapsed}";
        let bar = progress_bar(self.context, template, self.last_step.key_count);
        let mut keys = bar.wrap_iter(keys).peekable();
        let mut lease_keys = HashMap::new();
        let mut next_batch = || {
            let mut request = self.request(ImportStep::Copy);
            let mut bytes = 0;
            while let Some(pair) = keys.next_if(|pair| {
                bytes += pair.as_ref().map_or(0, Message::encoded_len);
                request.keys.is_empty() || bytes <= BATCH_BYTES_MAX && request.keys.len() < BATCH_ITEMS_MAX
            }) {
                let pair = pair?;
                *lease_keys.entry(pair.lease).or_default() += 1;
                request.keys.push(pair);
            }
            Ok((!request.keys.is_empty()).then_some(request))
        };
        self.send_all(std::iter::from_fn(|| next_batch().transpose()))
            .await?;
        self.lease_keys = lease_keys;
        Ok(())
    }

    /// Revokes the leases that have `ended` in the source, and finishes the import. Returns the revision.
    pub async fn finish(mut self, ended: &[Lease]) -> Result<u64, CliError> {
        self.send_leases(ImportStep::Revoke, ended, REVOKED_LEASES_MAX)
            .await?;
        for lease in ended {
            self.last_step.lease_count -= 1;
            self.last_step.key_count -= self.lease_keys.get(&lease.id).unwrap_or(&0);
        }
        match self.send(&self.last_step).await {
            // The step was repeated after it had replaced the users.
            Err(error) if error.exit() == Exit::Denied && self.last_step.enable_auth => {
                Err(CliError::Member {
                    exit: Exit::Timeout,
                    text:
                        "the import has probably finished, but its last response was lost; use --user with a \
                       user of the source from now on"
                            .to_owned(),
                })
            }
            result => Ok(result?.0),
        }
    }

    fn request(&self, step: ImportStep) -> ImportRequest {
        ImportRequest {
            id: self.last_step.id,
            step: step.into(),
            ..ImportRequest::default()
        }
    }

    async fn send_leases(&self, step: ImportStep, leases: &[Lease], per_step: usize) -> Result<(), CliError> {
        let message = |&Lease { id, ttl, .. }: &Lease| ImportLease { id, ttl };
        let request = |leases: &[Lease]| ImportRequest {
            leases: leases.iter().map(message).collect(),
            ..self.request(step)
        };
        self.send_all(leases.chunks(per_step).map(request).map(Ok)).await
    }

    async fn send_all(
        &self,
        requests: impl Iterator<Item = Result<ImportRequest, CliError>>,
    ) -> Result<(), CliError> {
        let send = |request: ImportRequest| async move {
            self.send(&request).await?;
            self.record_copied(request.keys.len());
            Ok(())
        };
        stream::iter(requests)
            .try_for_each_concurrent(CONCURRENT_STEPS, send)
            .await
    }

    /// Runs one step, and verifies its keys. Also returns the revision of the target.
    async fn send(&self, request: &ImportRequest) -> Result<(u64, ImportResponse), CliError> {
        // The usual hint "nothing was changed" would be wrong here.
        let (header, response) = self
            .client
            .import(request)
            .await
            .map_err(|error| CliError::Member {
                exit: match error.reason() {
                    Some(Reason::InvalidState) if request.step() != ImportStep::Begin => Exit::TargetChanged,
                    _ => exit_of(&error),
                },
                text: format!("cannot write to the target: {error}"),
            })?;
        let mut hash = KeysHash::default();
        request.keys.iter().for_each(|pair| hash.add(pair));
        if response.hash != hash.finish() {
            return Err(CliError::Member {
                exit: Exit::TargetChanged,
                text: "the keys in the target differ from those of the source".to_owned(),
            });
        }
        Ok((header.revision, response))
    }
}

fn refused(problem: String) -> CliError {
    CliError::Member {
        exit: Exit::Refused,
        text: format!("{problem}\nnothing was changed"),
    }
}
