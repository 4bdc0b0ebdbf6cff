//! The planted bug `scan-two-revisions`.

use std::ops::{Bound, ControlFlow};

use super::{RunningScan, Stop};
use nezha_store::ValueReader;
use nezha_store::index::{IndexError, ScanItem, ScanRange};

impl RunningScan {
    /// Uses a new SuperVersion for each chunk, but the header of the first.
    pub(super) fn visit_by_chunks(&mut self, range: &ScanRange) -> (Result<(), IndexError>, Option<Stop>) {
        let mut range = range.clone();
        let mut first = true;
        loop {
            let super_version = self.kv.super_version();
            self.reader = self
                .reader
                .take()
                .map(|_| ValueReader::new(super_version.clone()));
            let sent_before = self.sent_key.clone();
            let (mut stop, mut sent) = (None, false);
            let visited = super_version.index().scan(&range, &mut |item| {
                match item {
                    ScanItem::Applied(state) if first => self.header = self.kv.node.header(state.revision),
                    ScanItem::Applied(_) => {}
                    ScanItem::Row { key, entry } => stop = self.visit(key, entry).err(),
                }
                sent = self.sent_key != sent_before;
                if stop.is_some() || sent {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            if visited.is_err() || stop.is_some() || !sent {
                return (visited, stop);
            }
            // Read the values from the same SuperVersion as the keys.
            if let Err(why) = self.add_remaining_rows() {
                return (Ok(()), Some(why));
            }
            let rest = Bound::Excluded(self.last_key.clone());
            if range.reverse {
                range.end = rest
            } else {
                range.start = rest
            }
            first = false;
        }
    }
}
