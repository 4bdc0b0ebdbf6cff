//! The JSON gateway: serves calls of the etcd API as JSON over HTTP/1.1, as etcd's gateway does.
//!
//! It converts each request to a gRPC request for the router of the port (`request`), and the response back to JSON while it is
//! sent (`response`).

mod errors;
mod json;
mod request;
mod response;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::LazyLock;
use std::time::Duration;

use http_body_util::Full;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Method, Request, Response, StatusCode, header};
use tonic::codegen::{BoxFuture, Service};

use crate::server::memory::admission::Budget;
use crate::server::memory::slow_uploads::Upload;

pub use errors::error_response;
use errors::{http_status, json_response, response, stream_error_body};
use request::{SMALL_BODY_BYTES, collect};

/// Prefixes of the paths. `/v3beta/` and `/v3alpha/` are for older clients.
const PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];
/// Path after the prefix, service and method.
const METHODS: [(&str, &str, &str); 28] = [
    ("kv/range", "etcdserverpb.KV", "Range"),
    ("kv/put", "etcdserverpb.KV", "Put"),
    ("kv/deleterange", "etcdserverpb.KV", "DeleteRange"),
    ("kv/txn", "etcdserverpb.KV", "Txn"),
    ("kv/compaction", "etcdserverpb.KV", "Compact"),
    ("lease/grant", "etcdserverpb.Lease", "LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease", "LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("kv/lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("kv/lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("kv/lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("cluster/member/list", "etcdserverpb.Cluster", "MemberList"),
    ("maintenance/alarm", "etcdserverpb.Maintenance", "Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance", "Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance", "Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance", "Hash"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance", "HashKV"),
    (
        "maintenance/transfer-leadership",
        "etcdserverpb.Maintenance",
        "MoveLeader",
    ),
    ("watch", "etcdserverpb.Watch", "Watch"),
    ("lock/lock", "v3lockpb.Lock", "Lock"),
    ("lock/unlock", "v3lockpb.Lock", "Unlock"),
    ("election/campaign", "v3electionpb.Election", "Campaign"),
    ("election/proclaim", "v3electionpb.Election", "Proclaim"),
    ("election/leader", "v3electionpb.Election", "Leader"),
    ("election/observe", "v3electionpb.Election", "Observe"),
    ("election/resign", "v3electionpb.Election", "Resign"),
];
/// Maximum time to read the body of a request that is rejected.
const UNUSED_BODY_WAIT: Duration = Duration::from_secs(5);

static ROUTES: LazyLock<HashMap<&'static str, MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(nezha_api::FILE_DESCRIPTOR_SET).unwrap_or_default();
    let find = |(path, service, method): (&'static str, &str, &str)| {
        let service = pool.get_service_by_name(service)?;
        let method = service.methods().find(|found| found.name() == method)?;
        Some((path, method))
    };
    METHODS.into_iter().filter_map(find).collect()
});

/// Serves JSON calls by the gRPC service `S`.
#[derive(Clone)]
pub struct Gateway<S> {
    grpc: S,
    requests: Budget,
    stream_messages: Budget,
}

impl<S> Gateway<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Send + 'static,
    S::Future: Send,
{
    /// Creates a gateway. `requests` counts the bytes of the requests, and `stream_messages` those of large messages in responses
    /// that are streams.
    pub fn new(grpc: S, requests: Budget, stream_messages: Budget) -> Self {
        Self {
            grpc,
            requests,
            stream_messages,
        }
    }

    /// Responds to a request.
    pub fn call(self, request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        Box::pin(async move {
            // A browser sets this header for each POST of a web page, which could otherwise write to a local member.
            if request.headers().contains_key(header::ORIGIN) {
                let text = "requests of web pages are refused";
                return Ok(error_response(&Status::permission_denied(text)));
            }
            let path = request.uri().path().to_owned();
            let name = PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix));
            let method = name.and_then(|name| ROUTES.get(name));
            let Some(method) = method.filter(|_| request.method() == Method::POST) else {
                let response = if method.is_some() {
                    let text = Body::new(Full::from("Method Not Allowed\n"));
                    self::response(StatusCode::METHOD_NOT_ALLOWED, "text/plain", text)
                } else {
                    let text = format!("this version of Nezha does not support {path}");
                    error_response(&Status::unimplemented(text))
                };
                // Reads the rest of a small body, because hyper closes a connection with unread data.
                let mut upload =
                    Upload::new(self.requests.uploads.clone(), Instant::now() + UNUSED_BODY_WAIT);
                let _ = collect(request.into_body(), SMALL_BODY_BYTES, &mut upload).await;
                return Ok(response);
            };
            Ok(match self.respond(method, request).await {
                Ok(response) => response,
                Err(status) if method.is_server_streaming() => {
                    json_response(http_status(status.code()), stream_error_body(&status))
                }
                Err(status) => error_response(&status),
            })
        })
    }

    async fn respond(
        mut self,
        method: &MethodDescriptor,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let call = request::to_grpc(method, request, &self.requests).await?;
        let response = match self.grpc.call(call).await {
            Ok(response) => response,
            Err(never) => match never {},
        };
        let body = response::json_body(method, response, self.stream_messages).await?;
        Ok(self::response(StatusCode::OK, "application/json", body))
    }
}

#[cfg(test)]
#[path = "gateway_test.rs"]
mod tests;
