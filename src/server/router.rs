//! Routes the calls of both ports to the services, and applies admission control to requests and responses.

mod peer;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use nezha_api::etcd::cluster_server::ClusterServer as EtcdClusterServer;
use nezha_api::etcd::kv_server::KvServer as EtcdKvServer;
use nezha_api::etcd::lease_server::LeaseServer as EtcdLeaseServer;
use nezha_api::etcd::maintenance_server::MaintenanceServer as EtcdMaintenanceServer;
use nezha_api::v1::cluster_service_server::ClusterServiceServer;
use nezha_api::v1::kv_service_server::KvServiceServer;
use nezha_api::v1::lease_service_server::LeaseServiceServer;
use nezha_api::v1::maintenance_service_server::MaintenanceServiceServer;
use nezha_api::v1::pipeline_service_server::PipelineServiceServer;
use nezha_api::v1::txn_service_server::TxnServiceServer;
use nezha_api::{MESSAGE_BYTES_MAX, errors};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::http::{HeaderMap, Request, Response, Version, header};
use tonic::codegen::{BoxFuture, Service};
use tonic::{Code, Status};
use tonic_health::pb::health_server::HealthServer;

use super::Services;
use super::admission::{
    AdmittedBody, Budget, ChunkedBody, MessageLimit, Messages, Permit, PermitSlot, ResponsePermit, SentChunks,
};
use super::call_context::{Arrival, ENCODING, FORWARDED, upload_deadline};
use super::calls::Call;
use super::cluster::ClusterServer;
use super::etcd::{self, Gateway};
use super::health::HealthChecks;
use super::http::HttpEndpoints;
use super::kv::KvServer;
use super::lease::LeaseServer;
use super::maintenance::MaintenanceServer;
use super::pipeline::{self, PipelineServer};
use crate::config::KEY_BYTES_MAX;

pub use peer::PeerRouter;

/// Maximum difference between the sizes of a message and its value: key, precondition, field headers. It also admits
/// values slightly above the limit, so that the validation can return an error with exact sizes.
const ENVELOPE_BYTES: u64 = 512 << 10;
/// Maximum number of concurrent calls on all connections. The number of calls that wait for admission has a lower
/// limit: see [`super::admission::UNREAD_MAX`].
const CALLS_MAX: usize = 4096;
/// Retry delay for clients above this limit.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// Interval at which calls check if this member has started.
const START_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum message size of a call without a value. Fits three keys of maximum size (start, end, resume key), with a margin.
const SMALL_MESSAGE_BYTES_MAX: u64 = 8 * KEY_BYTES_MAX;

/// Header with the encodings that the client accepts.
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";

/// Maximum size of the messages of a keep-alive stream, and of calls of the standard services.
const STREAM_MESSAGE_BYTES_MAX: u64 = 1 << 10;

/// Routes the calls of the client port to the services; responds NOT_READY until they are running.
#[derive(Clone)]
pub struct Router {
    name: Arc<str>,
    calls: Arc<Semaphore>,
    routes: Arc<OnceLock<Routes>>,
    http: HttpEndpoints,
}

#[derive(Clone)]
struct Routes {
    etcd_kv: EtcdKvServer<etcd::KvServer>,
    etcd_lease: EtcdLeaseServer<etcd::LeaseServer>,
    etcd_cluster: EtcdClusterServer<etcd::ClusterServer>,
    etcd_maintenance: EtcdMaintenanceServer<etcd::MaintenanceServer>,
    requests: Budget,
    kv: KvServiceServer<KvServer>,
    txn: TxnServiceServer<KvServer>,
    lease: LeaseServiceServer<LeaseServer>,
    pipeline: PipelineServiceServer<PipelineServer>,
    cluster: ClusterServiceServer<ClusterServer>,
    maintenance: MaintenanceServiceServer<MaintenanceServer>,
    /// Health checks and reflection.
    standard: tonic::service::Routes,
    value_request: MessageLimit,
    txn_request: MessageLimit,
    pipeline_request: MessageLimit,
    small_request: MessageLimit,
    small_stream: MessageLimit,
}

