//! Writes changes to RocksDB.

use std::sync::atomic::Ordering;

use rocksdb::{WriteBatch, WriteOptions};

use super::RocksIndex;
use crate::index::{IndexError, WriteSet, format};

impl RocksIndex {
    /// Writes a change. Errors: `WouldBlock` if RocksDB delays writes, unless `may_block`.
    pub(super) fn write_set(&self, set: WriteSet, may_block: bool) -> Result<(), IndexError> {
        let mut batch = WriteBatch::default();
        for (key, entry) in &set.entries {
            match entry {
                Some(entry) => batch.put(format::user_key(key), format::encode_entry(entry)),
                None => batch.delete(format::user_key(key)),
            }
        }
        for (key, value) in &set.system {
            match value {
                Some(value) => batch.put(format::system_key(key), value),
                None => batch.delete(format::system_key(key)),
            }
        }
        for (bucket, key, value) in &set.history.rows {
            batch.put(format::history_key(*bucket, key), value);
        }
        let dropped = &set.history.dropped;
        if !dropped.is_empty() {
            // A range tombstone is atomic with the rest of the batch, and does not affect older RocksDB
            // snapshots.
            batch.delete_range(
                format::history_key(dropped.start, b""),
                format::history_key(dropped.end, b""),
            );
        }
        // Commits do not run concurrently, so these values stay valid until the write ends. The write holds
        // no lock, because readers need the state.
        let inner = self.lock();
        let live = inner.live.after(&set.live_delta);
        let history_value_bytes = inner.history_value_bytes.after(&set.history.value_delta);
        let membership_log_id = inner.state.membership_log_id;
        drop(inner);
        put_live_bytes(&mut batch, &live, format::live_key);
        put_live_bytes(&mut batch, &history_value_bytes, format::history_bytes_key);
        batch.put(format::KEY_STATE, format::encode_state(&set.state));
        if membership_log_id != set.state.membership_log_id {
            batch.put(format::KEY_MEMBERSHIP, format::encode_membership(&set.state));
        }
        let (revision, bytes) = (set.state.revision, batch.size_in_bytes() as u64);
        // After `WouldBlock`, it stays ahead until the caller repeats the commit.
        self.committing_revision.store(revision, Ordering::SeqCst);
        self.write("commit", batch, may_block)?;
        self.unchecked_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.committed_revision.store(revision, Ordering::SeqCst);
        let mut inner = self.lock();
        inner.live.set(live);
        inner.history_value_bytes.set(history_value_bytes);
        inner.state = set.state;
        inner.commits += 1;
        Ok(())
    }

    pub(super) fn write(
        &self,
        op: &'static str,
        batch: WriteBatch,
        may_block: bool,
    ) -> Result<(), IndexError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(!may_block);
        let written = self.db.write_opt(batch, &options);
        written.map_err(|error| self.error(op, &error, may_block))
    }
}

fn put_live_bytes<K: Copy>(batch: &mut WriteBatch, changed: &[(K, u64)], key: fn(K) -> Vec<u8>) {
    for &(of, bytes) in changed {
        match bytes {
            0 => batch.delete(key(of)),
            _ => batch.put(key(of), bytes.to_le_bytes()),
        }
    }
}
