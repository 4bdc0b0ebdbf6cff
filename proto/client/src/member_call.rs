//! Calls that concern one member, such as its status. They make a single attempt, at the endpoint that the
//! caller names.

use std::sync::{Arc, OnceLock};

use nezha_api::codec::Method;
use nezha_api::v1::ResponseHeader;
use prost::Message;
use tokio::time::Instant;

use super::call::{HasHeader, ResponseFuture, TOKEN_RETRIES_MAX, required_header};
use super::endpoint::OpenConnection;
use super::retry::{AttemptError, CallKind, classify, needs_new_connection, timeout_error};
use super::rpc::{MemberIdentity, UnaryRequest};
use super::{Client, ClientError, EndpointFailure};

/// The member that serves these calls.
#[derive(Default)]
pub(crate) struct Addressee {
    /// Set by the caller, or by the first response.
    ids: OnceLock<MemberIdentity>,
    /// Replaces the endpoint of each call.
    via: Option<String>,
}

impl Client {
    /// Returns a clone whose maintenance calls and backup reads are served only by the given member. If
    /// another member receives such a call, it relays it.
    ///
    /// If `via` is set, the clone sends these calls there instead of to their `endpoint`.
    pub fn for_member(&self, cluster_id: u64, member_id: u64, via: Option<String>) -> Client {
        let ids = OnceLock::from(MemberIdentity {
            cluster_id,
            member_id,
        });
        self.with_addressee(Addressee { ids, via })
    }

    /// Like [`Client::for_member`], for whichever member serves the first such call. This keeps a sequence of
    /// calls on one member, even behind a load balancer.
    pub fn for_first_responder(&self) -> Client {
        self.with_addressee(Addressee::default())
    }

    /// Returns the id of the member that this clone is bound to, once it is known.
    pub fn member_id(&self) -> Option<u64> {
        Some(self.addressee.as_ref()?.ids.get()?.member_id)
    }

    fn with_addressee(&self, addressee: Addressee) -> Client {
        Client {
            addressee: Some(Arc::new(addressee)),
            ..self.clone()
        }
    }

    /// Sends a request about one member to its endpoint. Repeats it only after a new login.
    pub(crate) async fn call_endpoint<
        Q: Message + 'static,
        A: Message + Default + Clone + HasHeader + 'static,
    >(
        &self,
        address: &str,
        kind: CallKind,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<(ResponseHeader, A), ClientError> {
        let addressee = self.addressee.as_deref();
        let via = addressee.and_then(|addressee| addressee.via.as_deref());
        let mut request = UnaryRequest::new(method, request);
        request.addressee = addressee.and_then(|addressee| addressee.ids.get().copied());
        let (endpoint, response) = self
            .call_any_endpoint(via.unwrap_or(address), kind, request)
            .await?;
        let mut response = response.downcast();
        // The client ignores the leader in this header, because the endpoint may belong to any cluster.
        let header = required_header(&endpoint, &mut response)?;
        if let Some(addressee) = addressee {
            let _ = addressee.ids.set(MemberIdentity {
                cluster_id: header.cluster_id,
                member_id: header.node_id,
            });
        }
        self.sync_if_due();
        Ok((header, response))
    }

    fn call_any_endpoint<'a>(
        &'a self,
        address: &'a str,
        kind: CallKind,
        request: UnaryRequest,
    ) -> ResponseFuture<'a> {
        Box::pin(async move {
            let options = &self.options;
            let endpoint = self.inner.pool.requested(address)?;
            let deadline = options.end_of(options.timeout);
            let mut token_retries = 0..TOKEN_RETRIES_MAX;
            let error = loop {
                let remaining = deadline.saturating_duration_since(Instant::now());
                let connecting = self.connect_and_log_in(&endpoint, remaining, remaining, deadline);
                let OpenConnection {
                    connection,
                    generation,
                } = match connecting.await {
                    Ok(connected) => connected,
                    Err(error) => break error,
                };
                let sent_at = Instant::now();
                let timeout = deadline.saturating_duration_since(sent_at);
                match tokio::time::timeout(timeout, request.send(&connection.channel, Some(timeout), None))
                    .await
                {
                    Ok(Ok(response)) => return Ok((endpoint, response.into_inner())),
                    Ok(Err(status)) => {
                        if connection.expire_login(&status, sent_at) && token_retries.next().is_some() {
                            continue;
                        }
                        if needs_new_connection(&status) {
                            endpoint.disconnect(generation).await;
                        }
                        break classify(kind, &endpoint, &status, timeout);
                    }
                    Err(_) => {
                        endpoint.disconnect(generation).await;
                        break timeout_error(kind, &endpoint, timeout);
                    }
                }
            };
            Err(match error {
                AttemptError::Final(error) => error,
                AttemptError::Retryable {
                    kind, reason, cause, ..
                } => {
                    let endpoint = endpoint.address().to_owned();
                    ClientError::Unavailable {
                        failures: vec![EndpointFailure {
                            endpoint,
                            kind,
                            reason,
                            cause,
                        }],
                    }
                }
            })
        })
    }
}
