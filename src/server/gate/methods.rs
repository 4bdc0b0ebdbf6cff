//! The server's method table. A new call needs a row here and a handler in `server/router/handlers.rs`. The
//! etcd-only services are listed in `src/etcd/methods.rs`.

use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::v1::batch_operation::Operation as BatchOperation;
use nezha_api::{etcd, peer, v1};
use nezha_store::system::auth::RequiredPermission;

use super::call_context::Origin;
use super::dialect::Dialect;
use super::required_permissions::*;
use Access::{Always, LeaderRead, LeaderWrite, Local, Watch};

/// Prefix of the messages of Raft. The peer port passes them to `raft/network/server.rs`, which checks each
/// sender.
pub const RAFT_SERVICE: &str = "/nezha.peer.v1.PeerService/";

/// Maximum length of each list in a transaction or a batch on the write stream. It bounds the decoding time,
/// and keeps a response without keys below 4 KiB.
const SHARED_OPERATIONS_MAX: usize = 128;

/// Defines a [`Method`] for each row of a table, and the list `ROWS` of their [`MethodRules`].
#[macro_export]
macro_rules! methods {
    (@first $first:expr $(, $default:expr)?) => {
        $first
    };
    ($($name:ident($request:ty): [$($path:literal),+],
        $ports:ident, $size:ident, $permissions:expr, $access:expr $(, shared if $shared:expr)?
        $(, changes_member if $changes:expr)?
        $(, is_status: $is_status:literal)? $(=> $response:ident)?;)*) => {
        $(#[doc = concat!($("`", $path, "` "),+)]
        pub static $name: $crate::gate::Method<$request> = $crate::gate::Method {
            row: $crate::gate::MethodRules {
                paths: &[$($path),+],
                ports: $crate::gate::Ports::$ports,
                size: $crate::gate::Size::$size,
                response: $crate::methods!(@first $(Some(ResponseKind::$response),)? None),
                is_status: $crate::methods!(@first $($is_status,)? false),
            },
            required_permissions: $permissions,
            access: $access,
            shares_stream: $crate::methods!(@first $($shared,)? |_| false),
            changes_member: $crate::methods!(@first $($changes,)? |_| false),
        };)*

        /// The rules of all methods, in the order of the table.
        pub static ROWS: &[&$crate::gate::MethodRules] = &[$(&$name.row),*];
    };
}

