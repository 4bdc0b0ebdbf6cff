//! Serves the steps of an import on the leader. `store/apply/import.rs` applies them.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::errors::{self, CallError, Reason};
use nezha_api::import::KeysHash;
use nezha_api::v1::{ImportRequest, ImportResponse, ImportStep};
use nezha_store::system::auth::{COST_MAX, check_import};
use nezha_store::{StoreError, SuperVersion, command};
use nezha_vlog::StoredValue;
use nezha_vlog::format::BODY_LEN_MAX;

use super::{KvHandler, validate};
use crate::gate::call_context::CallContext;
use crate::tasks::lease_expiry::TTL_MAX;

/// Maximum number of keys, and of leases, in one step.
const ITEMS_MAX: usize = 10_000;
/// Highest revision and version. JSON parsers use 64-bit floats, which are exact only up to 2^53.
const NUMBER_MAX: i64 = 1 << 52;

impl KvHandler {
    /// Runs one step of an import. `leases_max` is the number of leases that this member can hold.
    pub async fn import(
        self: &Arc<Self>,
        request: ImportRequest,
        leases_max: u64,
        call: CallContext,
    ) -> Result<ImportResponse, CallError> {
        self.validate_import(&request, leases_max)?;
        let id = request.id;
        let step = request.step();
        let token_key = (step == ImportStep::Finish).then(|| self.token_keys.generate());
        // Copies, so that the values are freed with the request.
        let keys = Vec::from_iter(request.keys.iter().map(|pair| Bytes::copy_from_slice(&pair.key)));
        let command = command::import(call.caller, request, token_key);
        require(
            command.size() <= BODY_LEN_MAX,
            "keys",
            "exceed 64 MiB; use several steps",
        )?;
        let result = self.proposer.write(command, call.clone()).await?;
        let discarding = self.store.system().import_state().is_discarding;
        match step {
            ImportStep::Begin if !discarding => tracing::info!(id, "import started, rejecting other clients"),
            ImportStep::Finish => tracing::info!(id, revision = result.revision, "import finished"),
            _ => {}
        }
        let super_version = self.store.super_version();
        let read = self.readers.run(&call, move || read_back(&super_version, keys));
        let hash = read
            .await
            .and_then(|hash| hash.map_err(|error| self.responder.local_store_error(&error)))
            .map_err(|error| errors::response_failed(&self.responder.name, &error))?;
        Ok(ImportResponse {
            header: Some(self.responder.header(result.revision)),
            discarding,
            hash,
        })
    }

    fn validate_import(&self, request: &ImportRequest, leases_max: u64) -> Result<(), CallError> {
        require(request.id != 0, "id", "must not be 0")?;
        require(request.step() != ImportStep::Unspecified, "step", "is unknown")?;
        validate_revision(request.revision)?;
        require(request.keys.len() <= ITEMS_MAX, "keys", "are more than 10,000")?;
        require(
            request.leases.len() <= ITEMS_MAX,
            "leases",
            "are more than 10,000",
        )?;
        for pair in &request.keys {
            validate::key(&pair.key)?;
            validate::value(&pair.value, self.value_bytes_max)?;
            let is_valid = (1..=pair.mod_revision).contains(&pair.create_revision)
                && (1..=NUMBER_MAX).contains(&pair.version);
            require(is_valid, "keys", "have an invalid revision or version")?;
        }
        for lease in &request.leases {
            let is_valid = lease.id != 0 && (1..=TTL_MAX).contains(&lease.ttl);
            require(is_valid, "leases", "have an invalid id or TTL")?;
        }
        if request.lease_count > leases_max {
            let count = request.lease_count;
            let text =
                format!("too many leases: {count}, limit {leases_max}; raise --client-memory-bytes of kvd");
            return Err(errors::refused(Reason::LimitExceeded, &text));
        }
        for user in &request.users {
            let hash = String::from_utf8_lossy(user.password_hash());
            if hash
                .parse()
                .is_ok_and(|hash: bcrypt::HashParts| hash.get_cost() > COST_MAX)
            {
                let text = format!(
                    "the password of {:.64} has a bcrypt cost above {COST_MAX}; lower --bcrypt-cost of etcd, \
                     and set the password again",
                    user.name
                );
                return Err(errors::refused(Reason::InvalidAuthRequest, &text));
            }
        }
        check_import(request).map_err(|text| errors::refused(Reason::InvalidAuthRequest, &text))
    }
}

pub(super) fn validate_revision(revision: u64) -> Result<(), CallError> {
    require(revision <= NUMBER_MAX as u64, "revision", "exceeds 2^52")
}

fn require(condition: bool, field: &str, problem: &str) -> Result<(), CallError> {
    condition
        .then_some(())
        .ok_or_else(|| errors::invalid_request(field, problem))
}

/// Returns the hash of `keys` as the index and the files have them. Blocking. Memory: one value.
fn read_back(super_version: &SuperVersion, keys: Vec<Bytes>) -> Result<Bytes, StoreError> {
    let entries = super_version.index().multi_get(&keys)?;
    let mut hash = KeysHash::default();
    for (key, entry) in keys.into_iter().zip(entries) {
        if let Some(entry) = entry {
            // `read_local` would take the value from the entry cache, and decode the whole batch for it.
            let value = match super_version.read_record(&entry, &key)? {
                Some(record) => super_version.original(&entry, StoredValue::of_verified(&record))?,
                None => super_version.read_local(&entry, &key)?,
            };
            hash.add(&entry.key_value(key, value));
        }
    }
    Ok(hash.finish())
}
