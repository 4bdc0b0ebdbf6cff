//! Passes each gRPC call to its handler. A table has the limit of the request and the serving member of most unary calls;
//! `serve_other` has the remaining calls.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::{self, AlarmRequest, AlarmResponse};
use nezha_api::v1::maintenance_service_server::MaintenanceServiceServer;
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::pipeline_service_server::PipelineServiceServer;
use nezha_api::v1::{self, ScanRequest};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Status};
use tonic_health::pb::health_server::HealthServer;
use tower::Service;

use super::grpc_call::{GrpcCall, RequestLimits, ResponseFuture};
use super::large_reads;
use crate::server::api::health::HealthHandler;
use crate::server::api::lease::keep_alive;
use crate::server::api::lock::LockCall;
use crate::server::api::maintenance::MaintenanceHandler;
use crate::server::api::pipeline::PipelineHandler;
use crate::server::api::{Services, txn};
use crate::server::gate::call_context::CallContext;
use crate::server::gate::forward::Access;
use crate::server::gate::forward::Access::{LeaderRead, LeaderWrite, Local};
use crate::server::gate::forward::StreamReply;
use crate::server::memory::admission::{MessageLimit, Reply};

/// Serves the methods of the client port.
pub(super) struct Methods {
    pub(super) services: Arc<Services>,
    /// When the services have started.
    pub(super) opened: Instant,
    limits: RequestLimits,
    pipeline: PipelineServiceServer<PipelineHandler>,
    maintenance: MaintenanceServiceServer<MaintenanceHandler>,
    /// Health checks and reflection.
    standard: tonic::service::Routes,
}

/// Defines the method `serve` from rows of the form `paths => limit, access, handler;`. The limit is a field of [`RequestLimits`].
/// The access is a function of the request. The handler is a method of a field of [`Services`].
macro_rules! unary_methods {
    ($($($path:literal)|+ => $limit:ident, $access:expr, $service:ident.$handler:ident;)*) => {
        impl Methods {
            /// Serves a call on this member, or forwards it to the leader.
            pub(super) fn serve(&self, call: GrpcCall) -> ResponseFuture {
                let called = call.request.uri().path();
                $(if let Some(path) = [$($path),+].into_iter().find(|path| *path == called) {
                    let services = self.services.clone();
                    return call.unary(path, &self.limits.$limit, |request, call| async move {
                        let access: fn(&_) -> Access = $access;
                        let handler = |request, call| services.$service.$handler(request, call);
                        services.forwarder.serve(access(&request), request, call, handler).await
                    });
                })*
                self.serve_other(call)
            }
        }
    };
}

