use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use nezha_api::codec::{AnyMessage, Method};
use nezha_api::errors::{
    ApiError, LeaderHint, Reason, describe_status, is_connect_error, is_timeout, is_transport_error,
};
use nezha_api::transfer_time;
use nezha_api::v1::ResponseHeader;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::connection::Connection;
use super::endpoint::Endpoint;
use super::rpc::UnaryRequest;
use super::{Client, ClientError, EndpointFailure, FailureKind};

/// Minimum remaining time for a new attempt; a tenth of the call's timeout if that is less. A shorter attempt
/// would only turn the definite error of a write into an unknown outcome.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(50);

/// How often a call is repeated because the server has rejected its token.
const TOKEN_RETRIES_MAX: u32 = 3;

/// How a call is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Retried only if nothing was proposed.
    Write,
    /// Always retried, first at the leader.
    Read,
    /// Always retried, at the configured endpoints.
    StaleRead,
    /// Always retried, first at the configured endpoints, then at the discovered ones.
    Watch,
}

/// A response with a header.
pub(crate) trait HasHeader {
    fn take_header(&mut self) -> Option<ResponseHeader>;
}

/// Error of one attempt of a call.
enum AttemptError {
    /// The call fails.
    Final(ClientError),
    /// Another attempt may succeed.
    Retryable {
        kind: FailureKind,
        cause: String,
        leader: Option<LeaderHint>,
        pause: Duration,
    },
}

/// A response, and the endpoint that has sent it.
type ResponseFuture<'a> = BoxFuture<'a, Result<(Arc<Endpoint>, AnyMessage), ClientError>>;

