//! The requests of the bad neighbour: at least one for each method.
//!
//! None of them changes the members, the leader, the alarms, the history or the settings of gc. `Defragment`
//! may run gc jobs. The requests write only keys below `neighbour/`. Their responses are large if the store
//! has large values at `large/0`, below `large/`, and below `neighbour/lock/`. The load `compressed` reads
//! the values below `compressed/`, which should take far more memory than disk space.

use std::sync::LazyLock;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{BufMut, Bytes};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};

use crate::random;

/// A request of one method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// A gRPC path of the method.
    pub path: &'static str,
    /// Distinguishes the requests of one method. Empty if the request and its response are small, and the
    /// call leaves nothing behind. Also empty for `Defragment` and `Snapshot`, which process the whole store:
    /// the fault harness draws only requests with a load.
    pub load: &'static str,
    /// Whether a complete request may append to the Raft log.
    pub proposes: bool,
    /// The message, as the input of [`expand_template`].
    template: &'static str,
}

/// Template of a message without fields. It needs no descriptor, which the methods of the peer port lack.
const EMPTY: &str = "{}";
/// Template of a message that no member can decode, for methods whose valid requests may have an effect.
/// It is not empty, because the JSON gateway reads an empty body as [`EMPTY`].
const UNDECODABLE: &str = "!";

const fn read(path: &'static str, load: &'static str, template: &'static str) -> Request {
    Request {
        path,
        load,
        proposes: false,
        template,
    }
}

const fn write(path: &'static str, load: &'static str, template: &'static str) -> Request {
    Request {
        proposes: true,
        ..read(path, load, template)
    }
}

