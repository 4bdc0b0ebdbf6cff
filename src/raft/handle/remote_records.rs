//! Reads a value record from the other members if the copy of this member is corrupt. Records have the same
//! bytes on all members.

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::{peer, transfer_time};
use nezha_vlog::verify_record;
use tokio::time::timeout;

use super::RaftHandle;
use nezha_store::index::IndexEntry;

/// Maximum time until a member returns a small record.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

impl RaftHandle {
    /// From now on, the store reads the corrupt records that clients need from the other members.
    pub fn pass_on_corrupt_reads(&self) {
        let (raft, runtime) = (self.clone(), tokio::runtime::Handle::current());
        self.store.set_remote_records(Box::new(move |entry, key| {
            let (raft, entry, key) = (raft.clone(), entry.clone(), Bytes::copy_from_slice(key));
            let (sender, record) = mpsc::channel();
            runtime.spawn(async move { sender.send(raft.read_remote(&entry, key).await) });
            record.recv().ok()?
        }));
    }

    /// Requests a record from all other members, and returns the first valid response.
    async fn read_remote(&self, entry: &IndexEntry, key: Bytes) -> Option<Bytes> {
        let request = peer::ReadRecordRequest {
            key: key.clone(),
            log_index: entry.log_index,
            mod_revision: entry.mod_revision,
        };
        let members = self.metrics().members;
        let others = members.iter().filter(|member| member.id != *self.raft.node_id());
        let mut responses: FuturesUnordered<_> = others
            .map(|member| self.network.read_record(member.id, &member.node, request.clone()))
            .collect();
        let is_valid = |record: &Bytes| {
            record.len() as u64 == entry.record_len(&key)
                && verify_record(record, &key, entry.log_index).is_ok()
        };
        let first = async {
            loop {
                if let Some(record) = responses.next().await?.filter(is_valid) {
                    return Some(record);
                }
            }
        };
        let wait = READ_TIMEOUT + transfer_time(entry.value_len());
        timeout(wait, first).await.ok()?
    }
}