unary_methods! {
    "/nezha.v1.KvService/Put" => value, |_| LeaderWrite, kv.put;
    "/nezha.v1.KvService/Delete" => value, |_| LeaderWrite, kv.delete;
    "/nezha.v1.KvService/Get" => small, |get: &v1::GetRequest| Access::from(get.consistency()), kv.get;

    "/etcdserverpb.KV/Put" => value, |_| LeaderWrite, txn.put;
    "/etcdserverpb.KV/DeleteRange" | "/nezha.v1.TxnService/DeleteRange" => small, |_| LeaderWrite, txn.delete_range;

    "/etcdserverpb.KV/Compact" | "/nezha.v1.HistoryService/Compact" => small, |_| LeaderWrite, kv.compact;
    "/nezha.v1.HistoryService/BumpRevision" => small, |_| LeaderWrite, kv.bump_revision;
    "/nezha.v1.HistoryService/Versions" => small, |_| LeaderRead, kv.versions;
    "/nezha.v1.HistoryService/RevisionAt" => small, |_| LeaderRead, kv.revision_at;

    "/etcdserverpb.Lease/LeaseGrant" | "/nezha.v1.LeaseService/Grant" => small, |_| LeaderWrite, leases.grant;
    "/etcdserverpb.Lease/LeaseRevoke" | "/nezha.v1.LeaseService/Revoke" => small, |_| LeaderWrite, leases.revoke;
    "/etcdserverpb.Lease/LeaseTimeToLive" | "/nezha.v1.LeaseService/TimeToLive" => small, |_| LeaderRead, leases.time_to_live;
    "/etcdserverpb.Lease/LeaseLeases" | "/nezha.v1.LeaseService/List" => small, |_| LeaderRead, leases.list;
    "/nezha.v1.LeaseService/KeepAlive" => small, |_| LeaderRead, leases.keep_alive;
    "/nezha.peer.v1.LeaseService/Renew" => small, |_| LeaderRead, leases.renew;

    "/nezha.v1.ClusterService/MemberList" => small, |list: &v1::MemberListRequest| Access::read(list.local), cluster.member_list;
    "/nezha.v1.ClusterService/MemberAdd" => small, |_| LeaderWrite, cluster.member_add;
    "/nezha.v1.ClusterService/MemberPromote" => small, |_| LeaderWrite, cluster.member_promote;
    "/nezha.v1.ClusterService/MemberUpdate" => small, |_| LeaderWrite, cluster.member_update;
    "/nezha.v1.ClusterService/MemberRemove" => small, |_| LeaderWrite, cluster.member_remove;
    "/nezha.v1.ClusterService/LeaderTransfer" => small, |_| LeaderWrite, cluster.leader_transfer;
    "/nezha.peer.v1.JoinService/Join" => small, |_| LeaderWrite, auto_membership.join;
    "/etcdserverpb.Cluster/MemberList" =>
        small, |list: &etcd::MemberListRequest| Access::read(!list.linearizable), etcd_cluster.member_list;

    "/etcdserverpb.Maintenance/Status" => small, |_| Local, etcd_maintenance.status;
    "/etcdserverpb.Maintenance/Defragment" => small, |_| Local, etcd_maintenance.defragment;
    "/etcdserverpb.Maintenance/Hash" => small, |_| Local, etcd_maintenance.hash;
    "/etcdserverpb.Maintenance/HashKV" => small, |_| Local, etcd_maintenance.hash_kv;
    "/etcdserverpb.Maintenance/MoveLeader" => small, |_| Local, etcd_maintenance.move_leader;
}

/// A pipeline routes each operation like the unary method in the table above.
fn pipeline_method(operation: &Operation) -> (&'static str, Access) {
    match operation {
        Operation::Put(_) => ("/nezha.v1.KvService/Put", LeaderWrite),
        Operation::Delete(_) => ("/nezha.v1.KvService/Delete", LeaderWrite),
        Operation::Get(get) => ("/nezha.v1.KvService/Get", get.consistency().into()),
        Operation::Txn(request) => (TXN, txn::access(request)),
    }
}

const RANGE: &str = "/nezha.v1.TxnService/Range";
const ETCD_RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/nezha.v1.TxnService/Txn";
const ETCD_TXN: &str = "/etcdserverpb.KV/Txn";
const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
const WATCH: &str = "/nezha.v1.WatchService/Watch";
const ETCD_WATCH: &str = "/etcdserverpb.Watch/Watch";
const SCAN: &str = "/nezha.v1.KvService/Scan";

impl Methods {
    pub(super) fn new(services: Arc<Services>) -> Self {
        Self {
            opened: Instant::now(),
            limits: RequestLimits::new(&services.requests, services.kv.value_bytes_max()),
            pipeline: PipelineServiceServer::new(PipelineHandler::new(services.clone(), pipeline_method)),
            maintenance: MaintenanceServiceServer::new(services.maintenance.clone()),
            standard: standard_services(&services),
            services,
        }
    }

    /// Serves a unary method of locks or elections. The handler routes each transaction that it makes.
    fn serve_lock<Q, A, F>(
        &self,
        call: GrpcCall,
        limit: &MessageLimit,
        handler: fn(LockCall, Q) -> F,
    ) -> ResponseFuture
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Reply<A>> + Send + 'static,
    {
        let services = self.services.clone();
        call.unary(ETCD_TXN, limit, move |request, call| {
            handler(LockCall::new(services, call), request)
        })
    }

