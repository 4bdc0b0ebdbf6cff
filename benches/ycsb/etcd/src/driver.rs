//! Driver for the etcd v3 API, through the crate etcd-client.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, Error, GetOptions, KvClient, Txn, TxnOp,
    TxnOpResponse,
};
use nezha_ycsb::{Consistency, Driver, NOT_CONNECTED, OpError, ScannedRecord, YcsbArgs};
use parking_lot::Mutex;
use tonic::Code;
use tonic_types::StatusExt;

/// etcd answers a scan with one message: enough for 100 values of 1 MiB.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of keys in one page of the initial list.
const LIST_PAGE_KEYS: i64 = 10_000;

type Revisions = Arc<Mutex<HashMap<Bytes, i64>>>;

/// The members that the clients call until an operation fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Members {
    /// The leader.
    Leader,
    /// All members; the clients are spread over them.
    All,
}

/// One client of the etcd API. It never retries after an error.
#[derive(Clone)]
pub struct EtcdDriver {
    /// One stub per endpoint.
    stubs: Vec<KvClient>,
    /// Index of the stub in use.
    current: usize,
    consistency: Consistency,
    /// The last known revision of each key, if each write is a transaction. All clients share them.
    revisions: Option<Revisions>,
}

impl EtcdDriver {
    /// Returns a driver for each of `--connections` to each of `members`.
    pub async fn connect(
        args: &YcsbArgs,
        endpoints: &[String],
        members: Members,
        in_txn: bool,
    ) -> Result<Vec<EtcdDriver>, Error> {
        let called = match members {
            Members::Leader => vec![find_leader(endpoints).await?],
            Members::All => (0..endpoints.len()).collect(),
        };
        let mut drivers = Vec::new();
        let revisions = in_txn.then(Revisions::default);
        for _ in 0..args.connections {
            let mut stubs = Vec::new();
            for endpoint in endpoints {
                let stub = connect(endpoint).await?.kv_client();
                stubs.push(stub.max_decoding_message_size(MESSAGE_BYTES_MAX));
            }
            drivers.extend(called.iter().map(|&current| EtcdDriver {
                stubs: stubs.clone(),
                current,
                consistency: args.consistency,
                revisions: revisions.clone(),
            }));
        }
        if let (Some(driver), Some(revisions)) = (drivers.first_mut(), revisions) {
            driver.list_revisions(&revisions).await?;
        }
        Ok(drivers)
    }

    /// Reads the revisions of all keys, as the API server does at its start. Otherwise, the first write of
    /// each existing key would have a conflict.
    async fn list_revisions(&mut self, revisions: &Revisions) -> Result<(), Error> {
        let options = GetOptions::new()
            .with_from_key()
            .with_keys_only()
            .with_limit(LIST_PAGE_KEYS);
        let mut start = vec![0];
        loop {
            let page = self.stub().get(start, Some(options.clone())).await?;
            for row in page.kvs() {
                revisions
                    .lock()
                    .insert(Bytes::copy_from_slice(row.key()), row.mod_revision());
            }
            match page.kvs().last() {
                Some(last) if page.more() => start = [last.key(), &[0]].concat(),
                _ => return Ok(()),
            }
        }
    }

    fn stub(&mut self) -> &mut KvClient {
        &mut self.stubs[self.current]
    }

    /// Writes as the API server of Kubernetes does: only if the key has the known revision, and again with
    /// the current revision after a conflict.
    async fn update(&mut self, key: Bytes, value: Bytes, revisions: Revisions) -> Result<(), Error> {
        loop {
            let known = revisions.lock().get(&key).copied().unwrap_or(0);
            let txn = Txn::new()
                .when([Compare::mod_revision(&key[..], CompareOp::Equal, known)])
                .and_then([TxnOp::put(&key[..], &value[..], None)])
                .or_else([TxnOp::get(&key[..], None)]);
            let response = self.stub().txn(txn).await?;
            let current = match response.op_responses().first() {
                Some(TxnOpResponse::Get(read)) => read.kvs().first().map(|row| row.mod_revision()),
                _ => response.header().map(|header| header.revision()),
            };
            revisions.lock().insert(key.clone(), current.unwrap_or(0));
            if response.succeeded() {
                return Ok(());
            }
        }
    }

    fn options(&self) -> GetOptions {
        match self.consistency {
            Consistency::Linearizable => GetOptions::new(),
            Consistency::Stale => GetOptions::new().with_serializable(),
        }
    }
}

async fn connect(endpoint: &str) -> Result<Client, Error> {
    let options = ConnectOptions::new().with_connect_timeout(CONNECT_TIMEOUT);
    Client::connect([endpoint], Some(options)).await
}

