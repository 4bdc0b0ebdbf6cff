//! The connections to the other members, over which this member sends Raft messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use nezha_api::chunks::{EncodeChunks, encode_stream};
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_transport::{Dialer, MemberChannel};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::{Endpoint, Error};
use tower::util::MapRequest;

use crate::types::NodeId;

/// Maximum time to open a connection, including the TLS handshake. It is longer for log entries and
/// snapshots, so that they also work over very slow networks.
const CONTROL_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const BULK_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time until a member responds to a ping on the connection for heartbeats and votes, which has no
/// large messages. A network device can drop this connection although it accepts new ones.
const CONTROL_PONG_TIMEOUT: Duration = Duration::from_secs(8);

/// Kind of messages on a connection. Separate connections ensure that replication never delays a heartbeat or
/// a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ConnectionClass {
    Control,
    Bulk,
    Snapshot,
}

type ReplaceBody = Box<dyn FnMut(Request<Body>) -> Request<Body> + Send>;

/// Returns a client for one call, which sends `messages` instead of the stream in its request. Unlike the
/// generated client, it does not copy long values.
pub(super) fn client_with_stream(
    channel: MemberChannel,
    messages: impl Stream<Item: EncodeChunks> + Send + 'static,
) -> PeerServiceClient<MapRequest<MemberChannel, ReplaceBody>> {
    let frames = encode_stream(messages.map(Ok::<_, Status>)).map_ok(Frame::data);
    let mut body = Body::new(StreamBody::new(frames));
    let replace: ReplaceBody = Box::new(move |request| request.map(|_| std::mem::take(&mut body)));
    PeerServiceClient::new(MapRequest::new(channel, replace))
}

/// Member, peer address and class of a connection.
type Key = (NodeId, String, ConnectionClass);

/// The connections of this member. Clones share them.
#[derive(Clone)]
pub(super) struct Connections {
    dialer: Dialer,
    cluster_id: u64,
    channels: Arc<Mutex<HashMap<Key, MemberChannel>>>,
}

impl Connections {
    pub(super) fn new(dialer: Dialer, cluster_id: u64) -> Self {
        Self {
            dialer,
            cluster_id,
            channels: Arc::default(),
        }
    }

    /// Returns the channel to member `target` at `addr`; a new one if another node has responded on the last
    /// one. Does not block: the first request opens the connection.
    pub(super) fn channel(
        &self,
        target: NodeId,
        addr: &str,
        class: ConnectionClass,
    ) -> Result<MemberChannel, Error> {
        let key = (target, addr.to_owned(), class);
        let mut channels = self.channels.lock();
        if let Some(channel) = channels
            .get(&key)
            .filter(|channel| !channel.is_misdirected(target))
        {
            return Ok(channel.clone());
        }
        let dialer = self.dialer.clone();
        let (dialer, connect_timeout) = match class {
            ConnectionClass::Control => (
                dialer.with_pong_timeout(CONTROL_PONG_TIMEOUT),
                CONTROL_CONNECT_TIMEOUT,
            ),
            ConnectionClass::Bulk | ConnectionClass::Snapshot => (dialer, BULK_CONNECT_TIMEOUT),
        };
        let to = Endpoint::from_shared(format!("http://{addr}"))?
            .connect_timeout(connect_timeout)
            .initial_stream_window_size(8 << 20)
            .initial_connection_window_size(16 << 20);
        let channel = MemberChannel::new(dialer.lazy(to), self.cluster_id);
        channels.insert(key, channel.clone());
        Ok(channel)
    }
}
