//! The connections to the other members, over which this member sends Raft messages.

use std::collections::HashMap;
use std::sync::Arc;

use futures::{Stream, StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use nezha_api::chunks::{EncodeChunks, encode_stream};
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_api::peer::{IdentifyRequest, IdentifyResponse};
use nezha_transport::{Dialer, MemberChannel};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::{Endpoint, Error};
use tower::util::MapRequest;

use super::identity::PeerIdentity;
use crate::timing::Timing;
use crate::types::NodeId;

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
/// generated client, it does not copy large values.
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
    identity: Arc<PeerIdentity>,
    timing: Timing,
    channels: Arc<Mutex<HashMap<Key, MemberChannel>>>,
}

impl Connections {
    pub(super) fn new(dialer: Dialer, identity: Arc<PeerIdentity>, timing: Timing) -> Self {
        Self {
            dialer,
            identity,
            timing,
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
        let channel = self.new_channel(addr, class)?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    fn new_channel(&self, addr: &str, class: ConnectionClass) -> Result<MemberChannel, Error> {
        let dialer = match class {
            ConnectionClass::Control => self.dialer.clone().for_small_messages(),
            ConnectionClass::Bulk | ConnectionClass::Snapshot => self.dialer.clone(),
        };
        let to = Endpoint::from_shared(format!("http://{addr}"))?
            .connect_timeout(self.timing.attempt_timeout())
            .initial_stream_window_size(8 << 20)
            .initial_connection_window_size(16 << 20);
        Ok(MemberChannel::new(dialer.lazy(to), self.identity.cluster_id))
    }

    /// Returns why the name in `addr` cannot be resolved, if it cannot.
    pub(super) fn lookup_error(&self, addr: &str) -> Option<String> {
        self.dialer.lookup_error(addr)
    }

    /// Calls `Identify` without a timeout. Only member `target` serves the call.
    pub(super) async fn identify(
        &self,
        target: NodeId,
        addr: &str,
        class: ConnectionClass,
    ) -> Result<IdentifyResponse, Status> {
        self.identify_on(target, self.channel(target, addr, class)).await
    }

    /// As [`Connections::identify`], on a new connection for only this call.
    pub(super) async fn identify_on_new(
        &self,
        target: NodeId,
        addr: &str,
    ) -> Result<IdentifyResponse, Status> {
        self.identify_on(target, self.new_channel(addr, ConnectionClass::Control))
            .await
    }

    async fn identify_on(
        &self,
        target: NodeId,
        channel: Result<MemberChannel, Error>,
    ) -> Result<IdentifyResponse, Status> {
        let channel = channel.map_err(|error| Status::from_error(error.into()))?;
        let mut request = tonic::Request::new(IdentifyRequest::default());
        self.identity.sign(request.metadata_mut(), target);
        let member = PeerServiceClient::new(channel)
            .identify(request)
            .await?
            .into_inner();
        if (member.cluster_id, member.node_id) != (self.identity.cluster_id, target) {
            return Err(Status::unavailable(format!(
                "{} has not started as member {target}",
                member.name
            )));
        }
        self.identity.check_member_release(&member)?;
        Ok(member)
    }
}
