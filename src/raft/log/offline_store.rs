//! Modifies a store while Raft is not running, to replay a backup or start a new cluster from existing data.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::log::auth_change::Change;
use nezha_api::log::request::Request;
use nezha_api::log::{AuthChange, RaiseFeatureLevel};
use nezha_store::data_dir::{DataDir, io_error};
use nezha_store::index::{RocksEngine, RocksOptions, feature_level};
use nezha_store::system::auth::{Caller, token_key};
use nezha_store::{ApplyContext, SnapshotInstall, Store, StoreError, StoreOptions, command};
use nezha_vlog::{Command, Entry, LogId, Payload, Seq, Vote, Writer};

use crate::types::codec::{encode_membership, max_node_id};
use crate::types::{MemberAddrs, Membership, NodeId};

/// The start of 2026, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_767_225_600_000;
/// How far to raise a revision that is already ahead of the clock, as etcd recommends.
const REVISION_BUMP: u64 = 1_000_000_000;
/// Maximum number of entries that one call applies.
const APPLY_ENTRIES_MAX: u64 = 4096;

/// Returns a revision above all that the lost cluster and earlier restores of it have reached: the
/// microseconds since 2026. No cluster commits a million revisions per second. A fixed increase would not do,
/// because two restores of one backup would then hand out the same revisions.
fn raised_revision(revision: u64, clock_ms: u64) -> u64 {
    // JSON parsers are exact only up to 2^53.
    let micros = clock_ms
        .saturating_sub(EPOCH_MS)
        .saturating_mul(1000)
        .min(1 << 52);
    if micros > revision {
        micros
    } else {
        revision + REVISION_BUMP
    }
}

/// Whether `entry` begins an import, and so may add more than one revision.
fn bumps_revision(entry: &Entry) -> bool {
    let Payload::Command(Command::WithoutValues { request, .. }) = &entry.payload else {
        return false;
    };
    !request.is_empty()
        && matches!(command::decode_request(request, entry.log_id.index),
            Ok((_, Request::Import(import))) if import.request.iter().any(|step| step.revision > 0))
}

/// A store whose log this thread writes. Blocking: every method.
pub struct OfflineStore {
    /// The open store, which no Raft instance uses.
    pub store: Store,
    writer: Writer,
}

impl OfflineStore {
    /// Takes the results of [`Store::open`].
    pub fn new(store: Store, writer: Writer) -> Self {
        Self { store, writer }
    }

    /// Opens or creates the store in `data`.
    pub fn open(data: Arc<DataDir>, options: StoreOptions) -> Result<Self, StoreError> {
        let engine = Arc::new(RocksEngine::new(&RocksOptions::default()));
        let (store, writer, _) = Store::open(data, engine, options)?;
        Ok(Self { store, writer })
    }

    fn log_error(&self, error: nezha_vlog::Error) -> StoreError {
        StoreError::log(&self.store.data().log_dir(), error)
    }

    /// Makes a submission to the log durable.
    fn sync(&mut self, submitted: Result<Seq, nezha_vlog::Error>) -> Result<(), StoreError> {
        let seq = submitted.map_err(|error| self.log_error(error))?;
        while self.store.log().durable_seq() < seq {
            if self
                .writer
                .flush()
                .map_err(|error| self.log_error(error))?
                .is_none()
            {
                let failed = io_error("write", self.store.data().path());
                return Err(failed(io::ErrorKind::StorageFull.into()).into());
            }
        }
        Ok(())
    }

    /// Installs a snapshot in a store with an empty log.
    pub fn install(&mut self, incoming: SnapshotInstall) -> Result<(), StoreError> {
        let staged = incoming.finish()?;
        self.store.install(&staged)?;
        self.sync(self.store.log().purge(staged.applied(), Box::new(|_| {})))
    }

    /// Appends entries, and applies the log until the store has `revision_max`. Removes the later entries.
    pub fn replay(&mut self, entries: Vec<Entry>, revision_max: u64) -> Result<(), StoreError> {
        let log = self.store.log().clone();
        self.sync(log.append(entries, Box::new(|_| {})))?;
        let context = ApplyContext {
            max_node_id: &max_node_id,
            responds: &|_| false,
            on_changes: None,
        };
        loop {
            let state = self.store.reader().index().state();
            let applied = state.applied.map(|id| id.index);
            if state.revision >= revision_max {
                return self.sync(log.truncate_after(applied, Box::new(|_| {})));
            }
            // An entry that changes keys adds one revision.
            let count = APPLY_ENTRIES_MAX.min(revision_max - state.revision);
            let next = applied.map_or(0, |applied| applied + 1);
            let read = log.entries_without_values(next..next + count, self.store.options().inline_value_max);
            let mut entries = read.map_err(|error| self.log_error(error))?;
            if let Some(position) = entries.iter().position(bumps_revision) {
                entries.truncate(position + 1);
            }
            if entries.is_empty() {
                return Ok(());
            }
            self.store.apply(entries, &context)?;
        }
    }

