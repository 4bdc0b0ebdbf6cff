//! Connects each method of `gate/methods.rs` to its handler.

use std::sync::Arc;

use http_body_util::BodyExt;
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::{CompactionRequest, CompactionResponse, RequestOp, TxnRequest, TxnResponse};
use nezha_api::v1::{
    BatchGetRequest, BatchWriteRequest, BatchWriteResponse, DeleteRangeRequest, DeleteRangeResponse,
    ImportRequest, ImportResponse, ResponseHeader, SetDeadlineRequest, SetDeadlineResponse,
};
use nezha_connection::memory::{Admitted, Purpose, Reply};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic_health::pb::health_server::HealthServer;
use tower::Service;

use super::grpc_call::{UnaryResponse, error_response, zero_copy_response};
use super::handler_table::{Handler, Handlers, serve_read};
use crate::api::grpc_health::HealthHandler;
use crate::api::txn::{TxnReply, admit_list_bytes, admit_lists, batch};
use crate::api::{Services, pipeline};
use crate::gate::call_context::{CallContext, Origin};
use crate::gate::methods::{self, Access};

/// Memory of a reflection stream, in bytes. tonic queues two file descriptors of up to about 32 KiB, and
/// keeps a buffer for two more.
const REFLECTION_BYTES: u64 = 128 << 10;

/// Returns the handlers of the server's own methods.
pub(super) fn handlers(services: &Arc<Services>) -> Vec<Handler> {
    let mut all = Handlers::new(services, services.clone());
    add_unary_methods(&mut all);
    add_kv_methods(&mut all);
    add_batch_methods(&mut all);
    add_stream_methods(&mut all);
    let standard = standard_services(services);
    all.add(&methods::STANDARD, move |services, call| {
        call.serve(|request| {
            let response = serve_standard(services, standard.clone(), request);
            Box::pin(async { Ok(response.await.unwrap_or_else(error_response)) })
        })
    });
    all.finish()
}

/// Adds the methods that the gate runs on this member, or forwards.
fn add_unary_methods(all: &mut Handlers<Services>) {
    macro_rules! unary {
        ($($method:ident => $service:ident.$handler:ident,)*) => {$(
            all.unary(&methods::$method, |services, request, call| async move {
                services.$service.$handler(request, call).await
            });
        )*};
    }
    unary! {
        DELETE => kv.delete,
        GET_TIME => kv.get_time,
        LIST_CHILDREN => kv.list_children,
        ETCD_PUT => txn.put,
        DELETE_RANGE => txn.delete_range,
        VERSIONS => kv.versions,
        REVISION_AT => kv.revision_at,
        GET_POSITION => backups.get_position,
        READ_SNAPSHOT => backups.read_snapshot,
        READ_LOG => backups.read_log,
        RECORD_BACKUP => backups.record,
        LEASE_GRANT => leases.grant,
        LEASE_REVOKE => leases.revoke,
        LEASE_TIME_TO_LIVE => leases.time_to_live,
        LEASE_LIST => leases.list,
        KEEP_ALIVE => leases.keep_alive,
        RENEW => leases.renew,
        MEMBER_LIST => cluster.member_list,
        MEMBER_ADD => cluster.member_add,
        MEMBER_PROMOTE => cluster.member_promote,
        MEMBER_UPDATE => cluster.member_update,
        MEMBER_REMOVE => cluster.member_remove,
        LEADER_TRANSFER => cluster.leader_transfer,
        JOIN => cluster.join,
        AUTHENTICATE => auth.authenticate,
        AUTH_STATUS => auth.status,
        AUTH_ENABLE => auth.enable,
        AUTH_DISABLE => auth.disable,
        USER_ADD => auth.user_add,
        USER_GET => auth.user_get,
        USER_LIST => auth.user_list,
        USER_DELETE => auth.user_delete,
        USER_CHANGE_PASSWORD => auth.user_change_password,
        USER_GRANT_ROLE => auth.user_grant_role,
        USER_REVOKE_ROLE => auth.user_revoke_role,
        ROLE_ADD => auth.role_add,
        ROLE_GET => auth.role_get,
        ROLE_LIST => auth.role_list,
        ROLE_DELETE => auth.role_delete,
        ROLE_GRANT_PERMISSION => auth.role_grant_permission,
        ROLE_REVOKE_PERMISSION => auth.role_revoke_permission,
        CAN => auth.can,
        ROTATE_KEY => auth.rotate_key,
        STATUS => maintenance.status,
        GC_STATUS => maintenance.gc_status,
        HASH => maintenance.hash,
        MARK => maintenance.mark,
        GC_RUN => maintenance.gc_run,
        SCRUB => maintenance.scrub,
        GC_PAUSE => maintenance.gc_pause,
        GC_RESUME => maintenance.gc_resume,
        PURGE => maintenance.purge,
        LOG_LEVEL => maintenance.log_level,
        CLIENTS => maintenance.clients,
        CHECK_LEADER => maintenance.check_leader,
    }
}