methods! {
    // NAME(request): [gRPC paths],
    //     ports, size limit, permissions, where it runs, whether it is forwarded on the shared stream
    //     whether it changes its member, is_status, => its response, if it may have a write id;
    PUT(v1::PutRequest): ["/nezha.v1.KvService/Put"],
        Both, Value, put, |_| LeaderWrite, shared if |_| true => Put;
    DELETE(v1::DeleteRequest): ["/nezha.v1.KvService/Delete"],
        Both, Value, delete, |_| LeaderWrite, shared if |_| true => Delete;
    GET(v1::GetRequest): ["/nezha.v1.KvService/Get"],
        Relayed, Small, |get| read_key(&get.key), |_| Local;
    SCAN(v1::ScanRequest): ["/nezha.v1.KvService/Scan"],
        Client, Small, scan, |_| Local;
    LIST_CHILDREN(v1::ListChildrenRequest): ["/nezha.v1.KvService/ListChildren"],
        Client, Small, children, |_| Local;
    BATCH_GET(v1::BatchGetRequest): ["/nezha.v1.KvService/BatchGet"],
        Client, Txn, |batch| batch.keys.iter().flat_map(read_key).collect(), |_| Local;
    BATCH_WRITE(v1::BatchWriteRequest): ["/nezha.v1.KvService/BatchWrite"],
        Both, Txn, batch, batch_access, shared if |batch| batch.operations.len() <= SHARED_OPERATIONS_MAX
        => BatchWrite;
    SET_DEADLINE(v1::SetDeadlineRequest): ["/nezha.v1.KvService/SetDeadline"],
        Both, Small, set_deadline, |_| LeaderWrite, shared if |_| true => SetDeadline;
    GET_TIME(v1::GetTimeRequest): ["/nezha.v1.KvService/GetTime"],
        Client, Small, any_user, |_| Local;
    // It is translated, and then passes the gate as TXN.
    KV_DELETE_RANGE(v1::DeleteRangeRequest): ["/nezha.v1.KvService/DeleteRange"],
        Client, Small, any_user, |_| Local => KvDeleteRange;
    // Each operation passes the gate as PUT, DELETE or GET.
    PIPELINE(()): ["/nezha.v1.PipelineService/Pipeline"],
        Client, Pipeline, any_user, |_| Local;
    PREPARE(v1::PrepareRequest): ["/nezha.v1.OutcomeService/Prepare"],
        Client, Small, any_user, |_| Local;
    // The handler returns only the responses to the writes of the caller.
    RESOLVE(v1::ResolveRequest): ["/nezha.v1.OutcomeService/Resolve"],
        Client, Small, any_user, |_| Local;

    ETCD_PUT(etcd::PutRequest): ["/etcdserverpb.KV/Put"],
        Both, Value, |put| RequiredPermission::put(&put.key, put.lease, put.prev_kv),
        |_| LeaderWrite, shared if |put| !put.prev_kv => EtcdPut;
    RANGE(etcd::RangeRequest): ["/etcdserverpb.KV/Range", "/nezha.v1.TxnService/Range"],
        Client, Small, |range| vec![RequiredPermission::read(&range.key, &range.range_end)], |_| Local;
    RANGE_STREAM(etcd::RangeRequest): ["/etcdserverpb.KV/RangeStream"],
        Client, Small, |range| vec![RequiredPermission::read(&range.key, &range.range_end)], |_| Local;
    DELETE_RANGE(etcd::DeleteRangeRequest):
        ["/etcdserverpb.KV/DeleteRange", "/nezha.v1.TxnService/DeleteRange"],
        Both, Small, RequiredPermission::delete,
        |_| LeaderWrite, shared if |delete| !delete.prev_kv => DeleteRange;
    TXN(etcd::TxnRequest): ["/etcdserverpb.KV/Txn", "/nezha.v1.TxnService/Txn"],
        Both, Txn, RequiredPermission::txn, txn_access, shared if txn_shares_stream => Txn;
    WATCH(etcd::WatchRequest): ["/etcdserverpb.Watch/Watch", "/nezha.v1.WatchService/Watch"],
        Client, WatchStream, watch, |_| Watch;

    COMPACT(etcd::CompactionRequest):
        ["/etcdserverpb.KV/Compact", "/nezha.v1.HistoryService/Compact"],
        Both, Small, root, |_| LeaderWrite => Header;
    VERSIONS(v1::VersionsRequest): ["/nezha.v1.HistoryService/Versions"],
        Client, Small, |versions| read_key(&versions.key), |_| Local;
    REVISION_AT(v1::RevisionAtRequest): ["/nezha.v1.HistoryService/RevisionAt"],
        Client, Small, any_user, |_| Local;

    // Like STATUS, it returns only numbers. With `root`, the polls of a backup would fill the audit log.
    GET_POSITION(v1::GetPositionRequest): ["/nezha.v1.BackupService/GetPosition"],
        Relayed, Small, any_user, |_| Local;
    READ_SNAPSHOT(v1::ReadSnapshotRequest): ["/nezha.v1.BackupService/ReadSnapshot"],
        Relayed, Small, root, |_| Local;
    READ_LOG(v1::ReadLogRequest): ["/nezha.v1.BackupService/ReadLog"],
        Relayed, Small, root, |_| Local;
    RECORD_BACKUP(v1::RecordBackupRequest): ["/nezha.v1.BackupService/RecordBackup"],
        Both, Small, root, |_| LeaderWrite;
    IMPORT(v1::ImportRequest): ["/nezha.v1.ImportService/Import"],
        Both, Txn, root, |_| LeaderWrite;

    LEASE_GRANT(etcd::LeaseGrantRequest):
        ["/etcdserverpb.Lease/LeaseGrant", "/nezha.v1.LeaseService/Grant"],
        Both, Small, any_user, |_| LeaderWrite, shared if |_| true => LeaseGrant;
    LEASE_REVOKE(etcd::LeaseRevokeRequest):
        ["/etcdserverpb.Lease/LeaseRevoke", "/nezha.v1.LeaseService/Revoke"],
        Both, Small, |revoke| write_lease(revoke.id), |_| LeaderWrite, shared if |_| true => Header;
    LEASE_TIME_TO_LIVE(etcd::LeaseTimeToLiveRequest):
        ["/etcdserverpb.Lease/LeaseTimeToLive", "/nezha.v1.LeaseService/TimeToLive"],
        Both, Small, time_to_live, |_| LeaderRead;
    // The handler omits the leases that the caller may not see.
    LEASE_LIST(etcd::LeaseLeasesRequest):
        ["/etcdserverpb.Lease/LeaseLeases", "/nezha.v1.LeaseService/List"],
        Both, Small, any_user, |_| LeaderRead;
    KEEP_ALIVE(etcd::LeaseKeepAliveRequest): ["/nezha.v1.LeaseService/KeepAlive"],
        Both, Small, |renew| write_lease(renew.id), |_| LeaderRead;
    // Each batch of its messages passes the gate as RENEW.
    KEEP_ALIVE_STREAM(etcd::LeaseKeepAliveRequest):
        ["/etcdserverpb.Lease/LeaseKeepAlive"],
        Client, SmallStream, any_user, |_| Local;
    // The handler checks each lease separately.
    RENEW(peer::RenewRequest): ["/nezha.peer.v1.LeaseService/Renew"],
        Peer, Small, any_user, |_| LeaderRead;

    MEMBER_LIST(v1::MemberListRequest): ["/nezha.v1.ClusterService/MemberList"],
        Both, Small, any_user, |list| if list.local { Local } else { LeaderRead };
    MEMBER_ADD(v1::MemberAddRequest): ["/nezha.v1.ClusterService/MemberAdd"],
        Both, Small, root, |_| LeaderWrite;
    MEMBER_PROMOTE(v1::MemberPromoteRequest): ["/nezha.v1.ClusterService/MemberPromote"],
        Both, Small, root, |_| LeaderWrite;
    MEMBER_UPDATE(v1::MemberUpdateRequest): ["/nezha.v1.ClusterService/MemberUpdate"],
        Both, Small, root, |_| LeaderWrite;
    MEMBER_REMOVE(v1::MemberRemoveRequest): ["/nezha.v1.ClusterService/MemberRemove"],
        Both, Small, root, |_| LeaderWrite;
    LEADER_TRANSFER(v1::LeaderTransferRequest): ["/nezha.v1.ClusterService/LeaderTransfer"],
        Both, Small, root, |_| LeaderWrite;
    JOIN(peer::JoinRequest): ["/nezha.peer.v1.JoinService/Join"],
        Peer, Small, root, |_| LeaderWrite;

    // Members request STATUS, GC_STATUS, HASH and SCRUB from each other.
    STATUS(v1::StatusRequest): ["/nezha.v1.MaintenanceService/Status"],
        Relayed, Small, any_user, |_| Always;
    GC_STATUS(v1::GcStatusRequest): ["/nezha.v1.MaintenanceService/GcStatus"],
        Relayed, Small, root, |_| Always;
    HASH(v1::HashRequest): ["/nezha.v1.MaintenanceService/Hash"],
        Relayed, Small, root, |_| Always;
    GC_RUN(v1::GcRunRequest): ["/nezha.v1.MaintenanceService/GcRun"],
        Relayed, Small, root, |_| Always, changes_member if |_| true;
    // It only verifies the files, which a recovery must be able to do without a leader.
    SCRUB(v1::ScrubRequest): ["/nezha.v1.MaintenanceService/Scrub"],
        Relayed, Small, root, |_| Always;
    GC_PAUSE(v1::GcPauseRequest): ["/nezha.v1.MaintenanceService/GcPause"],
        Relayed, Small, root, |_| Always, changes_member if |_| true;
    GC_RESUME(v1::GcResumeRequest): ["/nezha.v1.MaintenanceService/GcResume"],
        Relayed, Small, root, |_| Always, changes_member if |_| true;
    MARK(v1::MarkRequest): ["/nezha.v1.MaintenanceService/Mark"],
        Relayed, Small, root, |_| Always, changes_member if |_| true;
    PURGE(v1::PurgeRequest): ["/nezha.v1.MaintenanceService/Purge"],
        Relayed, Small, root, |_| Always, changes_member if |_| true;
    LOG_LEVEL(v1::LogLevelRequest): ["/nezha.v1.MaintenanceService/LogLevel"],
        Relayed, Small, root, |_| Always, changes_member if |set| !set.level.is_empty();
    CLIENTS(v1::ClientsRequest): ["/nezha.v1.MaintenanceService/Clients"],
        Relayed, Small, root, |_| Always;
    CHECK_LEADER(peer::CheckLeaderRequest): ["/nezha.peer.v1.HealthService/CheckLeader"],
        Peer, Small, root, |_| LeaderRead;

    AUTHENTICATE(etcd::AuthenticateRequest):
        ["/etcdserverpb.Auth/Authenticate", "/nezha.v1.AuthService/Authenticate"],
        Client, Small, |login| vec![RequiredPermission::Login(login.name.clone())], |_| Always;
    AUTH_STATUS(etcd::AuthStatusRequest):
        ["/etcdserverpb.Auth/AuthStatus", "/nezha.v1.AuthService/AuthStatus"],
        Client, Small, anybody, |_| Local;
    AUTH_ENABLE(etcd::AuthEnableRequest):
        ["/etcdserverpb.Auth/AuthEnable", "/nezha.v1.AuthService/AuthEnable"],
        Both, Small, root, |_| LeaderWrite => Header;
    AUTH_DISABLE(etcd::AuthDisableRequest):
        ["/etcdserverpb.Auth/AuthDisable", "/nezha.v1.AuthService/AuthDisable"],
        Both, Small, root, |_| LeaderWrite => Header;
    USER_ADD(etcd::AuthUserAddRequest):
        ["/etcdserverpb.Auth/UserAdd", "/nezha.v1.AuthService/UserAdd"],
        Both, Small, root, |_| LeaderWrite => Header;
    USER_GET(etcd::AuthUserGetRequest):
        ["/etcdserverpb.Auth/UserGet", "/nezha.v1.AuthService/UserGet"],
        Client, Small, |get| vec![RequiredPermission::User(get.name.clone())], |_| Local;
    USER_LIST(etcd::AuthUserListRequest):
        ["/etcdserverpb.Auth/UserList", "/nezha.v1.AuthService/UserList"],
        Client, Small, root, |_| Local;
    USER_DELETE(etcd::AuthUserDeleteRequest):
        ["/etcdserverpb.Auth/UserDelete", "/nezha.v1.AuthService/UserDelete"],
        Both, Small, root, |_| LeaderWrite => Header;
    USER_CHANGE_PASSWORD(etcd::AuthUserChangePasswordRequest):
        ["/etcdserverpb.Auth/UserChangePassword", "/nezha.v1.AuthService/UserChangePassword"],
        Both, Small, root, |_| LeaderWrite => Header;
    USER_GRANT_ROLE(etcd::AuthUserGrantRoleRequest):
        ["/etcdserverpb.Auth/UserGrantRole", "/nezha.v1.AuthService/UserGrantRole"],
        Both, Small, root, |_| LeaderWrite => Header;
    USER_REVOKE_ROLE(etcd::AuthUserRevokeRoleRequest):
        ["/etcdserverpb.Auth/UserRevokeRole", "/nezha.v1.AuthService/UserRevokeRole"],
        Both, Small, root, |_| LeaderWrite => Header;
    ROLE_ADD(etcd::AuthRoleAddRequest):
        ["/etcdserverpb.Auth/RoleAdd", "/nezha.v1.AuthService/RoleAdd"],
        Both, Small, root, |_| LeaderWrite => Header;
    ROLE_GET(etcd::AuthRoleGetRequest):
        ["/etcdserverpb.Auth/RoleGet", "/nezha.v1.AuthService/RoleGet"],
        Client, Small, |get| vec![RequiredPermission::Role(get.role.clone())], |_| Local;
    ROLE_LIST(etcd::AuthRoleListRequest):
        ["/etcdserverpb.Auth/RoleList", "/nezha.v1.AuthService/RoleList"],
        Client, Small, root, |_| Local;
    ROLE_DELETE(etcd::AuthRoleDeleteRequest):
        ["/etcdserverpb.Auth/RoleDelete", "/nezha.v1.AuthService/RoleDelete"],
        Both, Small, root, |_| LeaderWrite => Header;
    ROLE_GRANT_PERMISSION(etcd::AuthRoleGrantPermissionRequest):
        ["/etcdserverpb.Auth/RoleGrantPermission", "/nezha.v1.AuthService/RoleGrantPermission"],
        Both, Small, root, |_| LeaderWrite => Header;
    ROLE_REVOKE_PERMISSION(etcd::AuthRoleRevokePermissionRequest):
        ["/etcdserverpb.Auth/RoleRevokePermission", "/nezha.v1.AuthService/RoleRevokePermission"],
        Both, Small, root, |_| LeaderWrite => Header;
    CAN(v1::CanRequest): ["/nezha.v1.AuthService/Can"],
        Client, Small, |can| vec![RequiredPermission::User(can.user.clone())], |_| Local;
    ROTATE_KEY(v1::RotateKeyRequest): ["/nezha.v1.AuthService/RotateKey"],
        Both, Small, root, |_| LeaderWrite => Header;

    STANDARD(()): [
            "/grpc.health.v1.Health/Check",
            "/grpc.health.v1.Health/Watch",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
        ],
        Client, SmallStream, anybody, |_| Always;
}

