//! The code of a planted bug that needs more than one line.

use bytes::Bytes;
use nezha_api::log::Txn;

use crate::index::{IndexEntryMeta, IndexError, ScanRange};
use crate::txn::{Branch, CommandError, TxnState};

/// `txn-compares-own-write`: evaluates a transaction as if it had already written `key` at `revision`.
pub(super) fn choose_after_write<'a>(
    txn: &'a Txn,
    state: &mut dyn TxnState,
    key: Bytes,
    revision: u64,
) -> Result<Branch<'a>, CommandError> {
    Branch::choose(txn, &mut StateAfterWrite { state, key, revision })
}

struct StateAfterWrite<'s> {
    state: &'s mut dyn TxnState,
    key: Bytes,
    revision: u64,
}

impl TxnState for StateAfterWrite<'_> {
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
        let mut meta = self.state.meta(key)?;
        if let Some(written) = meta.as_mut().filter(|_| *key == self.key) {
            written.mod_revision = self.revision;
        }
        Ok(meta)
    }

    fn visit(
        &mut self,
        range: &ScanRange,
        visit: &mut dyn FnMut(IndexEntryMeta) -> bool,
    ) -> Result<(), IndexError> {
        self.state.visit(range, visit)
    }
}