impl Client {
    /// Calls a unary method, and repeats it as [`Client::call`] does.
    pub(crate) async fn call_unary<Q: Message + 'static, A: Message + Default + Clone + 'static>(
        &self,
        kind: CallKind,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<A, ClientError> {
        let (_, response) = self.call_any(kind, UnaryRequest::new(method, request)).await?;
        self.sync_if_due();
        Ok(response.downcast())
    }

    /// As [`Client::call_unary`], for responses whose header names the leader.
    pub(crate) async fn call_with_header<
        Q: Message + 'static,
        A: Message + Default + Clone + HasHeader + 'static,
    >(
        &self,
        kind: CallKind,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<(ResponseHeader, A), ClientError> {
        let (endpoint, response) = self.call_any(kind, UnaryRequest::new(method, request)).await?;
        let mut response = response.downcast();
        Ok((self.take_header(&endpoint, &mut response)?, response))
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
        let (endpoint, response) = self
            .call_any_endpoint(address, kind, UnaryRequest::new(method, request))
            .await?;
        let mut response = response.downcast();
        Ok((self.take_header(&endpoint, &mut response)?, response))
    }

    /// Boxed, because each crate that awaits an `async fn` compiles it again.
    fn call_any(&self, kind: CallKind, request: UnaryRequest) -> ResponseFuture<'_> {
        let bytes = request.message.encoded_len();
        Box::pin(self.call_raw(kind, bytes, move |connection, timeout| {
            request.send(&connection.channel, Some(timeout))
        }))
    }

    /// Sends a request of about `request_bytes` bytes to one endpoint after another until a response, a final
    /// error or the deadline. Large requests have more time, see [`transfer_time`].
    ///
    /// `send` receives the connection and the timeout of the attempt.
    pub(crate) async fn call<T, F, S>(
        &self,
        kind: CallKind,
        request_bytes: usize,
        send: S,
    ) -> Result<(ResponseHeader, T), ClientError>
    where
        T: HasHeader,
        F: Future<Output = Result<Response<T>, Status>>,
        S: Fn(Arc<Connection>, Duration) -> F,
    {
        let (endpoint, mut response) = self.call_raw(kind, request_bytes, &send).await?;
        let header = self.take_header(&endpoint, &mut response)?;
        Ok((header, response))
    }

    /// As [`Client::call`], for responses without a header; also returns the endpoint.
    pub(crate) async fn call_raw<T, F, S>(
        &self,
        kind: CallKind,
        request_bytes: usize,
        send: S,
    ) -> Result<(Arc<Endpoint>, T), ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
        S: Fn(Arc<Connection>, Duration) -> F,
    {
        let options = &self.inner.options;
        let pool = &self.inner.pool;
        // Attempts start until `deadline`. An attempt gets the transfer time only after it has connected.
        let mut deadline = options.end_of(options.timeout);
        let mut transfer_deadline = options.end_of(options.timeout + transfer_time(request_bytes));
        let attempt_time_min = (options.timeout / 10).clamp(Duration::from_millis(1), ATTEMPT_TIME_MIN);
        let mut failures: Vec<EndpointFailure> = Vec::new();
        let mut tried: Vec<Arc<Endpoint>> = Vec::new();
        let mut attempts: u32 = 0;
        let mut rounds: u32 = 0;
        let mut token_retries = 0..TOKEN_RETRIES_MAX;
        let mut pause = Duration::ZERO;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining < attempt_time_min {
                return Err(ClientError::Unavailable { failures });
            }
            let follow_leader = matches!(kind, CallKind::Write | CallKind::Read);
            let Some(endpoint) = pool.next(follow_leader, kind != CallKind::StaleRead, &tried) else {
                // All endpoints failed: back off before the next round, at least as long as a server has
                // requested.
                let drawn = full_jitter(options.backoff_base, options.backoff_max, rounds);
                tokio::time::sleep(drawn.max(pause).min(remaining)).await;
                rounds += 1;
                pause = Duration::ZERO;
                tried.clear();
                continue;
            };
            tried.push(endpoint.clone());
            let grown = |count: u32| options.attempt_timeout.saturating_mul(1 << count.min(8));
            let connecting = self.connect_and_log_in(&endpoint, remaining, grown(rounds), deadline);
            let error = match connecting.await {
                Err(error) => {
                    pool.failed(&endpoint);
                    error
                }
                Ok((connection, generation)) => {
                    let sent_at = Instant::now();
                    let remaining = transfer_deadline.saturating_duration_since(sent_at);
                    if remaining < attempt_time_min {
                        continue;
                    }
                    let timeout = match kind {
                        CallKind::Write => remaining,
                        CallKind::Read | CallKind::StaleRead | CallKind::Watch => {
                            grown(attempts).min(remaining)
                        }
                    };
                    attempts += 1;
                    let response = send(connection.clone(), timeout);
                    let stall = connection.stalls_before(request_bytes, options.timeout);
                    let result = tokio::select! {
                        biased;
                        result = connection.wait(timeout, options.deadline, response) => result,
                        () = stall, if timeout > options.timeout => {
                            transfer_deadline = Instant::now();
                            None
                        }
                    };
                    if sent_at.elapsed() > options.timeout {
                        // A slow transfer must leave time for another attempt.
                        deadline = transfer_deadline.min(Instant::now() + options.timeout);
                    }
                    match result {
                        Some(Ok(response)) => {
                            endpoint.clear_penalty();
                            connection.channel.pin_cluster();
                            return Ok((endpoint, response.into_inner()));
                        }
                        Some(Err(status)) => {
                            if connection.expire_login(&status, sent_at) && token_retries.next().is_some() {
                                tried.pop();
                                continue;
                            }
                            let error = classify(kind, &endpoint, &status, timeout);
                            if needs_new_connection(&status) {
                                // Without the penalty, each stale read at this endpoint would open a
                                // connection.
                                pool.failed(&endpoint);
                                endpoint.disconnect(generation).await;
                            }
                            error
                        }
                        None => {
                            pool.failed(&endpoint);
                            endpoint.disconnect(generation).await;
                            timeout_error(kind, &endpoint, timeout)
                        }
                    }
                }
            };
            match error {
                AttemptError::Final(error) => return Err(error),
                AttemptError::Retryable {
                    kind: failure,
                    cause,
                    leader,
                    pause: requested,
                } => {
                    record_failure(&mut failures, endpoint.address(), failure, cause);
                    if failure == FailureKind::NoLeader {
                        pool.forget_leader(&endpoint);
                    }
                    if let Some(leader) = leader {
                        pool.set_leader(leader.id, &leader.endpoint, options);
                    }
                    pause = pause.max(requested);
                }
            }
        }
    }

