//! Plain gRPC calls to one node, without the retries of the Rust client.
#![allow(missing_docs, reason = "each call has the name of its method in the API")]

use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::ApiError;
use nezha_api::v1::cluster_service_client::ClusterServiceClient;
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::maintenance_service_client::MaintenanceServiceClient;
use nezha_api::v1::*;
use nezha_client::Dialer;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// Deadline of every call. It is generous, because it only matters for a failing test.
pub const CALL_PATIENCE: Duration = Duration::from_secs(20);

/// A lazy connection to one node.
#[derive(Clone)]
pub struct Conn {
    channel: Channel,
    patience: Duration,
}

impl Conn {
    /// Creates a connection that connects at the first call and reconnects automatically.
    pub fn to(address: &str, dialer: &Dialer) -> Conn {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .expect("the address is a valid endpoint")
            .connect_timeout(Duration::from_secs(2));
        let channel = dialer.lazy(endpoint);
        Conn {
            channel,
            patience: CALL_PATIENCE,
        }
    }

    /// Returns the same connection with another deadline per call.
    pub fn patience(&self, patience: Duration) -> Conn {
        Conn {
            channel: self.channel.clone(),
            patience,
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.patience);
        request
    }

    /// Returns the underlying channel, for calls without a generated method.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns the client of the key-value service.
    pub fn kv(&self) -> KvServiceClient<Channel> {
        KvServiceClient::new(self.channel.clone())
            .max_decoding_message_size(nezha_api::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(nezha_api::MESSAGE_BYTES_MAX)
    }

    fn cluster(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel.clone())
    }

    fn maintenance(&self) -> MaintenanceServiceClient<Channel> {
        MaintenanceServiceClient::new(self.channel.clone())
    }

    async fn bounded<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        // Slightly later than the deadline in the request, so that the response of the server arrives first.
        match tokio::time::timeout(self.patience + Duration::from_secs(1), call).await {
            Ok(answer) => answer.map(tonic::Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded("the deadline of the test has passed")),
        }
    }

    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<PutResponse, Status> {
        self.put_if(key, value, None).await
    }

    /// Repeats a put until it is acknowledged. For tests that do not examine single attempts.
    pub async fn put_surely(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        let value = value.into();
        super::wait::eventually("an acknowledged write", CALL_PATIENCE * 3, || async {
            self.put(&key, value.clone())
                .await
                .map(|_| ())
                .map_err(|s| s.to_string())
        })
        .await;
    }

    pub async fn put_if(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        condition: Option<precondition::Condition>,
    ) -> Result<PutResponse, Status> {
        let request = self.request(PutRequest {
            lease: 0,
            expiry: None,
            key: Bytes::copy_from_slice(key.as_ref()),
            value: value.into(),
            precondition: condition.map(|condition| Precondition {
                condition: Some(condition),
            }),
        });
        self.bounded(self.kv().put(request)).await
    }

    pub async fn delete_if(
        &self,
        key: impl AsRef<[u8]>,
        condition: Option<precondition::Condition>,
    ) -> Result<DeleteResponse, Status> {
        let request = self.request(DeleteRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            precondition: condition.map(|condition| Precondition {
                condition: Some(condition),
            }),
        });
        self.bounded(self.kv().delete(request)).await
    }

    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<DeleteResponse, Status> {
        self.delete_if(key, None).await
    }

    /// Linearizable read.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<GetResponse, Status> {
        self.get_with(key, Consistency::Linearizable).await
    }

    /// Reads the state that this node has applied.
    pub async fn get_stale(&self, key: impl AsRef<[u8]>) -> Result<GetResponse, Status> {
        self.get_with(key, Consistency::Stale).await
    }

    async fn get_with(&self, key: impl AsRef<[u8]>, consistency: Consistency) -> Result<GetResponse, Status> {
        let request = self.request(GetRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            consistency: consistency as i32,
            keys_only: false,
            revision: 0,
        });
        self.bounded(self.kv().get(request)).await
    }

    /// Reads a whole scan. Returns its rows and its last chunk.
    pub async fn scan(&self, request: ScanRequest) -> Result<(Vec<Row>, ScanResponse), Status> {
        let mut stream = self.bounded(self.kv().scan(Request::new(request))).await?;
        let mut rows = Vec::new();
        loop {
            let next = tokio::time::timeout(self.patience, stream.message())
                .await
                .map_err(|_| Status::deadline_exceeded("no chunk within the test's deadline"))??;
            let Some(mut chunk) = next else {
                return Err(Status::internal("the scan ended without a last chunk"));
            };
            rows.append(&mut chunk.rows);
            if chunk.done {
                return Ok((rows, chunk));
            }
        }
    }

    pub async fn status(&self) -> Result<StatusResponse, Status> {
        let request = self.request(StatusRequest::default());
        self.bounded(self.maintenance().status(request)).await
    }

    pub async fn gc_status(&self) -> Result<GcStatusResponse, Status> {
        let request = self.request(GcStatusRequest {});
        self.bounded(self.maintenance().gc_status(request)).await
    }

    pub async fn gc_run(&self) -> Result<(), Status> {
        let request = self.request(GcRunRequest {});
        self.bounded(self.maintenance().gc_run(request)).await.map(drop)
    }

    pub async fn gc_pause(&self) -> Result<(), Status> {
        let request = self.request(GcPauseRequest {});
        self.bounded(self.maintenance().gc_pause(request)).await.map(drop)
    }

    pub async fn gc_resume(&self) -> Result<(), Status> {
        let request = self.request(GcResumeRequest {});
        self.bounded(self.maintenance().gc_resume(request))
            .await
            .map(drop)
    }

    pub async fn purge(&self, log_index: u64) -> Result<PurgeResponse, Status> {
        let request = self.request(PurgeRequest { log_index });
        self.bounded(self.maintenance().purge(request)).await
    }

    pub async fn members(&self) -> Result<MemberListResponse, Status> {
        let request = self.request(MemberListRequest::default());
        self.bounded(self.cluster().member_list(request)).await
    }

    pub async fn add_member(&self, name: &str, peer: &str, client: &str) -> Result<Member, Status> {
        let request = self.request(MemberAddRequest {
            name: name.into(),
            peer_endpoint: peer.into(),
            client_endpoint: client.into(),
            read_replica: false,
        });
        let answer = self.bounded(self.cluster().member_add(request)).await?;
        Ok(answer.member.expect("the response describes the added member"))
    }

    pub async fn promote(&self, name: &str) -> Result<MemberPromoteResponse, Status> {
        let request = self.request(MemberPromoteRequest {
            id: 0,
            name: name.into(),
        });
        self.bounded(self.cluster().member_promote(request)).await
    }

    pub async fn remove_member(&self, name: &str) -> Result<MemberRemoveResponse, Status> {
        let request = self.request(MemberRemoveRequest {
            id: 0,
            name: name.into(),
        });
        self.bounded(self.cluster().member_remove(request)).await
    }

    pub async fn transfer_leader(&self, name: &str) -> Result<u64, Status> {
        let request = self.request(LeaderTransferRequest {
            id: 0,
            name: name.into(),
        });
        Ok(self
            .bounded(self.cluster().leader_transfer(request))
            .await?
            .leader_id)
    }
}

/// Asserts the code and the reason of a rejection, and that its message is not empty.
pub fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, reason: &str) -> ApiError {
    let status = answer.expect_err("the call must be rejected");
    let error = ApiError::from_status(&status);
    let named = error.reason.map(|r| r.to_string()).unwrap_or_default();
    assert_eq!((status.code(), named.as_str()), (code, reason), "{status:?}");
    assert!(!error.message.is_empty());
    error
}