/// Whether the peer port serves the method `path` to nodes that are not members yet.
pub fn is_for_new_nodes(path: &str) -> bool {
    [&JOIN.row, &MEMBER_LIST.row]
        .iter()
        .any(|row| row.paths.contains(&path))
}

/// Unlike in etcd, nested reads do not reach the log: a user who may only read could fill the disk with them.
fn txn_access(txn: &etcd::TxnRequest) -> Access {
    let only_reads = |operation: &etcd::RequestOp| match &operation.request {
        Some(TxnOperation::RequestRange(_)) => true,
        Some(TxnOperation::RequestTxn(nested)) => txn_access(nested) == Local,
        _ => false,
    };
    if txn.success.iter().chain(&txn.failure).all(only_reads) {
        Local
    } else {
        LeaderWrite
    }
}

/// Like [`txn_access`].
fn batch_access(batch: &v1::BatchWriteRequest) -> Access {
    let only_reads = |only: &v1::BatchOperation| {
        matches!(
            only.operation,
            Some(BatchOperation::Check(_) | BatchOperation::Count(_))
        )
    };
    if batch.operations.iter().all(only_reads) {
        Local
    } else {
        LeaderWrite
    }
}

/// Whether each branch only reads single keys, or returns no keys. The writes of Kubernetes have this form.
fn txn_shares_stream(txn: &etcd::TxnRequest) -> bool {
    let only_writes = |operation: &etcd::RequestOp| match &operation.request {
        Some(TxnOperation::RequestPut(put)) => !put.prev_kv,
        Some(TxnOperation::RequestDeleteRange(delete)) => !delete.prev_kv,
        _ => false,
    };
    let is_get = |operation: &etcd::RequestOp| match &operation.request {
        Some(TxnOperation::RequestRange(range)) => range.range_end.is_empty(),
        _ => false,
    };
    txn.compare.len() <= SHARED_OPERATIONS_MAX
        && [&txn.success, &txn.failure].iter().all(|branch| {
            branch.len() <= SHARED_OPERATIONS_MAX
                && (branch.iter().all(is_get) || branch.iter().all(only_writes))
        })
}

