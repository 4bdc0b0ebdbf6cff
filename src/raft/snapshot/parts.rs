//! The messages of an incoming snapshot connection, and their read-ahead.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use nezha_api::peer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Messages that arrive on one connection.
pub(crate) type SnapshotParts = Pin<Box<dyn Stream<Item = Result<peer::SnapshotPart, Status>> + Send>>;

/// Messages of a connection that are received while the previous one is processed.
const PARTS_AHEAD: usize = 1;

/// Receives the next messages in the background, so that receiving and staging overlap.
pub(super) fn receive_ahead(mut parts: SnapshotParts) -> SnapshotParts {
    let (sender, receiver) = mpsc::channel(PARTS_AHEAD);
    tokio::spawn(async move {
        // Reserved before a message is received, so that no more than `PARTS_AHEAD` are in memory.
        while let Ok(permit) = sender.reserve().await {
            let part = tokio::select! {
                part = parts.next() => part,
                () = sender.closed() => None,
            };
            match part {
                Some(part) => permit.send(part),
                None => return,
            }
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}