impl Router {
    /// Creates the router of the node called `name`.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            routes: Arc::default(),
            http: HttpEndpoints::default(),
        }
    }

    /// Returns the endpoints for metrics and health checks, for ports of their own.
    pub fn http(&self) -> HttpEndpoints {
        self.http.clone()
    }

    /// Returns the error for a call before [`Router::open`].
    fn starting(&self) -> Status {
        errors::not_ready(&self.name, "opening its files and discovering the other members")
    }

    /// Serves `services` from now on. Later calls change nothing.
    pub fn open(&self, services: &Services) {
        let message_bytes_max = services.kv.value_bytes_max() + ENVELOPE_BYTES;
        let kv = KvServer::new(services.kv.clone());
        let pipeline_bytes_max = pipeline::VALUE_BYTES_MAX + ENVELOPE_BYTES;
        let routes = Routes {
            etcd_kv: EtcdKvServer::new(etcd::KvServer::new(services.kv.clone()))
                .accept_compressed(Gzip)
                .send_compressed(Gzip),
            etcd_lease: EtcdLeaseServer::new(etcd::LeaseServer::new(services.leases.clone()))
                .accept_compressed(Gzip)
                .send_compressed(Gzip),
            etcd_cluster: EtcdClusterServer::new(services.etcd_cluster.clone())
                .accept_compressed(Gzip)
                .send_compressed(Gzip),
            etcd_maintenance: EtcdMaintenanceServer::new(services.etcd_maintenance.clone())
                .accept_compressed(Gzip)
                .send_compressed(Gzip),
            requests: services.requests.clone(),
            txn: TxnServiceServer::new(kv.clone()),
            kv: KvServiceServer::new(kv),
            lease: LeaseServiceServer::new(services.leases.clone()),
            pipeline: PipelineServiceServer::new(PipelineServer::new(services.kv.clone())),
            cluster: ClusterServiceServer::new(ClusterServer::new(services.node.clone())),
            maintenance: MaintenanceServiceServer::new(services.maintenance.clone()),
            standard: standard_services(services),
            value_request: MessageLimit {
                messages: Messages::One,
                message_bytes_max,
                too_large: value_request_too_large,
                is_upload: true,
                uncounted_bytes_max: 0,
                budget: services.requests.clone(),
            },
            txn_request: MessageLimit {
                messages: Messages::One,
                message_bytes_max: MESSAGE_BYTES_MAX as u64,
                too_large: small_request_too_large,
                is_upload: true,
                uncounted_bytes_max: 0,
                budget: services.requests.clone(),
            },
            pipeline_request: MessageLimit {
                messages: Messages::Many,
                message_bytes_max: pipeline_bytes_max,
                too_large: pipeline_request_too_large,
                is_upload: true,
                uncounted_bytes_max: 0,
                budget: services.requests.clone(),
            },
            small_request: MessageLimit {
                messages: Messages::One,
                message_bytes_max: SMALL_MESSAGE_BYTES_MAX,
                too_large: small_request_too_large,
                is_upload: true,
                uncounted_bytes_max: SMALL_MESSAGE_BYTES_MAX,
                budget: services.requests.clone(),
            },
            small_stream: MessageLimit {
                messages: Messages::Many,
                message_bytes_max: STREAM_MESSAGE_BYTES_MAX,
                too_large: small_request_too_large,
                is_upload: true,
                uncounted_bytes_max: STREAM_MESSAGE_BYTES_MAX,
                budget: services.requests.clone(),
            },
        };
        self.http.open(services.maintenance.clone());
        // `open` is called only once.
        drop(self.routes.set(routes));
    }
}

impl Routes {
    /// Returns the limit of the messages of a call that reads or writes keys.
    fn kv_limit(&self, method: &str) -> &MessageLimit {
        match method {
            "Put" | "Delete" => &self.value_request,
            "Txn" => &self.txn_request,
            _ => &self.small_request,
        }
    }
}

fn value_request_too_large(actual: u64, limit: u64) -> Status {
    let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    errors::request_too_large(size(actual), size(limit.saturating_sub(ENVELOPE_BYTES)))
}

fn pipeline_request_too_large(actual: u64, limit: u64) -> Status {
    errors::invalid_request(
        "message",
        &format!("has {actual} bytes, limit {limit} on a pipeline; use KvService for larger values"),
    )
}