/// A method whose requests have the type `Q`.
pub struct Method<Q> {
    /// The columns that do not depend on the request.
    pub row: MethodRules,
    /// Returns the permissions that a request needs.
    pub required_permissions: fn(&Q) -> Vec<RequiredPermission>,
    /// Returns where a request runs.
    pub access: fn(&Q) -> Access,
    /// Returns whether a small request may be forwarded on the shared stream (`write_stream.rs`). Its
    /// response must have no keys or values if it has written, because a large response is discarded.
    pub shares_stream: fn(&Q) -> bool,
    /// Returns whether a request changes the member that serves it. Apply does not check such a call, so a
    /// leader must confirm its user first.
    pub changes_member: fn(&Q) -> bool,
}

/// The columns of a method's row that do not depend on the type of its request.
pub struct MethodRules {
    /// Its gRPC paths, at most one for each API.
    pub paths: &'static [&'static str],
    /// Whether clients, other nodes or both may call it.
    pub ports: Ports,
    /// Selects the limit on the bytes of a request.
    pub size: Size,
    /// Set if the method makes at most one change, in one log entry, so that its calls may have a write id.
    pub response: Option<ResponseKind>,
    /// It returns only the state of the cluster, which an option opens to callers without a login.
    pub is_status: bool,
}

/// The response to a write, which a member can create from the result of its command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseKind {
    /// Of `KvService.Put`.
    Put,
    /// Of `KvService.Delete`.
    Delete,
    /// Of `KvService.BatchWrite`.
    BatchWrite,
    /// Of `KvService.SetDeadline`.
    SetDeadline,
    /// Of `KvService.DeleteRange`.
    KvDeleteRange,
    /// Of etcd's `KV.Put`.
    EtcdPut,
    /// Of etcd's `KV.DeleteRange`.
    DeleteRange,
    /// Of a transaction.
    Txn,
    /// Of a new lease.
    LeaseGrant,
    /// Only a header in etcd's form.
    Header,
}