    /// Returns the connection to `endpoint` and its generation. `remaining` is the time until `deadline`.
    async fn connect_and_log_in(
        &self,
        endpoint: &Endpoint,
        remaining: Duration,
        login_timeout: Duration,
        deadline: Instant,
    ) -> Result<(Arc<Connection>, u64), AttemptError> {
        let options = &self.inner.options;
        let connected = endpoint.connect(options.connect_timeout.min(remaining)).await;
        let (connection, generation) =
            connected.map_err(|cause| AttemptError::retryable(FailureKind::Unreachable, cause))?;
        if let Some(login) = connection.login.as_ref().filter(|login| login.is_due()) {
            let timeout = login_timeout.min(deadline.saturating_duration_since(Instant::now()));
            // A pipeline keeps the token with which it was opened. The box keeps the futures of calls small.
            let running = Box::pin(login.run(|| connection.replace_pipeline()));
            let result = connection.wait(timeout, options.deadline, running).await;
            if let Err(status) = result.unwrap_or_else(|| Err(Status::deadline_exceeded(""))) {
                if is_timeout(&status) || needs_new_connection(&status) {
                    endpoint.disconnect(generation).await;
                }
                // The request was not sent, so even a write can be retried.
                return Err(classify(CallKind::StaleRead, endpoint, &status, timeout));
            }
        }
        Ok((connection, generation))
    }

    fn call_any_endpoint<'a>(
        &'a self,
        address: &'a str,
        kind: CallKind,
        request: UnaryRequest,
    ) -> ResponseFuture<'a> {
        Box::pin(async move {
            let options = &self.inner.options;
            let endpoint = self.inner.pool.get(address, options)?;
            let deadline = options.end_of(options.timeout);
            let mut token_retries = 0..TOKEN_RETRIES_MAX;
            let error = loop {
                let remaining = deadline.saturating_duration_since(Instant::now());
                let connecting = self.connect_and_log_in(&endpoint, remaining, remaining, deadline);
                let (connection, generation) = match connecting.await {
                    Ok(connected) => connected,
                    Err(error) => break error,
                };
                let sent_at = Instant::now();
                let timeout = deadline.saturating_duration_since(sent_at);
                match tokio::time::timeout(timeout, request.send(&connection.channel, Some(timeout))).await {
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
                AttemptError::Retryable { kind, cause, .. } => {
                    let endpoint = endpoint.address().to_owned();
                    ClientError::Unavailable {
                        failures: vec![EndpointFailure {
                            endpoint,
                            kind,
                            cause,
                        }],
                    }
                }
            })
        })
    }

    /// Takes the header of a response and remembers the leader that it names.
    pub(crate) fn take_header<T: HasHeader>(
        &self,
        endpoint: &Endpoint,
        response: &mut T,
    ) -> Result<ResponseHeader, ClientError> {
        let header = response.take_header().ok_or_else(|| ClientError::Malformed {
            endpoint: endpoint.address().to_owned(),
            what: "the response has no header".into(),
        })?;
        if header.leader_id != 0 {
            self.inner
                .pool
                .set_leader(header.leader_id, &header.leader_endpoint, &self.inner.options);
        }
        self.sync_if_due();
        Ok(header)
    }
}

impl AttemptError {
    fn retryable(kind: FailureKind, cause: String) -> AttemptError {
        AttemptError::Retryable {
            kind,
            cause,
            leader: None,
            pause: Duration::ZERO,
        }
    }
}

