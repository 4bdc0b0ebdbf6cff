//! Write ids, which let the client find out what became of a write whose response was lost. `outcome.proto`
//! describes the protocol.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_api::v1::{OutcomeServiceMethods, PrepareRequest, PrepareResponse, WriteId};
use nezha_api::{LARGE_REQUEST_BYTES, transfer_time};
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::time::Instant;
use tonic::Status;

use super::ClientOptions;
use super::connection::{Connection, Position};
use super::rpc::UnaryRequest;

/// Once the cached log position is this old, the next write refreshes it. It must be recent, because a member
/// can resolve an outcome only if it remembers all writes since that position.
const POSITION_AGE: Duration = Duration::from_millis(500);

/// Once the cached log position is this old, all writes wait for the refresh.
const POSITION_AGE_MAX: Duration = Duration::from_secs(1);

/// One copy of a write.
#[derive(Clone, Copy)]
pub(crate) struct SentWrite {
    pub(crate) id: WriteId,
    /// A log index that was committed before the write was sent.
    pub(crate) after: u64,
}

impl SentWrite {
    /// Returns when the member of `connection` does not respond, or no longer has the leader of this write.
    pub(crate) async fn wait_in_doubt(&self, connection: &Connection, options: &ClientOptions, bytes: usize) {
        // A probe waits behind the request.
        let timeout = options.attempt_timeout / 2 + transfer_time(bytes);
        loop {
            tokio::time::sleep(POSITION_AGE).await;
            match position(connection, timeout, options.deadline).await {
                Ok(now) if (now.term, now.leader_id) == (self.id.term, self.id.leader_id) => {}
                _ => return,
            }
        }
    }
}

/// Creates the ids of one client.
pub(crate) struct WriteIds {
    client: u64,
    sequence: AtomicU64,
}

impl WriteIds {
    pub(crate) fn new() -> Self {
        Self {
            client: new_client_id(),
            sequence: AtomicU64::new(1),
        }
    }

    /// Returns the id for a write of `bytes` bytes on `connection`.
    ///
    /// Errors: those of `Prepare`, which ends like [`Connection::wait`].
    pub(crate) async fn next(
        &self,
        connection: &Connection,
        bytes: usize,
        timeout: Duration,
        deadline: Option<Instant>,
    ) -> Result<SentWrite, Status> {
        let position = position(connection, timeout, deadline).await?;
        // The fence for a later write of this client must not refuse a long transfer.
        let client = if bytes > LARGE_REQUEST_BYTES {
            new_client_id()
        } else {
            self.client
        };
        Ok(SentWrite {
            id: WriteId {
                client,
                sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
                term: position.term,
                leader_id: position.leader_id,
                member: 0,
            },
            after: position.log_index,
        })
    }
}

/// Asks the operating system, because a forked process would repeat the numbers of its parent's generator.
fn new_client_id() -> u64 {
    SysRng
        .try_next_u64()
        .expect("the operating system has random numbers")
}

/// Returns a recent position of the member.
async fn position(
    connection: &Connection,
    timeout: Duration,
    deadline: Option<Instant>,
) -> Result<Position, Status> {
    if let Some(position) = connection.position(POSITION_AGE) {
        return Ok(position);
    }
    let renewed = connection
        .wait(timeout, deadline, Box::pin(renew(connection)))
        .await;
    renewed.unwrap_or_else(|| Err(Status::deadline_exceeded("")))
}

/// Requests a position, unless another call does. It has no timeout, because large requests may delay it.
async fn renew(connection: &Connection) -> Result<Position, Status> {
    let _renewing = match (
        connection.renewing.try_lock(),
        connection.position(POSITION_AGE_MAX),
    ) {
        (Ok(renewing), _) => renewing,
        (Err(_), Some(position)) => return Ok(position),
        (Err(_), None) => connection.renewing.lock().await,
    };
    if let Some(position) = connection.position(POSITION_AGE) {
        return Ok(position);
    }
    let request = UnaryRequest::new(OutcomeServiceMethods::PREPARE, PrepareRequest {});
    let response = request.send(&connection.channel, None, None).await?;
    let PrepareResponse { header, log_index } = response.into_inner().downcast();
    let header = header.unwrap_or_default();
    let Some(log_index) = log_index else {
        return Err(Status::unavailable(
            "the cluster is below feature level 5, which the writes of this client need. Next: start or \
             remove its absent members, so that it raises its level",
        ));
    };
    let position = Position {
        term: header.term,
        leader_id: header.leader_id,
        log_index,
    };
    connection.set_position(position);
    Ok(position)
}
