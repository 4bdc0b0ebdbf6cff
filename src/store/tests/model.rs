//! The model of the store: the effect of puts and deletes on keys. It shares no code with the store.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_vlog::{Codec, Command, LogId, record_len};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::command::WriteResult;
use crate::index::IndexEntry;

/// Value and log index by key.
pub(crate) type Rows = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

/// Start of the values that are stored compressed, so that a value determines its record.
const COMPRESSED: &[u8] = b"compressed";

/// A put of a value, or a delete.
pub(crate) struct KeyWrite(pub Vec<u8>, pub Option<Vec<u8>>);

impl KeyWrite {
    /// Values are small or large, some are compressed, and keys are reused.
    pub fn random(rng: &mut StdRng, delete_once_in: i32) -> KeyWrite {
        let key = format!("key-{}", rng.random_range(0..30)).into_bytes();
        if rng.random_range(0..delete_once_in) == 0 {
            return KeyWrite(key, None);
        }
        let len = [
            rng.random_range(0..16),
            rng.random_range(17..600),
            rng.random_range(1000..3000),
        ];
        let value = vec![rng.random(); len[rng.random_range(0..3)]];
        let prefix = if value.first().is_some_and(|byte| byte % 4 == 0) {
            COMPRESSED
        } else {
            b""
        };
        KeyWrite(key, Some([prefix, &value].concat()))
    }

    pub fn command(&self) -> Command {
        match &self.1 {
            Some(value) if value.starts_with(COMPRESSED) => Command::put(&self.0, value).compress(Codec::Lz4),
            Some(value) => Command::put(&self.0, value),
            None => Command::delete(&self.0),
        }
    }

    /// Returns `rows` after this write at a log index.
    pub fn after(&self, mut rows: Rows, index: u64) -> Rows {
        match &self.1 {
            Some(value) => rows.insert(self.0.clone(), (value.clone(), index)),
            None => rows.remove(&self.0),
        };
        rows
    }
}

/// A live key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ModelRow {
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
}

impl ModelRow {
    /// Returns the row of an index entry.
    pub fn of(entry: &IndexEntry, value: Bytes) -> ModelRow {
        ModelRow {
            value,
            create_revision: entry.create_revision,
            mod_revision: entry.mod_revision,
            version: entry.version,
        }
    }
}

/// State that must be equal on all replicas with the same applied index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Model {
    pub applied: Option<LogId>,
    pub revision: u64,
    pub membership_log_id: Option<LogId>,
    pub membership: Bytes,
    pub max_node_id: u64,
    pub rows: BTreeMap<Bytes, ModelRow>,
}

impl Model {
    /// Returns the state of a new store.
    pub fn new() -> Model {
        Model {
            revision: 1,
            ..Model::default()
        }
    }

    /// Returns the sum of the record lengths of all live keys, before compression.
    pub fn original_bytes(&self) -> u64 {
        let lens = self
            .rows
            .iter()
            .map(|(key, row)| record_len(key.len(), row.value.len()));
        lens.sum()
    }

    /// Applies a put, or a delete if there is no value, unless the key lacks the `required` revision.
    pub fn write(&mut self, key: Bytes, value: Option<Bytes>, required: Option<u64>) -> WriteResult {
        let current = self.rows.get(&key).map_or(0, |row| row.mod_revision);
        let succeeded = required.is_none_or(|required| required == current);
        let deleted = succeeded && value.is_none() && self.rows.remove(&key).is_some();
        self.revision += u64::from(deleted);
        if let Some(value) = value.filter(|_| succeeded) {
            self.put_all([(key.clone(), value)]);
        }
        WriteResult {
            succeeded,
            deleted,
            mod_revision: self.rows.get(&key).map_or(0, |row| row.mod_revision),
            revision: self.revision,
        }
    }

    /// Applies the puts of one transaction.
    pub fn put_all(&mut self, puts: impl IntoIterator<Item = (Bytes, Bytes)>) {
        self.revision += 1;
        for (key, value) in puts {
            let found = self.rows.get(&key);
            let row = ModelRow {
                value,
                create_revision: found.map_or(self.revision, |row| row.create_revision),
                mod_revision: self.revision,
                version: found.map_or(0, |row| row.version) + 1,
            };
            self.rows.insert(key, row);
        }
    }
}