/// Adds the key-value methods that do not fit the table of [`add_unary_methods`].
fn add_kv_methods(all: &mut Handlers<Services>) {
    all.self_admitting(&methods::PUT, |services, request, call| async move {
        services.kv.serve_put(&services.gate, request, call).await
    });
    all.unary(&methods::PREPARE, |services, request, call| async move {
        services.kv.prepare(&services.gate.outcomes, request, call).await
    });
    all.unary(&methods::RESOLVE, |services, request, call| async move {
        services.kv.resolve(&services.gate.outcomes, request, call).await
    });
    all.add(&methods::GET, |services, call| {
        call.unary(|request, call| async move {
            let handler = |request, call| services.kv.get(request, call);
            let read = services.gate.serve(&methods::GET, request, call, handler).await?;
            Ok(zero_copy_response(read, |get| &get.value))
        })
    });
    all.add(&methods::RANGE, |services, call| {
        let is_converted = call.is_converted();
        call.unary(move |request, call| async move {
            let handler = |request, call| services.txn.range(request, call);
            Ok(
                match serve_read(&services.gate, &methods::RANGE, request, call, handler).await? {
                    TxnReply::Whole(read) if read.0.kvs.len() == 1 && !is_converted => {
                        zero_copy_response(read, |range| &range.kvs[0].value)
                    }
                    reply => reply.decoded_if(is_converted).into_response(),
                },
            )
        })
    });
    all.add(&methods::RANGE_STREAM, |services, call| {
        let is_converted = call.is_converted();
        call.unary(move |request, call| async move {
            let handler = |request, call| services.txn.range_stream(request, call);
            let reply = serve_read(&services.gate, &methods::RANGE_STREAM, request, call, handler).await?;
            Ok(reply.decoded_if(is_converted))
        })
    });
    all.self_admitting(&methods::IMPORT, import);
    all.add(&methods::TXN, |services, call| {
        let is_converted = call.is_converted();
        call.unary(move |request, call| async move {
            Ok(txn(services, request, call).await?.decoded_if(is_converted))
        })
    });
    all.self_admitting(&methods::COMPACT, compact);
    all.streamed(&methods::SCAN, |services, request, call| async move {
        services.kv.scan(request, call).await
    });
}

/// Adds the multi-key methods of `KvService`.
fn add_batch_methods(all: &mut Handlers<Services>) {
    all.add(&methods::BATCH_GET, |services, call| {
        call.unary(|request: BatchGetRequest, call| async move {
            let _lists = admit_list_bytes(request.keys.len() * size_of::<RequestOp>(), &call)?;
            let handler = |request, call| services.txn.batch_get(request, call);
            serve_read(&services.gate, &methods::BATCH_GET, request, call, handler).await
        })
    });
    all.self_admitting(&methods::BATCH_WRITE, batch_write);
    all.self_admitting(&methods::SET_DEADLINE, set_deadline);
    all.self_admitting(&methods::KV_DELETE_RANGE, delete_range);
}

fn add_stream_methods(all: &mut Handlers<Services>) {
    all.add(&methods::KEEP_ALIVE_STREAM, |services, call| {
        call.streaming(move |requests, call| {
            services
                .leases
                .clone()
                .keep_alive_stream(services.gate.clone(), requests, call)
        })
    });
    all.add(&methods::WATCH, |services, call| {
        call.encoded_streaming(|requests, call, permits| {
            // Only the gateway has a permit. An endless call must not keep it.
            drop(permits.take());
            services.watches.clone().watch(requests, call)
        })
    });
    all.add(&methods::PIPELINE, |services, call| {
        call.encoded_streaming(|requests, call, permits| {
            std::future::ready(pipeline::serve(
                services.gate.clone(),
                services.kv.clone(),
                requests,
                call,
                permits,
            ))
        })
    });
}

/// The leader compacts. As in etcd, `physical` waits only for the member that the client has called.
async fn compact(
    services: Arc<Services>,
    request: CompactionRequest,
    call: CallContext,
) -> Reply<CompactionResponse> {
    let handler = |request, call| services.kv.compact(request, call);
    let reply = services
        .gate
        .serve(&methods::COMPACT, request, call.clone(), handler)
        .await?;
    if request.physical && call.origin == Origin::Client {
        // Without details, which would state that the call has changed nothing.
        let failed = |error: CallError| errors::plain(error.code, format!("compacted, but {error}"));
        services
            .maintenance
            .reclaim(request.revision.max(0).cast_unsigned(), &call)
            .await
            .map_err(failed)?;
    }
    Ok(reply)
}