    /// Deletes `keys`, with one entry for each.
    pub fn delete(&mut self, keys: &[Bytes]) -> Result<(), StoreError> {
        self.write(keys.iter().map(|key| command::delete(Caller::MEMBER, key, None)))
    }

    /// Appends and applies commands in the term of the last entry. Does nothing if there never was one.
    pub fn write(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<(), StoreError> {
        let Some(last) = self.store.log().last_log_id() else {
            return Ok(());
        };
        let entries = (last.index + 1..).zip(commands).map(|(index, command)| Entry {
            log_id: LogId { index, ..last },
            payload: Payload::Command(command.seal(index)),
        });
        self.replay(entries.collect(), u64::MAX)
    }

    /// Makes `voters` the only members, like etcd's `--force-new-cluster`, and replaces the key of tokens.
    /// Unless `keeps_revision`, raises the revision and drops the history. Returns the new revision.
    ///
    /// Applies the whole log. This includes entries that may not have reached a majority, because
    /// acknowledged writes may be among them. `id` is this member.
    pub fn force_new_cluster(
        mut self,
        id: NodeId,
        voters: BTreeMap<NodeId, MemberAddrs>,
        keeps_revision: bool,
    ) -> Result<u64, StoreError> {
        self.replay(Vec::new(), u64::MAX)?;
        let log = self.store.log().clone();
        let last = log.last_log_id();
        let first = last.map_or(0, |last| last.index + 1);
        let state = self.store.reader().index().state();
        let mut requests = Vec::new();
        // Like a leader, this writes nothing at a lower level.
        if state.feature_level < feature_level::OLDEST_PEER {
            requests.push(Request::RaiseFeatureLevel(RaiseFeatureLevel {
                level: feature_level::OLDEST_PEER,
                membership_index: first,
            }));
        }
        if self.store.reader().system().auth().is_enabled() {
            let former = state.max_node_id.saturating_sub(voters.len() as u64);
            let change = Some(Change::ReplaceTokenKey(token_key::generate(former)));
            requests.push(Request::Auth(AuthChange { change }));
        }
        if !keeps_revision && !planted!("restore-keeps-revision") {
            let revision = self.store.reader().index().revision();
            let clock_ms = self.store.executor().clock_ms();
            // The history starts now: it has no state of the time since the backup.
            requests.push(Request::ClockMs(clock_ms));
            requests.push(Request::ForceRevision(raised_revision(revision, clock_ms)));
        }
        let term = log
            .vote()
            .map(|vote| vote.term)
            .max(last.map(|last| last.term))
            .unwrap_or(0)
            + 1;
        let membership = Membership::new(vec![voters.keys().copied().collect()], voters);
        let membership = encode_membership(&membership.expect("each voter has a node"));
        let entry = |index, payload| Entry {
            log_id: LogId::new(term, id, index),
            payload,
        };
        let mut entries = vec![entry(first, Payload::Membership(membership))];
        for (index, request) in (first + 1..).zip(requests) {
            entries.push(entry(
                index,
                Payload::Command(command::request(request).seal(index)),
            ));
        }
        // The term of an entry must not be above the vote.
        self.sync(log.save_vote(
            Vote {
                term,
                node: id,
                committed: false,
            },
            Box::new(|_| {}),
        ))?;
        self.replay(entries, u64::MAX)?;
        self.sync(log.save_committed(log.last_log_id()))?;
        self.store.flush()?;
        Ok(self.store.reader().index().revision())
    }
}

#[cfg(test)]
mod tests {
    use nezha_store::index::MapEngine;
    use nezha_vlog::fs::CrashFs;

    use super::*;

    #[test]
    fn a_later_restore_of_the_same_backup_has_a_higher_revision() {
        let first = raised_revision(7, EPOCH_MS + 60_000);
        assert_eq!(raised_revision(7, EPOCH_MS + 61_000), first + 1_000_000);
        assert_eq!(
            raised_revision(first, 0),
            first + REVISION_BUMP,
            "the clock is wrong"
        );
    }

    /// The restored cluster would otherwise lack the last writes of its backup.
    #[test]
    fn a_replay_onto_a_full_disk_fails() {
        let fs = CrashFs::new();
        let data = Arc::new(DataDir::unlocked(Arc::new(fs.clone()), "/data".as_ref()).unwrap());
        let (store, writer, _) =
            Store::open(data, Arc::new(MapEngine::default()), StoreOptions::default()).unwrap();
        fs.fill(0);
        let entry = Entry {
            log_id: LogId::new(1, 1, 0),
            payload: Payload::Command(Command::put(b"key", &[7; 100_000]).seal(0)),
        };
        let error = OfflineStore::new(store, writer)
            .replay(vec![entry], u64::MAX)
            .unwrap_err();
        assert!(error.is_no_space(), "{error}");
    }
}
