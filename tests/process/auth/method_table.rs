//! Goal: each method of the client port admits exactly the callers that have its right.
//! Method: seven callers call each gRPC path and each JSON path, at the leader and at a follower. The table
//! states the rights independently of the server.

use std::collections::BTreeSet;

use nezha::internals::{Ports, ROUTES, all_methods, json_paths};
use nezha_jepsen::cluster::Cluster;
use tonic::Code;

use super::scenario;
use super::session::{DENIED, INVALID_TOKEN, NO_USER, OK, Session, grpc_path, verdict};

// The callers that have a right.
const ANYBODY: &[&str] = &[
    "anonymous",
    "forger",
    "stranger",
    "reader",
    "writer",
    "alice",
    "root",
];
const USERS: &[&str] = &["stranger", "reader", "writer", "alice", "root"];
const READ: &[&str] = &["reader", "alice", "root"];
const WRITE: &[&str] = &["writer", "alice", "root"];
const READ_WRITE: &[&str] = &["alice", "root"];
const OWNER: &[&str] = &["stranger", "root"];
const ROOT: &[&str] = &["root"];

/// A method, the callers that it admits, and a request.
type Case = (&'static str, &'static [&'static str], &'static str);

const KEY: &str = r#"{"key":"<a/key>"}"#;
const ABSENT: &str = r#"{"name":"absent"}"#;
const NOT_LEADER: &str = r#"{"leader":{"key":"<a/absent>","rev":1}}"#;

/// Requests that the handler may reject, because valid ones would change the cluster for the other cases.
#[rustfmt::skip]
const REJECTED: &[Case] = &[
    ("KV/Compact", ROOT, r#"{"revision":1000000000}"#),
    ("OutcomeService/Resolve", USERS, "{}"),
    ("ImportService/Import", ROOT, r#"{"id":1,"step":"IMPORT_STEP_COPY"}"#),
    ("Election/Proclaim", READ_WRITE, NOT_LEADER),
    ("ClusterService/MemberAdd", ROOT, ABSENT),
    ("ClusterService/MemberPromote", ROOT, ABSENT),
    ("ClusterService/MemberUpdate", ROOT, ABSENT),
    ("ClusterService/MemberRemove", ROOT, ABSENT),
    ("Cluster/MemberAdd", ROOT, "{}"),
    ("Cluster/MemberRemove", ROOT, "{}"),
    ("Cluster/MemberUpdate", ROOT, "{}"),
    ("Cluster/MemberPromote", ROOT, "{}"),
    ("ClusterService/LeaderTransfer", ROOT, ABSENT),
    ("Maintenance/MoveLeader", ROOT, r#"{"targetID":404}"#),
    ("MaintenanceService/Purge", ROOT, r#"{"log_index":1}"#),
    ("BackupService/ReadSnapshot", ROOT, r#"{"transfer_id":404}"#),
    ("BackupService/ReadLog", ROOT, r#"{"first_index":1,"last_index":1}"#),
];

/// Requests that succeed in this order. The lease 1 has a key that `alice` may write.
#[rustfmt::skip]
const VALID: &[Case] = &[
    ("KvService/Put", WRITE, KEY),
    ("KvService/Put", READ_WRITE, r#"{"key":"<a/key>","precondition":{"absent":true}}"#),
    ("KvService/Get", READ, KEY),
    ("KvService/Get", READ, r#"{"key":"<a/key>","consistency":"CONSISTENCY_STALE"}"#),
    ("KvService/Scan", READ, r#"{"prefix":"<a/>"}"#),
    ("KvService/ListChildren", READ, r#"{"prefix":"<a/>","sizes":true}"#),
    ("KvService/Delete", WRITE, KEY),
    ("KvService/BatchGet", READ, r#"{"keys":["<a/key>","<a/other>"]}"#),
    ("KvService/BatchGet", ROOT, r#"{"keys":["<a/key>","<b>"]}"#),
    ("KvService/BatchWrite", WRITE,
        r#"{"operations":[{"put":{"key":"<a/key>"}},{"delete":{"key":"<a/x>"}}]}"#),
    ("KvService/BatchWrite", ROOT, r#"{"operations":[{"put":{"key":"<a/key>"}},{"delete":{"key":"<b>"}}]}"#),
    ("KvService/BatchWrite", READ,
        r#"{"operations":[{"check":{"key":"<a/key>","precondition":{"absent":true}}}]}"#),
    ("KvService/BatchWrite", READ_WRITE,
        r#"{"operations":[{"put":{"key":"<a/key>","precondition":{"absent":true}}}]}"#),
    ("KvService/BatchWrite", READ, r#"{"operations":[{"count":{"range":{"prefix":"<a/>"}}}]}"#),
    ("KvService/BatchWrite", WRITE,
        r#"{"operations":[{"set_deadline":{"key":"<a/key>"}},{"delete_range":{"prefix":"<a/x>"}}]}"#),
    ("KvService/BatchWrite", ROOT, r#"{"operations":[{"count":{"range":{"prefix":"<Z>"}}}]}"#),
    ("KvService/BatchWrite", ROOT, r#"{"operations":[{"set_deadline":{"key":"<Z>"}}]}"#),
    ("KvService/BatchWrite", ROOT, r#"{"operations":[{"delete_range":{"prefix":"<Z>"}}]}"#),
    ("KvService/SetDeadline", WRITE, r#"{"key":"<a/key>","ttl_ms":3600000}"#),
    ("KvService/SetDeadline", WRITE, r#"{"range":{"prefix":"<a/key>"}}"#),
    ("KvService/SetDeadline", ROOT, r#"{"range":{"start":"<a/x>"}}"#),
    ("KvService/GetTime", USERS, "{}"),
    ("KvService/DeleteRange", WRITE, r#"{"prefix":"<a/key>"}"#),
    ("KvService/DeleteRange", ROOT, r#"{"start":"<a/x>"}"#),
    ("PipelineService/Pipeline", WRITE, r#"{"put":{"key":"<a/key>"}}"#),
    ("PipelineService/Pipeline", READ, r#"{"get":{"key":"<a/key>"}}"#),
    ("PipelineService/Pipeline", WRITE, r#"{"delete":{"key":"<a/key>"}}"#),
    ("OutcomeService/Prepare", USERS, "{}"),
    ("KV/Put", WRITE, KEY),
    ("KV/Put", READ_WRITE, r#"{"key":"<a/key>","prev_kv":true}"#),
    ("KV/Range", READ, KEY),
    ("KV/RangeStream", READ, r#"{"key":"<a/>","range_end":"<a0>"}"#),
    ("KV/DeleteRange", WRITE, KEY),
    ("KV/Txn", READ, r#"{"compare":[{"key":"<a/key>","version":1}]}"#),
    ("KV/Txn", WRITE, r#"{"success":[{"request_put":{"key":"<a/key>"}}]}"#),
    ("Watch/Watch", READ, r#"{"create_request":{"key":"<a/key>"}}"#),
    ("HistoryService/Versions", READ, KEY),
    ("HistoryService/RevisionAt", USERS, r#"{"time_ms":4000000000000}"#),

    ("Lease/LeaseGrant", USERS, r#"{"TTL":3600}"#),
    ("Lease/LeaseLeases", USERS, "{}"),
    ("Lease/LeaseTimeToLive", USERS, r#"{"ID":1}"#),
    ("Lease/LeaseTimeToLive", READ, r#"{"ID":1,"keys":true}"#),
    ("Lease/LeaseKeepAlive", WRITE, r#"{"ID":1}"#),
    ("LeaseService/KeepAlive", WRITE, r#"{"ID":1}"#),
    ("Lease/LeaseRevoke", WRITE, r#"{"ID":1}"#),

    ("Lock/Lock", READ_WRITE, r#"{"name":"<a/lock>","lease":1}"#),
    ("Lock/Unlock", WRITE, r#"{"key":"<a/lock/1>"}"#),
    ("Election/Campaign", READ_WRITE, r#"{"name":"<a/election>","lease":1}"#),
    ("Election/Leader", READ, r#"{"name":"<a/election>"}"#),
    ("Election/Observe", READ, r#"{"name":"<a/election>"}"#),
    ("Election/Resign", READ_WRITE, NOT_LEADER),

    ("ClusterService/MemberList", USERS, "{}"),
    ("Cluster/MemberList", USERS, r#"{"linearizable":true}"#),
    ("MaintenanceService/Status", USERS, "{}"),
    ("MaintenanceService/GcStatus", ROOT, "{}"),
    ("MaintenanceService/GcRun", ROOT, "{}"),
    ("MaintenanceService/Scrub", ROOT, "{}"),
    ("MaintenanceService/GcPause", ROOT, "{}"),
    ("MaintenanceService/GcResume", ROOT, "{}"),
    ("MaintenanceService/Hash", ROOT, r#"{"prefix":"<a/>"}"#),
    ("MaintenanceService/Mark", ROOT, "{}"),
    ("MaintenanceService/LogLevel", ROOT, "{}"),
    ("MaintenanceService/Clients", ROOT, "{}"),
    ("Maintenance/Alarm", USERS, r#"{"action":"GET"}"#),
    ("Maintenance/Alarm", ROOT, r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#),
    ("Maintenance/Status", USERS, "{}"),
    ("Maintenance/Defragment", ROOT, "{}"),
    ("Maintenance/Hash", ROOT, "{}"),
    ("Maintenance/HashKV", ROOT, "{}"),
    ("Maintenance/Snapshot", ROOT, "{}"),
    ("BackupService/GetPosition", USERS, "{}"),
    ("BackupService/RecordBackup", ROOT, "{}"),

    ("Health/Check", ANYBODY, "{}"),
    ("Health/Watch", ANYBODY, "{}"),
    ("v1.ServerReflection/ServerReflectionInfo", ANYBODY, r#"{"list_services":""}"#),
    ("v1alpha.ServerReflection/ServerReflectionInfo", ANYBODY, r#"{"list_services":""}"#),

    ("Auth/AuthStatus", ANYBODY, "{}"),
    ("Auth/UserGet", OWNER, r#"{"name":"stranger"}"#),
    ("Auth/RoleGet", OWNER, r#"{"role":"stranger"}"#),
    ("AuthService/Can", OWNER, r#"{"user":"stranger","key":"<a/key>"}"#),
    ("Auth/UserList", ROOT, "{}"),
    ("Auth/RoleList", ROOT, "{}"),
    ("Auth/UserAdd", ROOT, r#"{"name":"new","password":"first password"}"#),
    ("Auth/UserChangePassword", ROOT, r#"{"name":"new","password":"second password"}"#),
    ("Auth/Authenticate", ANYBODY, r#"{"name":"new","password":"second password"}"#),
    ("Auth/RoleAdd", ROOT, r#"{"name":"new"}"#),
    ("Auth/RoleGrantPermission", ROOT, r#"{"name":"new","perm":{"key":"<a/key>"}}"#),
    ("Auth/RoleRevokePermission", ROOT, r#"{"role":"new","key":"<a/key>"}"#),
    ("Auth/UserGrantRole", ROOT, r#"{"user":"new","role":"new"}"#),
    ("Auth/UserRevokeRole", ROOT, r#"{"name":"new","role":"new"}"#),
    ("Auth/RoleDelete", ROOT, r#"{"role":"new"}"#),
    ("Auth/UserDelete", ROOT, r#"{"name":"new"}"#),
    ("Auth/AuthEnable", ROOT, "{}"),
    ("AuthService/RotateKey", ROOT, "{}"),
    ("Auth/AuthDisable", ROOT, "{}"),
];

fn cases() -> impl Iterator<Item = &'static Case> {
    REJECTED.iter().chain(VALID)
}

/// Returns the paths of a case in both APIs and in JSON.
fn paths(case: &Case) -> Vec<&'static str> {
    let path = grpc_path(case.0).expect(case.0);
    // The standard services share one row, but have different requests.
    if path.starts_with("/grpc.") {
        return vec![path];
    }
    let row = all_methods(ROUTES).find(|row| row.paths.contains(&path)).unwrap();
    row.paths.iter().copied().chain(json_paths(row)).collect()
}

/// Mistake 3: Compact, Alarm, MemberList and the calls of leases had no check (CVE-2026-33413).
#[test]
fn mistake_03_the_table_has_each_path_of_the_client_port() {
    let tested = BTreeSet::from_iter(cases().flat_map(paths));
    for row in all_methods(ROUTES).filter(|row| row.ports != Ports::Peer) {
        for path in row.paths.iter().copied().chain(json_paths(row)) {
            assert!(tested.contains(path), "{path} needs a case in {}", file!());
        }
    }
}

#[test]
#[ignore = "slow"]
fn each_method_admits_exactly_the_callers_with_its_right() {
    scenario(Cluster::new(3).steady(), async |cluster, root, _| {
        for (user, access, key, end) in [
            ("stranger", "READWRITE", "a0", "\0"),
            ("reader", "READ", "a/", "a0"),
            ("writer", "WRITE", "a/", "a0"),
        ] {
            root.add_user(user).await;
            root.grant(user, access, key, end).await;
        }
        create_lease(&root).await;
        let leader = cluster.leader().await;
        let mut failures = Vec::new();
        for (role, member) in [("leader", leader), ("follower", (leader + 1) % 3)] {
            for position in 0..cases().map(|case| paths(case).len()).max().unwrap() {
                root.ok("Auth/AuthEnable", "{}").await;
                cluster.wait_caught_up().await;
                let found = run_cases(&root, Session::anonymous(&cluster.nodes[member]), position).await;
                failures.extend(found.iter().map(|failure| format!("{role}: {failure}")));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    });
}

async fn create_lease(root: &Session) {
    root.grant_lease(1).await;
    root.put("a/leased", 1).await;
}

/// Calls the path at `position` of each case as each caller. Returns the wrong results.
async fn run_cases(root: &Session, anonymous: Session, position: usize) -> Vec<String> {
    let mut callers = vec![
        ("anonymous", anonymous.clone(), NO_USER),
        (
            "forger",
            anonymous.with_token("1.2.0.99999999999999.forged"),
            INVALID_TOKEN,
        ),
    ];
    for &user in USERS {
        callers.push((user, anonymous.login(user).await, DENIED));
    }
    let rejections = [
        Code::InvalidArgument,
        Code::NotFound,
        Code::FailedPrecondition,
        Code::OutOfRange,
    ];
    let mut failures = Vec::new();
    for case in cases() {
        let (method, admitted, request) = *case;
        let Some(path) = paths(case).get(position).copied() else {
            continue;
        };
        for (name, session, refusal) in &callers {
            let reply = session.decide(path, request).await;
            let (actual, expected) = (
                verdict(&reply),
                if admitted.contains(name) { OK } else { *refusal },
            );
            let is_rejected = actual == "election: not leader"
                || actual != NO_USER
                    && reply
                        .as_ref()
                        .is_err_and(|error| rejections.contains(&error.code()));
            if actual != expected && !(expected == OK && is_rejected && REJECTED.contains(case)) {
                failures.push(format!(
                    "{name}: {path} {request}: {actual:?} instead of {expected:?}"
                ));
            }
            if method == "Lease/LeaseRevoke" && reply.is_ok() {
                create_lease(root).await;
            }
        }
        if method == "AuthService/RotateKey" {
            for (user, session, _) in &mut callers[2..] {
                *session = anonymous.login(user).await;
            }
        }
    }
    failures
}