    /// Serves ranges, transactions, streams, locks, alarms, and the services whose calls are all local.
    fn serve_other(&self, call: GrpcCall) -> ResponseFuture {
        let (services, limits) = (self.services.clone(), &self.limits);
        match call.request.uri().path() {
            path @ (RANGE | ETCD_RANGE) => {
                let path = if path == RANGE { RANGE } else { ETCD_RANGE };
                call.unary(path, &limits.small, |request, call| {
                    large_reads::range(services, request, call)
                })
            }
            path @ (TXN | ETCD_TXN) => {
                let path = if path == TXN { TXN } else { ETCD_TXN };
                call.unary(path, &limits.txn, |request, call| {
                    large_reads::txn(services, request, call)
                })
            }
            ALARM => call.unary(ALARM, &limits.small, |request, call| {
                alarm(services, request, call)
            }),
            SCAN => call.server_streaming(&limits.small, move |request| scan(services.clone(), request)),
            KEEP_ALIVE => call.streaming(&limits.small_stream, move |request| {
                let call = CallContext::of_stream(&request).with_path(KEEP_ALIVE);
                keep_alive::serve(services.clone(), request.into_inner(), call)
            }),
            path @ (WATCH | ETCD_WATCH) => {
                let path = if path == WATCH { WATCH } else { ETCD_WATCH };
                call.encoded_streaming(path, &limits.watch, |requests, call| {
                    services.watches.clone().watch(requests, call)
                })
            }
            "/v3lockpb.Lock/Lock" => self.serve_lock(call.without_slot(), &limits.small, LockCall::lock),
            "/v3lockpb.Lock/Unlock" => self.serve_lock(call, &limits.small, LockCall::unlock),
            "/v3electionpb.Election/Campaign" => {
                self.serve_lock(call.without_slot(), &limits.value, LockCall::campaign)
            }
            "/v3electionpb.Election/Proclaim" => self.serve_lock(call, &limits.value, LockCall::proclaim),
            "/v3electionpb.Election/Leader" => self.serve_lock(call, &limits.small, LockCall::leader),
            "/v3electionpb.Election/Resign" => self.serve_lock(call, &limits.small, LockCall::resign),
            OBSERVE => call.server_streaming(&limits.small, move |request| {
                let mut call = CallContext::of(&request).with_path(OBSERVE);
                // An endless call must not keep its permit.
                call.permit = None;
                LockCall::new(services.clone(), call).observe(request.into_inner())
            }),
            "/nezha.v1.PipelineService/Pipeline" => {
                call.serve(&limits.pipeline, |request| self.pipeline.clone().call(request))
            }
            // With `check_service`, Status adds the result of a forwarded call to the state of this member.
            path if path.starts_with("/nezha.v1.MaintenanceService/") => {
                call.serve(&limits.small, |request| self.maintenance.clone().call(request))
            }
            path if path.starts_with("/grpc.") => call.serve(&limits.small_stream, |request| {
                Box::pin(self.standard.clone().call(request))
            }),
            path => {
                let status = Status::unimplemented(format!("this version of Nezha does not support {path}"));
                Box::pin(async { Ok(status.into_http()) })
            }
        }
    }
}

/// The leader has the replicated alarms. This member adds its own problems to the list.
async fn alarm(services: Arc<Services>, request: AlarmRequest, call: CallContext) -> Reply<AlarmResponse> {
    let access = match request.action() {
        AlarmAction::Get => LeaderRead,
        AlarmAction::Activate | AlarmAction::Deactivate => LeaderWrite,
    };
    let maintenance = &services.etcd_maintenance;
    let handler = |request, call| maintenance.alarm(request, call);
    let mut reply = services.forwarder.serve(access, request, call, handler).await?;
    maintenance.add_local_alarms(request, &mut reply.0.alarms);
    Ok(reply)
}

async fn scan(services: Arc<Services>, request: Request<ScanRequest>) -> StreamReply<v1::ScanResponse> {
    let (call, request) = (CallContext::of(&request).with_path(SCAN), request.into_inner());
    let access = Access::from(request.consistency());
    let handler = |request, call| services.kv.scan(request, call);
    let chunks = services
        .forwarder
        .serve_stream(access, request, call, handler)
        .await?;
    // The leader chooses the revision of a scan after it has sent the headers of the response.
    let node = services.kv.node.clone();
    let record = move |chunk: &v1::ScanResponse| {
        node.record_leader_revision(chunk.header.as_ref().map_or(0, |header| header.revision));
    };
    Ok(chunks.inspect_ok(record).boxed())
}

/// Returns the services that all gRPC servers have: `grpc.health.v1` and `grpc.reflection`.
fn standard_services(services: &Services) -> tonic::service::Routes {
    let health = HealthHandler::new(services.maintenance.clone());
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
