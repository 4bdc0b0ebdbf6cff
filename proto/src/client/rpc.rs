//! Generated gRPC clients with message size limits.

use std::time::Duration;

use prost::Message;
use tonic::Request;

use super::member_channel::MemberChannel;
use crate::v1::auth_service_client::AuthServiceClient;
use crate::v1::cluster_service_client::ClusterServiceClient;
use crate::v1::kv_service_client::KvServiceClient;
use crate::v1::lease_service_client::LeaseServiceClient;
use crate::v1::txn_service_client::TxnServiceClient;
use crate::v1::watch_service_client::WatchServiceClient;
use crate::{LARGE_REQUEST_BYTES, MESSAGE_BYTES_MAX};

pub(crate) fn kv(channel: MemberChannel) -> KvServiceClient<MemberChannel> {
    KvServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// The server limits the size of responses. A second limit here could hide that a transaction took effect.
pub(crate) fn txn(channel: MemberChannel) -> TxnServiceClient<MemberChannel> {
    TxnServiceClient::new(channel)
        .max_decoding_message_size(usize::MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// A lease may have a million keys.
pub(crate) fn lease(channel: MemberChannel) -> LeaseServiceClient<MemberChannel> {
    LeaseServiceClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// A watch cannot skip an event, whatever its size.
pub(crate) fn watch(channel: MemberChannel) -> WatchServiceClient<MemberChannel> {
    WatchServiceClient::new(channel).max_decoding_message_size(usize::MAX)
}

pub(crate) fn auth(channel: MemberChannel) -> AuthServiceClient<MemberChannel> {
    AuthServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn cluster(channel: MemberChannel) -> ClusterServiceClient<MemberChannel> {
    ClusterServiceClient::new(channel)
}

/// Sends the timeout to the server, too (`grpc-timeout`), except with large messages: they may need longer to
/// arrive.
pub(crate) fn with_timeout<T: Message>(message: T, timeout: Duration) -> Request<T> {
    let is_large = message.encoded_len() > LARGE_REQUEST_BYTES;
    let mut request = Request::new(message);
    if !is_large {
        request.set_timeout(timeout);
    }
    request
}