/// Returns the index of the leader among the endpoints, or 0 if none of them responds as the leader.
async fn find_leader(endpoints: &[String]) -> Result<usize, Error> {
    for (index, endpoint) in endpoints.iter().enumerate() {
        if let Ok(status) = connect(endpoint).await?.status().await
            && status.header().map(etcd_client::ResponseHeader::member_id) == Some(status.leader())
        {
            return Ok(index);
        }
    }
    Ok(0)
}

fn error_of(error: &Error, write: bool) -> OpError {
    match error {
        Error::GRpcStatus(status) => error_of_status(status, write),
        other => OpError {
            kind: "client".to_owned(),
            unknown: write,
            message: other.to_string(),
        },
    }
}

/// Converts a gRPC status; `write` tells whether the attempt could have changed something.
///
/// The failure of a write is definite if the server did not propose it, if it rejected the request as
/// invalid, or if no connection was made. After any other failure the outcome is unknown.
fn error_of_status(status: &tonic::Status, write: bool) -> OpError {
    let info = status.get_details_error_info();
    let fact = |name: &str| info.as_ref().and_then(|info| info.metadata.get(name));
    let not_connected = std::iter::successors(std::error::Error::source(status), |e| e.source())
        .any(|e| e.is::<tonic::ConnectError>());
    let definite = not_connected
        || fact("proposed").is_some_and(|proposed| proposed == "false")
        || matches!(
            status.code(),
            Code::InvalidArgument
                | Code::NotFound
                | Code::AlreadyExists
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::Unimplemented
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::ResourceExhausted
        );
    let kind = match &info {
        Some(info) if !info.reason.is_empty() => info.reason.clone(),
        _ if not_connected => NOT_CONNECTED.to_owned(),
        _ => format!("{:?}", status.code()),
    };
    OpError {
        kind,
        unknown: write && !definite,
        message: status.message().to_owned(),
    }
}

impl Driver for EtcdDriver {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OpError> {
        let answer = match self.revisions.clone() {
            Some(revisions) => self.update(key, value, revisions).await,
            None => self.stub().put(key, value, None).await.map(|_| ()),
        };
        answer.map_err(|error| error_of(&error, true))
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, OpError> {
        let options = self.options();
        let answer = self.stub().get(key, Some(options)).await;
        let mut rows = answer.map_err(|error| error_of(&error, false))?.take_kvs();
        Ok(rows.pop().map(|row| Bytes::from(row.into_key_value().1)))
    }

    async fn scan(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<Vec<ScannedRecord>, OpError> {
        // etcd writes "to the end of the key space" as a single zero byte.
        let end = if end.is_empty() { vec![0] } else { end.to_vec() };
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let options = self.options().with_range(end).with_limit(limit);
        let answer = self.stub().get(start, Some(options)).await;
        let rows = answer.map_err(|error| error_of(&error, false))?.take_kvs();
        Ok(rows
            .into_iter()
            .map(|row| {
                let (key, value) = row.into_key_value();
                (Bytes::from(key), Bytes::from(value))
            })
            .collect())
    }

    async fn keys(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<Vec<Bytes>, OpError> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let options = GetOptions::new()
            .with_range(end)
            .with_limit(limit)
            .with_keys_only();
        let answer = self.stub().get(start, Some(options)).await;
        let rows = answer.map_err(|error| error_of(&error, false))?.take_kvs();
        Ok(rows
            .into_iter()
            .map(|row| row.into_key_value().0.into())
            .collect())
    }

    async fn delete_range(&mut self, start: Bytes, end: Bytes) -> Result<(), OpError> {
        let options = DeleteOptions::new().with_range(end);
        let answer = self.stub().delete(start, Some(options)).await;
        answer.map(|_| ()).map_err(|error| error_of(&error, true))
    }

    fn failed(&mut self) {
        self.current = (self.current + 1) % self.stubs.len();
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn only_definite_refusals_of_writes_are_known() {
        let with = |reason: &str, proposed: &str| {
            let metadata = HashMap::from([("proposed".to_owned(), proposed.to_owned())]);
            let details = ErrorDetails::with_error_info(reason, "nezha", metadata);
            Status::with_error_details(Code::Unavailable, "no", details)
        };
        let refused = error_of_status(&with("NOT_LEADER", "false"), true);
        assert_eq!(refused.kind, "NOT_LEADER");
        assert!(!refused.unknown);
        assert!(error_of_status(&with("OUTCOME_UNKNOWN", "true"), true).unknown);
        for (status, unknown) in [
            (Status::unavailable("connection reset"), true),
            (Status::deadline_exceeded("late"), true),
            (Status::cancelled("timeout"), true),
            (Status::internal("h2"), true),
            (Status::invalid_argument("empty key"), false),
            (Status::resource_exhausted("busy"), false),
        ] {
            assert_eq!(error_of_status(&status, true).unknown, unknown, "{status}");
            assert!(!error_of_status(&status, false).unknown);
        }
    }
}
