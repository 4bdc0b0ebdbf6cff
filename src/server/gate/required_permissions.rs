//! The permissions that the rows of `methods.rs` name.

use bytes::Bytes;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::v1::batch_operation::Operation;
use nezha_api::{etcd, v1};
use nezha_store::system::auth::{Action, RequiredPermission};

use super::key_ranges::{children_range, deadline_range, etcd_range, scan_range, watch_range};

pub(super) fn anybody<Q>(_: &Q) -> Vec<RequiredPermission> {
    vec![RequiredPermission::Nothing]
}

/// The request needs a login, but no permission.
pub fn any_user<Q>(_: &Q) -> Vec<RequiredPermission> {
    Vec::new()
}

/// The request needs the role `root`.
pub fn root<Q>(_: &Q) -> Vec<RequiredPermission> {
    vec![RequiredPermission::Root]
}

pub(super) fn read_key(key: &Bytes) -> Vec<RequiredPermission> {
    vec![RequiredPermission::read(key, &Bytes::new())]
}

/// The request writes `key`, and also reads it if `reads` is set.
pub fn write_key(key: &Bytes, reads: bool) -> Vec<RequiredPermission> {
    RequiredPermission::write(key, &Bytes::new(), reads)
}

pub(super) fn put(put: &v1::PutRequest) -> Vec<RequiredPermission> {
    RequiredPermission::put(&put.key, put.lease, put.precondition.is_some())
}

pub(super) fn delete(delete: &v1::DeleteRequest) -> Vec<RequiredPermission> {
    write_key(&delete.key, delete.precondition.is_some())
}

/// The handler refuses an invalid range.
pub(super) fn set_deadline(request: &v1::SetDeadlineRequest) -> Vec<RequiredPermission> {
    deadline_range(request).map(write_range).unwrap_or_default()
}

/// The handler refuses an invalid operation.
pub(super) fn batch(batch: &v1::BatchWriteRequest) -> Vec<RequiredPermission> {
    let operations = batch.operations.iter().flat_map(|only| &only.operation);
    let required = operations.flat_map(|operation| match operation {
        Operation::Put(request) => put(request),
        Operation::Delete(request) => delete(request),
        Operation::Check(check) => read_key(&check.key),
        Operation::SetDeadline(request) => set_deadline(request),
        Operation::Count(count) => {
            let ranges = count.range.iter().flat_map(etcd_range);
            Vec::from_iter(ranges.map(|(key, range_end)| RequiredPermission::read(&key, &range_end)))
        }
        Operation::DeleteRange(range) => etcd_range(range).map(write_range).unwrap_or_default(),
    });
    required.collect()
}

fn write_range((key, range_end): (Bytes, Bytes)) -> Vec<RequiredPermission> {
    RequiredPermission::write(&key, &range_end, false)
}

/// The handler refuses an invalid range.
pub(super) fn scan(request: &v1::ScanRequest) -> Vec<RequiredPermission> {
    Vec::from_iter(scan_range(request).map(|range| RequiredPermission::Keys(Action::Read, range)))
}

/// The handler refuses an invalid range.
pub(super) fn children(request: &v1::ListChildrenRequest) -> Vec<RequiredPermission> {
    Vec::from_iter(children_range(request).map(|range| RequiredPermission::Keys(Action::Read, range)))
}

/// As in etcd, a stream opens without a user, and each of its watches is checked.
pub(super) fn watch(request: &etcd::WatchRequest) -> Vec<RequiredPermission> {
    let Some(RequestUnion::CreateRequest(create)) = &request.request_union else {
        return anybody(request);
    };
    let (key, range_end) = watch_range(create);
    vec![RequiredPermission::read(&key, &range_end)]
}

pub(super) fn write_lease(id: i64) -> Vec<RequiredPermission> {
    vec![RequiredPermission::Lease(Action::Write, id)]
}

pub(super) fn time_to_live(request: &etcd::LeaseTimeToLiveRequest) -> Vec<RequiredPermission> {
    Vec::from_iter(
        request
            .keys
            .then_some(RequiredPermission::Lease(Action::Read, request.id)),
    )
}
