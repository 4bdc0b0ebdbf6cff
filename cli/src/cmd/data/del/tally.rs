//! Keeps track of what a delete has done, so that every way of ending can say how to undo it.

use nezha_api::etcd::DeleteRangeRequest;
use nezha_support::errln;

use super::hint::undo_hint;
use crate::context::Context;

/// The acknowledged requests of a delete.
pub struct Tally {
    range: DeleteRangeRequest,
    /// Number of deleted keys.
    pub keys: u64,
    revisions: Vec<u64>,
    /// `None` if no key was deleted.
    undo: Option<String>,
}

impl Tally {
    pub fn new(range: DeleteRangeRequest) -> Tally {
        Tally {
            range,
            keys: 0,
            revisions: Vec::new(),
            undo: None,
        }
    }

    /// Adds a response with the number of deleted `keys`, and reports the new total.
    pub async fn add(&mut self, context: &Context, keys: u64, revision: u64) {
        // Otherwise the revision belongs to the write of another client.
        if keys > 0 {
            self.keys += keys;
            self.revisions.push(revision);
            self.undo = Some(undo_hint(context, &self.range, &self.revisions).await);
        }
        self.report(context, "");
    }

    /// Sets the text for an early end: the number of deleted keys, `remark`, and how to undo the delete.
    pub fn report(&self, context: &Context, remark: &str) {
        let undo = self.undo.as_ref().map(|undo| format!("\n{undo}"));
        let undo = undo.unwrap_or_default();
        context
            .progress
            .set(format!("{} keys were deleted{remark}{undo}", self.keys));
    }

    /// Prints how to undo the delete.
    pub fn print_undo(&self) {
        if let Some(undo) = &self.undo {
            errln!("{undo}");
        }
    }
}
