//! The planted bug `txn-compares-own-write`.

use bytes::Bytes;
use nezha_api::log::Txn;

use super::TxnApplier;
use crate::index::{IndexEntryMeta, IndexError, ScanRange};
use crate::txn::{Branch, CommandError, TxnResult, TxnState};

impl TxnApplier<'_, '_> {
    /// Evaluates the comparisons as if the transaction had already made its first put.
    pub(super) fn apply_comparing_own_write(mut self, txn: &Txn) -> Result<TxnResult, CommandError> {
        let first_put = self.records.iter().find(|record| !record.is_delete);
        let mut state = StateAfterWrite {
            key: first_put.map(|put| put.key.clone()),
            revision: self.batch.next_revision,
            state: self.batch,
        };
        let branch = Branch::choose(txn, &mut state)?;
        self.check(&branch)?;
        Ok(self.run(&branch)?)
    }
}

struct StateAfterWrite<'s> {
    state: &'s mut dyn TxnState,
    key: Option<Bytes>,
    revision: u64,
}

impl TxnState for StateAfterWrite<'_> {
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
        let mut meta = self.state.meta(key)?;
        if let Some(written) = meta.as_mut().filter(|_| Some(key) == self.key.as_ref()) {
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