/// The leader runs a transaction that writes. This member runs the others, and may stream their responses.
async fn txn(
    services: Arc<Services>,
    request: TxnRequest,
    call: CallContext,
) -> Result<TxnReply<TxnResponse>, CallError> {
    let Services { gate, txn, .. } = &*services;
    let _lists = admit_lists(&request, &call)?;
    if (methods::TXN.access)(&request) == Access::Local {
        let handler = |request, call| txn.read_only_txn(request, call);
        return serve_read(gate, &methods::TXN, request, call, handler).await;
    }
    let handler = |request, call| txn.txn(request, call);
    let reply = gate.serve(&methods::TXN, request, call, handler).await;
    reply.map(TxnReply::Whole)
}

async fn batch_write(
    services: Arc<Services>,
    request: BatchWriteRequest,
    call: CallContext,
) -> Reply<BatchWriteResponse> {
    let Services { gate, kv, txn, .. } = &*services;
    let decoded_lists = admit_list_bytes(size_of_val(&*request.operations), &call)?;
    if request.needs_deadlines() {
        kv.require_deadlines(&call).await?;
    } else if !kv.has_deadlines() {
        // During a rolling upgrade, the leader may accept a batch only as a transaction.
        let translated = txn.translate_batch(request)?.txn;
        drop(decoded_lists);
        let response = run_translated(&services, translated, call, batch::batch_write_response).await?;
        return Ok(Admitted(response, None));
    }
    let handler = |request, call| txn.batch_write(request, call);
    gate.serve(&methods::BATCH_WRITE, request, call, handler).await
}

async fn set_deadline(
    services: Arc<Services>,
    request: SetDeadlineRequest,
    call: CallContext,
) -> Reply<SetDeadlineResponse> {
    let Services { gate, kv, txn, .. } = &*services;
    kv.require_deadlines(&call).await?;
    let handler = |request, call| txn.set_deadline(request, call);
    gate.serve(&methods::SET_DEADLINE, request, call, handler).await
}

async fn delete_range(
    services: Arc<Services>,
    request: DeleteRangeRequest,
    mut call: CallContext,
) -> Result<DeleteRangeResponse, CallError> {
    services
        .gate
        .admit(methods::KV_DELETE_RANGE.with(&request), &mut call)
        .await?;
    let txn = batch::delete_range_txn(request)?;
    run_translated(&services, txn, call, batch::delete_range_response).await
}

/// Runs the transaction that a call of `KvService` stands for, and converts its response, which has no keys.
async fn run_translated<A>(
    services: &Services,
    request: TxnRequest,
    call: CallContext,
    convert: fn(ResponseHeader, &TxnResponse) -> A,
) -> Result<A, CallError> {
    let _lists = admit_lists(&request, &call)?;
    let handler = |request, call| services.txn.txn(request, call);
    let Admitted(response, _) = services.gate.serve(&methods::TXN, request, call, handler).await?;
    let revision = response.header.unwrap_or_default().revision.cast_unsigned();
    Ok(convert(services.node.responder.header(revision), &response))
}

/// Charges for an import step's decoded lists, and runs the step on the leader.
async fn import(services: Arc<Services>, request: ImportRequest, call: CallContext) -> Reply<ImportResponse> {
    let users = request
        .users
        .iter()
        .map(|user| size_of_val(user) + size_of_val(&*user.roles));
    let roles = request
        .roles
        .iter()
        .map(|role| size_of_val(role) + size_of_val(&*role.permissions));
    let others = [size_of_val(&*request.keys), size_of_val(&*request.leases)];
    let _lists = admit_list_bytes(users.chain(roles).chain(others).sum(), &call)?;
    let handler = |request, call| services.kv.import(request, services.leases.leases_max(), call);
    services
        .gate
        .serve(&methods::IMPORT, request, call, handler)
        .await
}

/// Serves a call of [`standard_services`], and counts the memory of a reflection stream until it ends.
async fn serve_standard(
    services: Arc<Services>,
    mut standard: tonic::service::Routes,
    request: Request<Body>,
) -> Result<Response<Body>, CallError> {
    let (parts, body) = request.into_parts();
    let call = CallContext::of_stream(&tonic::Request::from_http(Request::from_parts(parts.clone(), ())));
    services.gate.route(methods::STANDARD.with(&()), &call)?;
    let permit = if parts.uri.path().starts_with("/grpc.reflection.") {
        let permit = call
            .account
            .acquire(Purpose::LongLived, REFLECTION_BYTES, call.deadline);
        Some(permit.await?)
    } else {
        None
    };
    let Ok(response) = standard.call(Request::from_parts(parts, body)).await;
    let hold_permit = move |frame| {
        let _held = &permit;
        frame
    };
    Ok(response.map(|body| Body::new(body.map_frame(hold_permit))))
}

/// Returns the services that all gRPC servers have: `grpc.health.v1` and `grpc.reflection`.
fn standard_services(services: &Services) -> tonic::service::Routes {
    let health = HealthHandler::new(services.maintenance.clone());
    let routes = tonic::service::Routes::new(HealthServer::new(health));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(nezha_api::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(nezha_api::errors::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Never fails, because the files are complete.
    match (reflection().build_v1(), reflection().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => routes.add_service(v1).add_service(v1alpha),
        _ => routes,
    }
}
