//! Connections to the cluster: pipelined, unary, or pinned to one member.

use std::time::Duration;

use bytes::Bytes;
use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::etcd::{LeaseGrantRequest, LeaseKeepAliveRequest, TxnRequest, TxnResponse};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::lease_service_client::LeaseServiceClient;
use nezha_api::v1::txn_service_client::TxnServiceClient;
use nezha_api::v1::{
    Consistency, DeleteRequest, GetRequest, KeyMetadata, PutRequest, ResponseHeader, Row, ScanRequest,
    SetDeadlineRequest, put_request, set_deadline_request,
};
use nezha_client::{ClientError, ClientOptions, Condition, Dialer, Expiry};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::classify::{Proof, of_error, of_status};

/// Extra wait after the deadline of a request, so that the error of the server arrives first.
const GRACE: Duration = Duration::from_millis(500);

/// Connection style of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// The Rust client with its default options: one stream to the leader for all callers.
    Pipelined,
    /// The Rust client with a unary call for each operation.
    Unary,
    /// Calls to one member without retries.
    Pinned,
}

/// Connection to the cluster.
#[derive(Clone)]
pub enum Connection {
    /// The Rust client. Its retries are part of the operation: see [`super::classify`].
    Client(nezha_client::Client),
    /// Calls to one member without the Rust client.
    Pinned {
        /// Channel to the member.
        channel: Channel,
        /// Timeout of a call.
        patience: Duration,
    },
}

/// Error of an operation.
#[derive(Debug)]
pub struct Failed {
    /// Text of the error, for the history.
    pub why: String,
    /// What the error proves about a write.
    pub proof: Proof,
}

/// Response to a put or a delete.
#[derive(Debug)]
pub struct WriteResponse {
    /// Has the revision of the store, which the history records for the write.
    pub header: ResponseHeader,
    /// Whether the precondition was met.
    pub succeeded: bool,
    /// Whether a deleted key existed.
    pub existed: bool,
    /// `mod_revision` of the key after the call, also if the precondition was not met; 0 if it is absent.
    pub current: u64,
}

/// Response to a scan.
#[derive(Debug)]
pub struct ScanResponse {
    /// Rows in the order of arrival.
    pub rows: Vec<Row>,
    /// The revision at which the rows were read.
    pub revision: u64,
    /// Whether the limit ended the scan.
    pub more: bool,
}

impl From<ClientError> for Failed {
    fn from(error: ClientError) -> Failed {
        Failed {
            proof: of_error(&error),
            why: error.to_string(),
        }
    }
}

impl From<Status> for Failed {
    fn from(status: Status) -> Failed {
        let text = match status.message() {
            "" => format!("{:?}", status.code()),
            message => format!("{:?}: {message}", status.code()),
        };
        Failed {
            proof: of_status(&status),
            why: text,
        }
    }
}

impl Connection {
    /// Connects the Rust client to `endpoints`.
    pub fn client(
        endpoints: &[String],
        pipelined: bool,
        patience: Duration,
        dialer: &Dialer,
    ) -> Result<Connection, ClientError> {
        let options = ClientOptions {
            timeout: patience,
            attempt_timeout: patience / 3,
            connect_timeout: Duration::from_millis(700),
            backoff_max: Duration::from_millis(300),
            // Members change during a run.
            sync_interval: Some(Duration::from_secs(3)),
            pipelined,
            dialer: dialer.clone(),
            ..ClientOptions::default()
        };
        nezha_client::Client::connect(endpoints, options).map(Connection::Client)
    }

    /// Connects to the member at `endpoint`, without retries.
    pub fn pinned(
        endpoint: &str,
        patience: Duration,
        dialer: &Dialer,
    ) -> Result<Connection, tonic::transport::Error> {
        let to = Endpoint::from_shared(format!("http://{endpoint}"))?
            .connect_timeout(Duration::from_millis(700))
            .tcp_nodelay(true);
        let channel = dialer.lazy(to);
        Ok(Connection::Pinned { channel, patience })
    }

