//! Sends unary requests with their types erased, so that the code is compiled once rather than for each
//! method.

use std::time::Duration;

use futures::future::BoxFuture;
use nezha_api::codec::{AnyCodec, AnyMessage, Decode, Method};
use nezha_api::v1::WriteId;
use nezha_api::{LARGE_REQUEST_BYTES, MESSAGE_BYTES_MAX, WRITE_ID_HEADER};
use nezha_transport::{CLUSTER_ID_HEADER, MemberChannel, TO_HEADER};
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

/// The client sets no response size limit for these methods. A limit could hide that a transaction took
/// effect, and a range or a lease may contain a million keys.
const UNLIMITED_PATHS: [&str; 5] = [
    "/nezha.v1.KvService/BatchGet",
    "/nezha.v1.OutcomeService/",
    "/nezha.v1.TxnService/",
    "/nezha.v1.LeaseService/",
    "/etcdserverpb.",
];

/// A method whose writes have ids, and whose response has the type `T`.
pub(crate) struct Resolvable<T> {
    pub(crate) path: &'static str,
    pub(crate) decode: Decode<T>,
}

impl<T> Clone for Resolvable<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Resolvable<T> {}

/// A request of any unary method.
pub(crate) struct UnaryRequest {
    path: &'static str,
    pub(crate) message: AnyMessage,
    decode: Decode,
    /// The member that must serve the request.
    pub(crate) addressee: Option<MemberIdentity>,
}

/// Identifies a member across clusters.
#[derive(Clone, Copy)]
pub(crate) struct MemberIdentity {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
}

impl UnaryRequest {
    /// Erases the types of a request and of its response.
    pub(crate) fn new<Q, A>(method: Method<Q, A>, request: Q) -> Self
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        Self {
            path: method.0,
            message: AnyMessage::new(request),
            decode: AnyMessage::decode::<A>,
            addressee: None,
        }
    }

    /// Returns the method of this request.
    pub(crate) fn resolvable(&self) -> Resolvable<AnyMessage> {
        Resolvable {
            path: self.path,
            decode: self.decode,
        }
    }

    /// Sends the request once. The server receives the timeout, too (`grpc-timeout`), except with large
    /// messages: they may need longer to arrive.
    pub(crate) fn send(
        &self,
        channel: &MemberChannel,
        timeout: Option<Duration>,
        id: Option<WriteId>,
    ) -> BoxFuture<'static, Result<Response<AnyMessage>, Status>> {
        let mut request = Request::new(self.message.clone());
        if let Some(timeout) = timeout.filter(|_| self.message.encoded_len() <= LARGE_REQUEST_BYTES) {
            request.set_timeout(timeout);
        }
        if let Some(id) = id {
            request
                .metadata_mut()
                .insert_bin(WRITE_ID_HEADER, MetadataValue::from_bytes(&id.encode_to_vec()));
        }
        if let Some(member) = self.addressee {
            request
                .metadata_mut()
                .insert(CLUSTER_ID_HEADER, member.cluster_id.into());
            request.metadata_mut().insert(TO_HEADER, member.member_id.into());
        }
        let is_unlimited = UNLIMITED_PATHS.iter().any(|prefix| self.path.starts_with(prefix));
        // The log entry in a backup is larger than its request.
        let bytes_max = if is_unlimited {
            usize::MAX
        } else {
            2 * MESSAGE_BYTES_MAX
        };
        // Requests have no limit here, because the server's error names the one that applies.
        let mut grpc = Grpc::new(channel.clone()).max_decoding_message_size(bytes_max);
        let path = PathAndQuery::from_static(self.path);
        let codec = AnyCodec(self.decode);
        Box::pin(async move {
            let ready = grpc.ready().await;
            ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
            grpc.unary(request, path, codec).await
        })
    }
}