fn small_request_too_large(actual: u64, limit: u64) -> Status {
    errors::invalid_request("message", &format!("has {actual} bytes, limit {limit}"))
}

type ResponseFuture = BoxFuture<Response<Body>, Infallible>;

/// Whether a request is a gRPC call. Calls over HTTP/1.1 are refused, because web pages could send them.
fn is_grpc(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn reject(status: Status) -> ResponseFuture {
    Box::pin(async move { Ok(status.into_http()) })
}

/// Returns the services that all gRPC servers have: `grpc.health.v1` and `grpc.reflection`.
fn standard_services(services: &Services) -> tonic::service::Routes {
    let health = HealthChecks::new(services.maintenance.clone());
    let routes = tonic::service::Routes::new(HealthServer::new(health));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(nezha_api::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Never fails, because the files are complete.
    match (reflection().build_v1(), reflection().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => routes.add_service(v1).add_service(v1alpha),
        _ => routes,
    }
}

impl Service<Request<Body>> for Router {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        // As in etcd, the response is compressed only if the request is.
        if !request.headers().contains_key(ENCODING) {
            request.headers_mut().remove(ACCEPT_ENCODING);
        }
        let path = request.uri().path();
        let is_etcd = path.starts_with("/etcdserverpb.") || path.starts_with("/v3");
        // The member that has forwarded a request converts the error.
        if !is_etcd || request.headers().contains_key(FORWARDED) {
            return self.serve(request);
        }
        let mut router = self.clone();
        Box::pin(async move {
            router.wait_open().await;
            router.serve(request).await.map(etcd::convert_error)
        })
    }
}

impl Router {
    /// Waits until this member has started. Returns immediately if too many calls are waiting.
    async fn wait_open(&self) {
        let Ok(_slot) = self.calls.try_acquire() else {
            return;
        };
        let wait = async {
            while self.routes.get().is_none() {
                tokio::time::sleep(START_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(etcd::LEADER_WAIT, wait).await;
    }

    fn serve(&mut self, request: Request<Body>) -> ResponseFuture {
        if !is_grpc(&request) {
            let is_gateway = request.uri().path().starts_with("/v3");
            return match self.routes.get() {
                Some(routes) if is_gateway => {
                    Gateway::new(self.clone(), routes.requests.clone()).call(request)
                }
                None if is_gateway => {
                    let response = etcd::error_response(&self.starting());
                    Box::pin(async { Ok(response) })
                }
                _ => self.http.call(request),
            };
        }
        let path = request.uri().path().to_owned();
        let call = Call::start(&path, Instant::now());
        let Some(routes) = self.routes.get() else {
            call.finish(Code::Unavailable);
            return reject(self.starting());
        };
        let Ok(slot) = self.calls.clone().try_acquire_owned() else {
            routes.requests.uploads.release_call();
            call.finish(Code::ResourceExhausted);
            return reject(errors::overloaded(
                &self.name,
                &format!("{CALLS_MAX} calls are in flight"),
                RETRY_AFTER,
            ));
        };
        let Some((service, method)) = path.trim_start_matches('/').split_once('/') else {
            return reject(Status::unimplemented(format!("unknown method: {path}")));
        };
        // Only the JSON gateway sends requests that already have a permit.
        let is_gateway = request.extensions().get::<Permit>().is_some();
        macro_rules! serve {
            ($service:ident, $limit:expr, chunked: $chunked:expr) => {{
                let limit: &MessageLimit = $limit;
                let decoded_bytes_max = usize::try_from(limit.message_bytes_max).unwrap_or(usize::MAX);
                let (request, permit) = admitted(request, limit);
                let mut service = routes
                    .$service
                    .clone()
                    .max_decoding_message_size(decoded_bytes_max);
                respond(
                    service.call(request),
                    call,
                    slot,
                    permit,
                    $chunked,
                    is_gateway,
                )
            }};
        }
        match service {
            "nezha.v1.KvService" => serve!(kv, routes.kv_limit(method), chunked: method == "Scan"),
            "nezha.v1.TxnService" => serve!(txn, routes.kv_limit(method), chunked: false),
            "nezha.v1.LeaseService" => serve!(lease, &routes.small_request, chunked: false),
            "nezha.v1.PipelineService" => serve!(pipeline, &routes.pipeline_request, chunked: true),
            "nezha.v1.ClusterService" => serve!(cluster, &routes.small_request, chunked: false),
            "nezha.v1.MaintenanceService" => serve!(maintenance, &routes.small_request, chunked: false),
            "etcdserverpb.KV" => serve!(etcd_kv, routes.kv_limit(method), chunked: false),
            "etcdserverpb.Lease" if method == "LeaseKeepAlive" => {
                serve!(etcd_lease, &routes.small_stream, chunked: true)
            }
            "etcdserverpb.Lease" => serve!(etcd_lease, &routes.small_request, chunked: false),
            "etcdserverpb.Cluster" => serve!(etcd_cluster, &routes.small_request, chunked: false),
            "etcdserverpb.Maintenance" => serve!(etcd_maintenance, &routes.small_request, chunked: false),
            service if service.starts_with("grpc.") => {
                let (request, permit) = admitted(request, &routes.small_stream);
                let response = Box::pin(routes.standard.clone().call(request));
                respond(response, call, slot, permit, true, false)
            }
            _ => reject(Status::unimplemented(format!("unknown service: {service}"))),
        }
    }
}

/// Wraps the body of a request in an [`AdmittedBody`], and returns the slot from which its handler takes the permit.
fn admitted(request: Request<Body>, limit: &MessageLimit) -> (Request<Body>, PermitSlot) {
    let (permit, arrived) = (PermitSlot::default(), Instant::now());
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(permit.clone());
    parts.extensions.insert(Arrival(arrived));
    let until = match limit.messages {
        Messages::One | Messages::WriteResponse => upload_deadline(&parts.headers, arrived),
        // Each message of a stream has its own deadline.
        Messages::Many => upload_deadline(&HeaderMap::new(), arrived),
    };
    let mut limit = limit.clone();
    if let Some(counted) = parts.extensions.remove::<Permit>() {
        // The JSON gateway has counted the message.
        permit.fill(counted);
        limit.uncounted_bytes_max = limit.message_bytes_max;
    }
    let body = AdmittedBody::new(body, limit, permit.clone(), until);
    (Request::from_parts(parts, Body::new(body)), permit)
}

/// Returns the response, and releases the slot of the call. Scans have their own slots. `chunked`: the response is a
/// stream, and the call ends with it. `is_gateway`: the JSON gateway has sent the request, and sends the response in chunks.
fn respond(
    response: ResponseFuture,
    call: Call,
    slot: OwnedSemaphorePermit,
    permit: PermitSlot,
    chunked: bool,
    is_gateway: bool,
) -> ResponseFuture {
    Box::pin(async move {
        let response = response.await?;
        drop(slot);
        let status = Status::from_header_map(response.headers());
        if let Some(status) = status.as_ref().and_then(|status| decode_error(status, &permit)) {
            call.finish(status.code());
            return Ok(status.into_http());
        }
        let permit = response.extensions().get::<ResponsePermit>().cloned();
        let stream = if chunked && status.is_none() {
            Some(call)
        } else {
            call.finish(status.map_or(Code::Ok, |status| status.code()));
            None
        };
        if (permit.is_none() || is_gateway) && stream.is_none() {
            return Ok(response);
        }
        let sent = response.extensions().get::<SentChunks>().cloned();
        Ok(response.map(|body| Body::new(ChunkedBody::new(body, permit, stream).counted(sent))))
    })
}

/// Returns the error for a request that tonic could not decode, instead of tonic's INTERNAL without details; `None` for
/// all other errors.
///
/// INTERNAL errors of this server have details. The handler must not have received the request, because the new error
/// states that nothing was proposed.
fn decode_error(status: &Status, permit: &PermitSlot) -> Option<Status> {
    let bare = status.code() == Code::Internal && status.details().is_empty();
    (bare && !permit.was_taken()).then(|| errors::invalid_request("message", status.message()))
}

#[cfg(test)]
#[path = "router_test.rs"]
mod tests;