    /// Reads a key.
    pub async fn get(&self, key: &str) -> Result<(ResponseHeader, Option<(Bytes, KeyMetadata)>), Failed> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match self {
            Connection::Client(client) => {
                let got = client.get_versioned(key, Consistency::Linearizable).await?;
                Ok((got.header, got.found.map(|found| (found.value, found.metadata))))
            }
            Connection::Pinned { channel, patience } => {
                let request = timed(
                    GetRequest {
                        key,
                        consistency: Consistency::Linearizable.into(),
                        keys_only: false,
                        revision: 0,
                    },
                    *patience,
                );
                let got = bounded(*patience, kv(channel).get(request)).await?;
                let found = got.found.then(|| (got.value, got.metadata.unwrap_or_default()));
                Ok((headed(got.header)?, found))
            }
        }
    }

    /// Writes a key, and attaches it to a lease unless `lease` is 0.
    pub async fn put(
        &self,
        key: &str,
        value: Vec<u8>,
        condition: Condition,
        lease: i64,
    ) -> Result<WriteResponse, Failed> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match self {
            Connection::Client(client) => {
                let put = client.put_with_lease(key, value, condition, lease).await?;
                Ok(WriteResponse {
                    header: put.header,
                    succeeded: put.succeeded,
                    existed: false,
                    current: put.mod_revision,
                })
            }
            Connection::Pinned { channel, patience } => {
                let request = timed(
                    PutRequest {
                        lease,
                        key,
                        value: value.into(),
                        precondition: condition.to_proto(),
                        expiry: None,
                    },
                    *patience,
                );
                let put = bounded(*patience, kv(channel).put(request)).await?;
                Ok(WriteResponse {
                    header: headed(put.header)?,
                    succeeded: put.succeeded,
                    existed: false,
                    current: put.mod_revision,
                })
            }
        }
    }

    /// Deletes a key.
    pub async fn delete(&self, key: &str, condition: Condition) -> Result<WriteResponse, Failed> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match self {
            Connection::Client(client) => {
                let deleted = client.delete_if(key, condition).await?;
                Ok(WriteResponse {
                    header: deleted.header,
                    succeeded: deleted.succeeded,
                    existed: deleted.deleted,
                    current: deleted.mod_revision,
                })
            }
            Connection::Pinned { channel, patience } => {
                let request = timed(
                    DeleteRequest {
                        key,
                        precondition: condition.to_proto(),
                    },
                    *patience,
                );
                let deleted = bounded(*patience, kv(channel).delete(request)).await?;
                Ok(WriteResponse {
                    header: headed(deleted.header)?,
                    succeeded: deleted.succeeded,
                    existed: deleted.deleted,
                    current: deleted.mod_revision,
                })
            }
        }
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Failed> {
        match self {
            Connection::Client(client) => Ok(client.txn(request).await?),
            Connection::Pinned { channel, patience } => {
                let mut service = TxnServiceClient::new(channel.clone());
                Ok(bounded(*patience, service.txn(timed(request, *patience))).await?)
            }
        }
    }

    /// Grants the lease `id` for `ttl` seconds. Returns the granted time.
    pub async fn lease_grant(&self, ttl: i64, id: i64) -> Result<i64, Failed> {
        let granted = match self {
            Connection::Client(client) => client.lease_grant(ttl, id).await?,
            Connection::Pinned { channel, patience } => {
                let mut service = LeaseServiceClient::new(channel.clone());
                let request = timed(LeaseGrantRequest { ttl, id }, *patience);
                bounded(*patience, service.grant(request)).await?
            }
        };
        Ok(granted.ttl)
    }

    /// Renews a lease. Returns its new time to live in seconds; 0 if it does not exist.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<i64, Failed> {
        let renewed = match self {
            Connection::Client(client) => client.lease_keep_alive(id).await?,
            Connection::Pinned { channel, patience } => {
                let mut service = LeaseServiceClient::new(channel.clone());
                let request = timed(LeaseKeepAliveRequest { id }, *patience);
                bounded(*patience, service.keep_alive(request)).await?
            }
        };
        Ok(renewed.ttl)
    }

    /// Writes a key that expires after `ttl_ms`.
    pub async fn put_with_ttl(&self, key: &str, value: Vec<u8>, ttl_ms: u64) -> Result<(), Failed> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match self {
            Connection::Client(client) => {
                client
                    .put_with_ttl(key, value, Duration::from_millis(ttl_ms))
                    .await?;
            }
            Connection::Pinned { channel, patience } => {
                let put = PutRequest {
                    key,
                    value: value.into(),
                    expiry: Some(put_request::Expiry::TtlMs(ttl_ms)),
                    ..PutRequest::default()
                };
                bounded(*patience, kv(channel).put(timed(put, *patience))).await?;
            }
        }
        Ok(())
    }

    /// Makes a key expire after `ttl_ms`. Returns whether it exists.
    pub async fn set_ttl(&self, key: &str, ttl_ms: u64) -> Result<bool, Failed> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match self {
            Connection::Client(client) => Ok(client
                .set_expiry(key, Expiry::After(Duration::from_millis(ttl_ms)))
                .await?),
            Connection::Pinned { channel, patience } => {
                let set = SetDeadlineRequest {
                    keys: Some(set_deadline_request::Keys::Key(key)),
                    expiry: Some(set_deadline_request::Expiry::TtlMs(ttl_ms)),
                };
                Ok(
                    bounded(*patience, kv(channel).set_deadline(timed(set, *patience)))
                        .await?
                        .keys
                        > 0,
                )
            }
        }
    }

    /// Scans a range, with a pause between the messages.
    pub async fn scan(&self, request: ScanRequest, pause: Duration) -> Result<ScanResponse, Failed> {
        match self {
            Connection::Client(client) => {
                let mut scan = client.scan(request);
                let mut rows = Vec::new();
                while let Some(row) = scan.next().await? {
                    rows.push(row);
                    if scan.buffered() == 0 {
                        tokio::time::sleep(pause).await;
                    }
                }
                Ok(ScanResponse {
                    rows,
                    revision: scan.position().revision,
                    more: scan.more().unwrap_or(false),
                })
            }
            Connection::Pinned { channel, patience } => {
                let mut stream = bounded(*patience, kv(channel).scan(Request::new(request))).await?;
                let mut rows = Vec::new();
                let mut revision = None;
                loop {
                    let next = tokio::time::timeout(*patience, stream.message()).await;
                    let next = next.map_err(|_| Status::deadline_exceeded("no rows in time"))??;
                    let Some(mut chunk) = next else {
                        return Err(Status::unknown("the scan ended without a last chunk").into());
                    };
                    rows.append(&mut chunk.rows);
                    let header = headed(chunk.header)?;
                    if *revision.get_or_insert(header.revision) != header.revision {
                        // Recorded as rows of an unwritten revision, so that the checkers report it.
                        revision = Some(0);
                    }
                    tokio::time::sleep(pause).await;
                    if chunk.done {
                        let revision = revision.unwrap_or(0);
                        let more = chunk.more;
                        return Ok(ScanResponse { rows, revision, more });
                    }
                }
            }
        }
    }
}

fn kv(channel: &Channel) -> KvServiceClient<Channel> {
    KvServiceClient::new(channel.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn timed<T>(message: T, patience: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(patience);
    request
}

async fn bounded<T>(
    patience: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(patience + GRACE, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no response in time")),
    }
}

fn headed(header: Option<ResponseHeader>) -> Result<ResponseHeader, Status> {
    header.ok_or_else(|| Status::unknown("the response has no header"))
}