/// All requests. The lease 404 and the member, user and role `absent` do not exist.
#[rustfmt::skip]
pub static REQUESTS: &[Request] = &[
    write("/nezha.v1.KvService/Put", "value", r#"{"key":"<neighbour/key>","value":"<200000>"}"#),
    write("/nezha.v1.KvService/Delete", "", r#"{"key":"<neighbour/absent>"}"#),
    read("/nezha.v1.KvService/Get", "value", r#"{"key":"<large/0>"}"#),
    read("/nezha.v1.KvService/Scan", "range", r#"{"prefix":"<large/>"}"#),
    read("/nezha.v1.KvService/Get", "compressed", r#"{"key":"<compressed/0>"}"#),
    read("/nezha.v1.KvService/Scan", "compressed", r#"{"prefix":"<compressed/>"}"#),
    read("/nezha.v1.KvService/ListChildren", "", r#"{"prefix":"<large/>","sizes":true}"#),
    read("/nezha.v1.KvService/BatchGet", "value", r#"{"keys":["<large/0>"]}"#),
    read("/nezha.v1.KvService/BatchGet", "values", r#"{"keys":["<large/0>","<large/1>","<large/2>"]}"#),
    write("/nezha.v1.KvService/BatchWrite", "put",
        r#"{"operations":[{"put":{"key":"<neighbour/key>","value":"<200000>"}},
            {"delete":{"key":"<neighbour/absent>"}}]}"#),
    write("/nezha.v1.KvService/DeleteRange", "", r#"{"prefix":"<neighbour/absent>"}"#),
    write("/nezha.v1.KvService/SetDeadline", "",
        r#"{"range":{"prefix":"<neighbour/absent>"},"ttl_ms":1000}"#),
    read("/nezha.v1.KvService/GetTime", "", EMPTY),
    read("/nezha.v1.OutcomeService/Prepare", "", EMPTY),
    // No leader has this term, so each call waits for its deadline.
    read("/nezha.v1.OutcomeService/Resolve", "waiter",
        r#"{"id":{"term":1000000,"leader_id":1},"method":"/nezha.v1.KvService/Put"}"#),
    read("/nezha.v1.PipelineService/Pipeline", "get", r#"{"get":{"key":"<large/0>"}}"#),
    write("/nezha.v1.PipelineService/Pipeline", "put",
        r#"{"put":{"key":"<neighbour/key>","value":"<200000>"}}"#),

    write("/etcdserverpb.KV/Put", "value", r#"{"key":"<neighbour/key>","value":"<200000>","prev_kv":true}"#),
    read("/etcdserverpb.KV/Range", "value", r#"{"key":"<large/0>"}"#),
    read("/etcdserverpb.KV/Range", "range", r#"{"key":"<large/>","range_end":"<large0>"}"#),
    read("/etcdserverpb.KV/Range", "compressed", r#"{"key":"<compressed/>","range_end":"<compressed0>"}"#),
    read("/etcdserverpb.KV/RangeStream", "range", r#"{"key":"<large/>","range_end":"<large0>"}"#),
    write("/etcdserverpb.KV/DeleteRange", "", r#"{"key":"<neighbour/absent>"}"#),
    read("/etcdserverpb.KV/Txn", "range",
        r#"{"success":[{"request_range":{"key":"<large/>","range_end":"<large0>"}}]}"#),
    write("/etcdserverpb.KV/Txn", "put",
        r#"{"success":[{"request_put":{"key":"<neighbour/key>","value":"<20000>"}},
            {"request_range":{"key":"<large/>","range_end":"<large0>"}}]}"#),
    read("/etcdserverpb.Watch/Watch", "idle", r#"{"create_request":{"key":"<neighbour/absent>"}}"#),
    read("/etcdserverpb.Watch/Watch", "history",
        r#"{"create_request":{"key":"<a>","range_end":"<z>","start_revision":1,"prev_kv":true}}"#),

    write("/etcdserverpb.KV/Compact", "", r#"{"revision":1000000000000}"#),
    write("/nezha.v1.ImportService/Import", "", r#"{"id":1,"step":"IMPORT_STEP_COPY"}"#),
    read("/nezha.v1.HistoryService/Versions", "", r#"{"key":"<large/0>"}"#),
    read("/nezha.v1.HistoryService/RevisionAt", "", r#"{"time_ms":4000000000000}"#),

    write("/etcdserverpb.Lease/LeaseGrant", "lease", r#"{"TTL":10}"#),
    write("/etcdserverpb.Lease/LeaseRevoke", "", r#"{"ID":404}"#),
    read("/etcdserverpb.Lease/LeaseTimeToLive", "", r#"{"ID":404,"keys":true}"#),
    read("/etcdserverpb.Lease/LeaseLeases", "", EMPTY),
    read("/nezha.v1.LeaseService/KeepAlive", "", r#"{"ID":404}"#),
    read("/etcdserverpb.Lease/LeaseKeepAlive", "renewal", r#"{"ID":404}"#),
    read("/nezha.peer.v1.LeaseService/Renew", "", EMPTY),

    // Each call without a lease receives its own, and so its own position in the queue.
    write("/v3lockpb.Lock/Lock", "waiter", r#"{"name":"<neighbour/lock>"}"#),
    write("/v3lockpb.Lock/Unlock", "", r#"{"key":"<neighbour/absent>"}"#),
    write("/v3electionpb.Election/Campaign", "waiter", r#"{"name":"<neighbour/lock>","value":"<20000>"}"#),
    write("/v3electionpb.Election/Proclaim", "value",
        r#"{"leader":{"key":"<neighbour/absent>","rev":1},"value":"<200000>"}"#),
    read("/v3electionpb.Election/Leader", "value", r#"{"name":"<neighbour/lock>"}"#),
    read("/v3electionpb.Election/Observe", "value", r#"{"name":"<neighbour/lock>"}"#),
    write("/v3electionpb.Election/Resign", "", r#"{"leader":{"key":"<neighbour/absent>","rev":1}}"#),

    read("/nezha.v1.ClusterService/MemberList", "", EMPTY),
    read("/nezha.v1.ClusterService/MemberAdd", "", r#"{"name":"absent","peer_endpoint":"not an address"}"#),
    read("/nezha.v1.ClusterService/MemberPromote", "", r#"{"name":"absent"}"#),
    read("/nezha.v1.ClusterService/MemberUpdate", "", r#"{"name":"absent"}"#),
    read("/nezha.v1.ClusterService/MemberRemove", "", r#"{"name":"absent"}"#),
    read("/nezha.v1.ClusterService/LeaderTransfer", "", r#"{"name":"absent"}"#),
    read("/nezha.peer.v1.JoinService/Join", "", UNDECODABLE),
    read("/etcdserverpb.Cluster/MemberAdd", "", EMPTY),
    read("/etcdserverpb.Cluster/MemberRemove", "", EMPTY),
    read("/etcdserverpb.Cluster/MemberUpdate", "", EMPTY),
    read("/etcdserverpb.Cluster/MemberPromote", "", EMPTY),
    read("/etcdserverpb.Cluster/MemberList", "", r#"{"linearizable":true}"#),

    read("/nezha.v1.MaintenanceService/Status", "", EMPTY),
    read("/nezha.v1.MaintenanceService/GcStatus", "", EMPTY),
    read("/nezha.v1.MaintenanceService/Hash", "", r#"{"prefix":"<large/>"}"#),
    read("/nezha.v1.MaintenanceService/GcRun", "", UNDECODABLE),
    read("/nezha.v1.MaintenanceService/Scrub", "", UNDECODABLE),
    read("/nezha.v1.MaintenanceService/GcPause", "", UNDECODABLE),
    read("/nezha.v1.MaintenanceService/GcResume", "", UNDECODABLE),
    read("/nezha.v1.MaintenanceService/Mark", "", UNDECODABLE),
    read("/nezha.v1.MaintenanceService/Purge", "", UNDECODABLE),
    read("/nezha.v1.MaintenanceService/LogLevel", "", EMPTY),
    read("/nezha.v1.MaintenanceService/Clients", "", EMPTY),
    read("/nezha.peer.v1.HealthService/CheckLeader", "", EMPTY),

    read("/nezha.v1.BackupService/GetPosition", "", EMPTY),
    read("/nezha.v1.BackupService/ReadSnapshot", "", r#"{"transfer_id":404}"#),
    read("/nezha.v1.BackupService/ReadLog", "log", r#"{"first_index":1,"last_index":1000}"#),
    write("/nezha.v1.BackupService/RecordBackup", "", EMPTY),

    read("/etcdserverpb.Maintenance/Alarm", "", r#"{"action":"GET"}"#),
    read("/etcdserverpb.Maintenance/Status", "", EMPTY),
    read("/etcdserverpb.Maintenance/Defragment", "", EMPTY),
    read("/etcdserverpb.Maintenance/Hash", "", EMPTY),
    read("/etcdserverpb.Maintenance/HashKV", "", EMPTY),
    read("/etcdserverpb.Maintenance/Snapshot", "", EMPTY),
    read("/etcdserverpb.Maintenance/MoveLeader", "", r#"{"targetID":404}"#),

    read("/etcdserverpb.Auth/Authenticate", "", r#"{"name":"absent","password":"a password"}"#),
    read("/etcdserverpb.Auth/AuthStatus", "", EMPTY),
    read("/etcdserverpb.Auth/AuthEnable", "", UNDECODABLE),
    read("/etcdserverpb.Auth/AuthDisable", "", UNDECODABLE),
    read("/etcdserverpb.Auth/UserAdd", "", UNDECODABLE),
    read("/etcdserverpb.Auth/UserGet", "", r#"{"name":"absent"}"#),
    read("/etcdserverpb.Auth/UserList", "", EMPTY),
    write("/etcdserverpb.Auth/UserDelete", "", r#"{"name":"absent"}"#),
    write("/etcdserverpb.Auth/UserChangePassword", "", r#"{"name":"absent","password":"a password"}"#),
    write("/etcdserverpb.Auth/UserGrantRole", "", r#"{"role":"absent"}"#),
    write("/etcdserverpb.Auth/UserRevokeRole", "", r#"{"role":"absent"}"#),
    write("/etcdserverpb.Auth/RoleAdd", "", EMPTY),
    read("/etcdserverpb.Auth/RoleGet", "", r#"{"role":"absent"}"#),
    read("/etcdserverpb.Auth/RoleList", "", EMPTY),
    write("/etcdserverpb.Auth/RoleDelete", "", r#"{"role":"absent"}"#),
    write("/etcdserverpb.Auth/RoleGrantPermission", "", r#"{"name":"absent"}"#),
    write("/etcdserverpb.Auth/RoleRevokePermission", "", r#"{"role":"absent"}"#),
    read("/nezha.v1.AuthService/RotateKey", "", UNDECODABLE),
    read("/nezha.v1.AuthService/Can", "", r#"{"user":"absent","key":"<large/0>"}"#),

    read("/grpc.health.v1.Health/Check", "", EMPTY),
    read("/grpc.health.v1.Health/Watch", "stream", EMPTY),
    read("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "file",
        r#"{"file_containing_symbol":"etcdserverpb.KV"}"#),
    read("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", "file",
        r#"{"file_containing_symbol":"etcdserverpb.KV"}"#),
];

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut pool = DescriptorPool::new();
    for files in [
        nezha_api::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        pool.decode_file_descriptor_set(files)
            .expect("the generated descriptors are valid");
    }
    pool
});

/// Returns the descriptor of the method of the client port with this gRPC path.
pub fn find_method(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = DESCRIPTORS.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// Returns the JSON of a template, in which `<text>` stands for this text in Base64, and `<N>` for N
/// incompressible bytes.
pub fn expand_template(template: &str) -> Bytes {
    let mut json = String::new();
    for (position, part) in template.split(['<', '>']).enumerate() {
        if position % 2 == 0 {
            json.push_str(part);
        } else if let Ok(bytes) = part.parse() {
            BASE64_STANDARD.encode_string(random::bytes(1, bytes), &mut json);
        } else {
            BASE64_STANDARD.encode_string(part, &mut json);
        }
    }
    json.into()
}

impl Request {
    /// Whether a call may have any number of requests.
    pub(super) fn is_stream(&self) -> bool {
        find_method(self.path).is_some_and(|method| method.is_client_streaming())
    }

    /// Returns the message in JSON.
    pub(super) fn json(&self) -> Bytes {
        expand_template(self.template)
    }

    /// Returns the message with the prefix of gRPC.
    ///
    /// Errors: the method does not exist, or the template does not match its request.
    pub(super) fn grpc(&self) -> Result<Bytes> {
        match self.template {
            EMPTY => return Ok(grpc_message(&[])),
            UNDECODABLE => return Ok(grpc_message(&[0xff])),
            _ => {}
        }
        let path = self.path;
        let method = find_method(path).with_context(|| format!("unknown method {path}"))?;
        let json = self.json();
        let mut json = serde_json::Deserializer::from_slice(&json);
        let message = DynamicMessage::deserialize(method.input(), &mut json)
            .with_context(|| format!("invalid request for {path}"))?;
        Ok(grpc_message(&message.encode_to_vec()))
    }
}

/// Returns the prefix of an uncompressed gRPC message of `len` bytes.
pub(super) fn grpc_prefix(len: usize) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(len as u32);
    prefix
}

/// Returns an encoded message with the prefix of gRPC.
pub fn grpc_message(message: &[u8]) -> Bytes {
    [&grpc_prefix(message.len()), message].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_template_matches_its_method() {
        for request in REQUESTS {
            request.grpc().unwrap();
        }
    }

    /// Regression: the body was empty, so the gateway ran `AuthEnable`, `AuthDisable` and `UserAdd`.
    #[test]
    fn an_undecodable_request_has_a_syntax_error_in_json() {
        let parsed = serde_json::from_slice::<serde_json::Value>(&expand_template(UNDECODABLE));
        assert!(parsed.unwrap_err().is_syntax());
    }
}
