//! The method table for etcd-only services. `server/gate/methods.rs` explains the columns.

use bytes::Bytes;
use nezha_api::etcd;
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::prefix_range;
use nezha_server::gate::Access::{LeaderRead, LeaderWrite, Local, Watch};
use nezha_server::gate::{any_user, root, write_key};
use nezha_store::system::auth::RequiredPermission;

nezha_server::methods! {
    MEMBER_LIST(etcd::MemberListRequest):
        ["/etcdserverpb.Cluster/MemberList"],
        Both, Small, any_user, |list| if list.linearizable { LeaderRead } else { Local }, is_status: true;
    MEMBER_ADD(etcd::MemberAddRequest):
        ["/etcdserverpb.Cluster/MemberAdd"],
        Both, Small, root, |_| LeaderWrite;
    MEMBER_REMOVE(etcd::MemberRemoveRequest):
        ["/etcdserverpb.Cluster/MemberRemove"],
        Both, Small, root, |_| LeaderWrite;
    MEMBER_UPDATE(etcd::MemberUpdateRequest):
        ["/etcdserverpb.Cluster/MemberUpdate"],
        Both, Small, root, |_| LeaderWrite;
    MEMBER_PROMOTE(etcd::MemberPromoteRequest):
        ["/etcdserverpb.Cluster/MemberPromote"],
        Both, Small, root, |_| LeaderWrite;

    // Each transaction that these calls make passes the gate as TXN.
    LOCK(etcd::LockRequest): ["/v3lockpb.Lock/Lock"],
        Client, Small, |lock| write_lock(&lock.name), |_| Watch;
    UNLOCK(etcd::UnlockRequest): ["/v3lockpb.Lock/Unlock"],
        Client, Small, |unlock| write_key(&unlock.key, false), |_| Local;
    CAMPAIGN(etcd::CampaignRequest): ["/v3electionpb.Election/Campaign"],
        Client, Value, |campaign| write_lock(&campaign.name), |_| Watch;
    PROCLAIM(etcd::ProclaimRequest): ["/v3electionpb.Election/Proclaim"],
        Client, Value, |proclaim| write_leader(&proclaim.leader), |_| Local;
    LEADER(etcd::LeaderRequest): ["/v3electionpb.Election/Leader"],
        Client, Small, read_leader, |_| Local;
    OBSERVE(etcd::LeaderRequest): ["/v3electionpb.Election/Observe"],
        Client, Small, read_leader, |_| Watch;
    RESIGN(etcd::ResignRequest): ["/v3electionpb.Election/Resign"],
        Client, Small, |resign| write_leader(&resign.leader), |_| Local;

    ALARM(etcd::AlarmRequest): ["/etcdserverpb.Maintenance/Alarm"],
        Both, Small, alarm, |alarm| if alarm.action() == AlarmAction::Get { LeaderRead } else { LeaderWrite };
    STATUS(etcd::StatusRequest): ["/etcdserverpb.Maintenance/Status"],
        Client, Small, any_user, |_| Local, is_status: true;
    DEFRAGMENT(etcd::DefragmentRequest):
        ["/etcdserverpb.Maintenance/Defragment"],
        Client, Small, root, |_| Local, changes_member if |_| true;
    HASH(etcd::HashRequest): ["/etcdserverpb.Maintenance/Hash"],
        Client, Small, root, |_| Local;
    HASH_KV(etcd::HashKvRequest): ["/etcdserverpb.Maintenance/HashKV"],
        Client, Small, root, |_| Local;
    SNAPSHOT(etcd::SnapshotRequest): ["/etcdserverpb.Maintenance/Snapshot"],
        Client, Small, root, |_| Local;
    MOVE_LEADER(etcd::MoveLeaderRequest):
        ["/etcdserverpb.Maintenance/MoveLeader"],
        Client, Small, root, |_| Local, changes_member if |_| true;
}

/// Returns `key` and `range_end` of the keys of a lock or an election.
pub fn lock_range(name: &[u8]) -> (Bytes, Bytes) {
    prefix_range(&[name, b"/"].concat())
}

fn write_lock(name: &Bytes) -> Vec<RequiredPermission> {
    let (key, range_end) = lock_range(name);
    RequiredPermission::write(&key, &range_end, true)
}

fn read_leader(request: &etcd::LeaderRequest) -> Vec<RequiredPermission> {
    let (key, range_end) = lock_range(&request.name);
    vec![RequiredPermission::read(&key, &range_end)]
}

/// The handler refuses a request without a leader.
fn write_leader(leader: &Option<etcd::LeaderKey>) -> Vec<RequiredPermission> {
    leader
        .as_ref()
        .map_or_else(Vec::new, |leader| write_key(&leader.key, true))
}

fn alarm(request: &etcd::AlarmRequest) -> Vec<RequiredPermission> {
    Vec::from_iter((request.action() != AlarmAction::Get).then_some(RequiredPermission::Root))
}
