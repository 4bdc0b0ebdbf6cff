//! Fetches a value record from another member when the local copy is corrupt. This works because a record is
//! byte-identical on every member.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use nezha_api::{peer, transfer_time};
use tokio::time::timeout;
use tonic::Code;

use super::RaftHandle;
use super::peers::PeerQueries;
use nezha_store::gc::Fetched;
use nezha_store::index::IndexEntry;

impl RaftHandle {
    /// From now on, the store reads the corrupt records that clients need from the other members.
    pub fn enable_remote_records(&self) {
        let peers = self.peer_queries.clone();
        let runtime = tokio::runtime::Handle::current();
        self.store.set_remote_records(Box::new(move |wanted| {
            let peers = peers.clone();
            let (sender, fetched) = mpsc::channel();
            runtime.spawn(async move { sender.send(peers.fetch_records(wanted).await) });
            let record = |fetched| match fetched {
                Fetched::Record(record) => Some(record),
                Fetched::Lost | Fetched::Unavailable => None,
            };
            fetched.recv().into_iter().flatten().map(record).collect()
        }));
    }
}

impl PeerQueries {
    /// Requests the records of index entries from the other members, all at once.
    pub async fn fetch_records(self: Arc<Self>, wanted: Vec<(Bytes, IndexEntry)>) -> Vec<Fetched> {
        let bytes = wanted.iter().map(|(_, entry)| entry.stored_len()).sum();
        let wait = self.monitor.timing().outage() + transfer_time(bytes);
        let requests = wanted
            .iter()
            .map(|(key, entry)| timeout(wait, self.read_remote(entry, key.clone())));
        let responses = join_all(requests).await.into_iter();
        responses
            .map(|fetched| fetched.unwrap_or(Fetched::Unavailable))
            .collect()
    }

    /// Requests a record from all other members, and returns the first valid response.
    async fn read_remote(&self, entry: &IndexEntry, key: Bytes) -> Fetched {
        let request = peer::ReadRecordRequest {
            key: key.clone(),
            log_index: entry.log_index,
            mod_revision: entry.mod_revision,
        };
        let members = self.monitor.metrics().members;
        let others = members.iter().filter(|member| member.id != *self.raft.node_id());
        let mut responses: FuturesUnordered<_> = others
            .map(|member| {
                let response = self.network.read_record(member.id, &member.node, request.clone());
                async move { (member.voter, response.await) }
            })
            .collect();
        // Raft may not have published the members yet.
        let mut result = if members.is_empty() {
            Fetched::Unavailable
        } else {
            Fetched::Lost
        };
        while let Some(response) = responses.next().await {
            match response {
                (_, Ok(record)) if entry.is_record(&key, &record) => return Fetched::Record(record),
                (false, _) | (true, Err(Code::NotFound)) => {}
                (true, _) => result = Fetched::Unavailable,
            }
        }
        result
    }
}