/// Decides whether a failed attempt may be retried.
fn classify(kind: CallKind, endpoint: &Endpoint, status: &Status, timeout: Duration) -> AttemptError {
    let error = ApiError::from_status(status);
    if is_connect_error(status) {
        return AttemptError::retryable(FailureKind::Unreachable, describe_status(status));
    }
    let address = || endpoint.address().to_owned();
    if let Some(reason) = error.reason {
        let safe_to_retry = kind != CallKind::Write || error.proposed == Some(false);
        if reason.is_transient() && safe_to_retry || is_redirected_read(kind, &error) {
            return AttemptError::Retryable {
                kind: match reason {
                    Reason::NotLeader | Reason::NoLeader => FailureKind::NoLeader,
                    Reason::TimedOut => FailureKind::TimedOut,
                    _ => FailureKind::NotServing,
                },
                cause: error.message,
                leader: error.leader,
                pause: error.retry_after.unwrap_or_default(),
            };
        }
        let may_take_effect = match error.proposed {
            Some(proposed) => proposed,
            None => reason.is_transient() || matches!(reason, Reason::OutcomeUnknown | Reason::Internal),
        };
        if kind == CallKind::Write && may_take_effect {
            let cause = error.cause.unwrap_or(error.message);
            return AttemptError::Final(ClientError::OutcomeUnknown {
                endpoint: address(),
                cause,
            });
        }
        if kind != CallKind::Write && reason == Reason::OutcomeUnknown {
            return AttemptError::retryable(FailureKind::TimedOut, error.message);
        }
        return AttemptError::Final(ClientError::Refused {
            endpoint: address(),
            error: Box::new(error),
        });
    }
    // Not an error of a Nezha server, but of the transport, a proxy, or the gRPC library.
    let refused = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated
            | Code::DataLoss
    );
    if refused {
        return AttemptError::Final(ClientError::Refused {
            endpoint: address(),
            error: Box::new(error),
        });
    }
    let cause = describe_status(status);
    match kind {
        // The reason is newer than this client.
        CallKind::Write if error.proposed == Some(false) => {
            AttemptError::retryable(FailureKind::NotServing, cause)
        }
        // The timers of the client, the transport and the server expire in any order.
        _ if is_timeout(status) => timeout_error(kind, endpoint, timeout),
        CallKind::Write => AttemptError::Final(ClientError::OutcomeUnknown {
            endpoint: address(),
            cause,
        }),
        CallKind::Read | CallKind::StaleRead | CallKind::Watch => {
            AttemptError::retryable(FailureKind::Broken, cause)
        }
    }
}

/// Whether a follower cannot serve a linearizable read, for example from a corrupt file, and names the
/// leader.
pub(crate) fn is_redirected_read(kind: CallKind, error: &ApiError) -> bool {
    kind == CallKind::Read && error.leader.is_some()
}

/// Returns the error of an attempt without a response.
fn timeout_error(kind: CallKind, endpoint: &Endpoint, timeout: Duration) -> AttemptError {
    let cause = format!("no response within {} ms", timeout.as_millis());
    match kind {
        CallKind::Write => AttemptError::Final(ClientError::OutcomeUnknown {
            endpoint: endpoint.address().to_owned(),
            cause,
        }),
        CallKind::Read | CallKind::StaleRead | CallKind::Watch => {
            AttemptError::retryable(FailureKind::TimedOut, cause)
        }
    }
}

/// Whether the connection has failed, closes soon, or may lead to another server than its name does now. A
/// node that is not ready may have no identity, and may never get one.
fn needs_new_connection(status: &Status) -> bool {
    let reason = ApiError::from_status(status).reason;
    is_transport_error(status)
        || matches!(
            reason,
            Some(Reason::Stopping | Reason::NotReady | Reason::WrongMember)
        )
}

fn record_failure(failures: &mut Vec<EndpointFailure>, endpoint: &str, kind: FailureKind, cause: String) {
    match failures.iter_mut().find(|failure| failure.endpoint == endpoint) {
        Some(failure) => (failure.kind, failure.cause) = (kind, cause),
        None => failures.push(EndpointFailure {
            endpoint: endpoint.to_owned(),
            kind,
            cause,
        }),
    }
}

/// Returns a random delay between zero and `base * 2^round`, at most `max`.
pub(crate) fn full_jitter(base: Duration, max: Duration, round: u32) -> Duration {
    let bound = base.saturating_mul(1 << round.min(16)).min(max);
    bound.mul_f64(rand::random::<f64>())
}
