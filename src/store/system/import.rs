//! The state of the last import. `apply/import.rs` changes it.

use bytes::Bytes;

use super::row::{self, SystemBatch, SystemRow};
use crate::index::{Index, IndexError, IndexView};

/// One row with an empty key, which exists after the first import has begun.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ImportState {
    /// Id of the import. Steps with another id are refused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Revision at which it has finished; 0 until then. This revision has changed no key.
    #[prost(uint64, tag = "2")]
    pub finish_revision: u64,
    /// Number of leases in the store, until the import has finished.
    #[prost(uint64, tag = "3")]
    pub(crate) leases: u64,
    /// Whether the store still has data of an earlier import.
    #[prost(bool, tag = "4")]
    pub is_discarding: bool,
    /// The last discarded key and lease. The next step starts there, and so skips their tombstones.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) discarded_key: Bytes,
    #[prost(int64, tag = "6")]
    pub(crate) discarded_lease: i64,
}

impl SystemRow for ImportState {
    const TABLE: u8 = 8;
    const NAME: &str = "import";

    fn describe_key(key: &[u8]) -> Option<String> {
        key.is_empty().then(String::new)
    }
}

impl ImportState {
    /// Reads the row from an index. Blocking.
    pub(crate) fn read(index: &dyn Index) -> Result<Self, IndexError> {
        Ok(row::get(b"", |key| index.system_row(key))?.unwrap_or_default())
    }

    pub(crate) fn write(self, rows: &mut SystemBatch<'_>) {
        rows.set(b"", Some(self));
    }

    /// Whether an import has begun and has not finished.
    pub fn is_unfinished(&self) -> bool {
        self.id != 0 && self.finish_revision == 0
    }
}

impl dyn IndexView + '_ {
    /// Whether this view has the data of an unfinished import.
    pub fn is_importing(&self) -> Result<bool, IndexError> {
        let state = row::get::<ImportState>(b"", |key| self.system_row(key))?;
        Ok(state.is_some_and(|state| state.is_unfinished()))
    }
}