impl MethodRules {
    /// Returns the row of the server's own table with this gRPC path.
    pub(crate) fn find(path: &str) -> Option<&'static MethodRules> {
        ROWS.iter().copied().find(|row| row.paths.contains(&path))
    }

    /// Returns the gRPC path in the API of `dialect`, or else the only one.
    pub(crate) fn path(&self, dialect: &Dialect) -> &'static str {
        let path = self.paths.iter().find(|path| dialect.has_path(path));
        path.unwrap_or(&self.paths[0])
    }
}

/// The ports that serve a method. The leader receives forwarded calls on its peer port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// Only the client port, which serves no calls between members.
    Client,
    /// Only the peer port, for calls between nodes.
    Peer,
    /// The client port, and the peer port for forwarded calls.
    Both,
    /// Both ports, and a client may name the member that serves the call: see `relay_to_member.rs`.
    Relayed,
}

impl Ports {
    /// Whether these ports include the one at which calls of `origin` arrive.
    pub(crate) fn serve(self, origin: Origin) -> bool {
        matches!(self, Ports::Both | Ports::Relayed) || (self == Ports::Client) == (origin == Origin::Client)
    }
}

/// The limit of a request, by its content. `server/router/grpc_call.rs` has the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// A few keys.
    Small,
    /// One value.
    Value,
    /// Lists of any number of keys and values.
    Txn,
    /// A stream of messages without keys.
    SmallStream,
    /// A stream of messages with a few keys each.
    WatchStream,
    /// A stream of messages with one value each.
    Pipeline,
}

/// Where a call runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// On the member that has received it, in any state: operators need it to diagnose this member. A new
    /// member refuses the calls that need root until it has the users: see `auth/mod.rs`.
    Always,
    /// On the member that has received it, unless this member is stopping. A read of keys then waits for
    /// its read index: see `read_point.rs`.
    Local,
    /// Like `Local`, and only if the member has replayed its log and applies the writes of the majority.
    Watch,
    /// On the leader, which alone has the state. The call can be repeated after a broken connection.
    LeaderRead,
    /// On the leader. After a broken connection, the outcome is unknown, unless the call has a write id.
    LeaderWrite,
}
