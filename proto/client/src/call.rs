use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use nezha_api::codec::{AnyMessage, Method, decode};
use nezha_api::errors::is_timeout;
use nezha_api::transfer_time;
use nezha_api::v1::{OutcomeServiceMethods, ResolveRequest, ResolveResponse, ResponseHeader, WriteId};
use prost::Message;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::connection::{Connection, PointRequest};
use super::endpoint::Endpoint;
use super::retry::{AttemptError, classify, needs_new_connection, timeout_error};
pub(crate) use super::retry::{CallKind, is_redirected_read};
use super::rpc::{Resolvable, UnaryRequest};
use super::write_ids::SentWrite;
use super::{Client, ClientError, EndpointFailure, FailureKind};

/// Minimum remaining time for a new attempt; a tenth of the call's timeout if that is less. A shorter attempt
/// would only turn the definite error of a write into an unknown outcome.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(50);

/// How often a call is repeated because the server has rejected its token.
pub(crate) const TOKEN_RETRIES_MAX: u32 = 3;

/// Cause of the failure of a write whose outcome a member has resolved.
const NO_EFFECT: &str = "the write has not taken effect";

/// A response with a header.
pub(crate) trait HasHeader {
    fn take_header(&mut self) -> Option<ResponseHeader>;
}

/// A response, and the endpoint that has sent it.
pub(crate) type ResponseFuture<'a> = BoxFuture<'a, Result<(Arc<Endpoint>, AnyMessage), ClientError>>;

impl Client {
    /// Calls a unary method, and repeats it as [`Client::call`] does. The method of a write must have ids.
    pub(crate) async fn call_unary<Q: Message + 'static, A: Message + Default + Clone + 'static>(
        &self,
        kind: CallKind,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<A, ClientError> {
        let request = UnaryRequest::new(method, request);
        let write = (kind == CallKind::Write).then(|| request.resolvable());
        let (_, response) = self.call_any(kind, request, write, None).await?;
        self.sync_if_due();
        Ok(response.downcast())
    }

    /// As [`Client::call_unary`], for responses whose header names the leader. Its writes have no ids.
    pub(crate) async fn call_with_header<
        Q: Message + 'static,
        A: Message + Default + Clone + HasHeader + 'static,
    >(
        &self,
        kind: CallKind,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<(ResponseHeader, A), ClientError> {
        let (endpoint, response) = self
            .call_any(kind, UnaryRequest::new(method, request), None, None)
            .await?;
        let mut response = response.downcast();
        Ok((self.take_header(&endpoint, &mut response)?, response))
    }

    /// Boxed, because each crate that awaits an `async fn` compiles it again.
    fn call_any(
        &self,
        kind: CallKind,
        request: UnaryRequest,
        write: Option<Resolvable<AnyMessage>>,
        until: Option<Instant>,
    ) -> ResponseFuture<'_> {
        let bytes = request.message.encoded_len();
        Box::pin(
            self.attempts(kind, bytes, write, until, move |connection, timeout, id| {
                request.send(&connection.channel, Some(timeout), id)
            }),
        )
    }

    /// Sends a put, a delete or a get with a value of `bytes` bytes, and repeats it as [`Client::attempts`]
    /// does.
    pub(crate) async fn call<Q: PointRequest<Response: HasHeader>>(
        &self,
        kind: CallKind,
        bytes: usize,
        request: Q,
    ) -> Result<(ResponseHeader, Q::Response), ClientError> {
        let write = (kind == CallKind::Write).then_some(Resolvable {
            path: Q::METHOD.0,
            decode,
        });
        let send = |connection: Arc<Connection>, timeout, id| {
            let request = request.clone();
            async move { connection.send(request, timeout, id).await }
        };
        let (endpoint, mut response) = self.attempts(kind, bytes, write, None, send).await?;
        let header = self.take_header(&endpoint, &mut response)?;
        Ok((header, response))
    }

    /// Opens a stream with `send`, and repeats this as [`Client::attempts`] does.
    pub(crate) async fn open_stream<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        kind: CallKind,
        send: impl Fn(Arc<Connection>) -> F,
    ) -> Result<(Arc<Endpoint>, T), ClientError> {
        self.attempts(kind, 0, None, None, |connection, _, _| send(connection))
            .await
    }

    /// Asks the members for the outcome of a write until `until`. Returns the endpoint that knows it, and the
    /// response; `None` if the write can no longer take effect.
    async fn resolve<T>(
        &self,
        (write, sent): (Resolvable<T>, SentWrite),
        until: Instant,
    ) -> Result<Option<(Arc<Endpoint>, T)>, ()> {
        let request = ResolveRequest {
            id: Some(sent.id),
            method: write.path.into(),
            after_index: sent.after,
        };
        let request = UnaryRequest::new(OutcomeServiceMethods::RESOLVE, request);
        let (endpoint, response) = self
            .call_any(CallKind::Read, request, None, Some(until))
            .await
            .map_err(drop)?;
        let Some(mut response) = response.downcast::<ResolveResponse>().response else {
            return Ok(None);
        };
        Ok(Some((endpoint, (write.decode)(&mut response).map_err(drop)?)))
    }

    /// Sends a request of about `request_bytes` bytes to one endpoint after another until a response, a final
    /// error or the deadline, which `until` replaces. Large requests have more time, see [`transfer_time`].
    ///
    /// `send` receives the connection, the timeout of the attempt, and an id if `write` is set. A write with
    /// an id and without a response is sent again when a member reports that it can no longer commit.
    async fn attempts<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        kind: CallKind,
        request_bytes: usize,
        write: Option<Resolvable<T>>,
        until: Option<Instant>,
        send: impl Fn(Arc<Connection>, Duration, Option<WriteId>) -> F,
    ) -> Result<(Arc<Endpoint>, T), ClientError> {
        let options = &self.inner.options;
        let pool = &self.inner.pool;
        // Attempts start until `deadline`. An attempt gets the transfer time only after it has connected.
        let mut deadline = until.unwrap_or_else(|| options.end_of(options.timeout));
        let mut transfer_deadline =
            until.unwrap_or_else(|| options.end_of(options.timeout + transfer_time(request_bytes)));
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
                if !pool.knows_cluster_id()
                    && failures.iter().all(|each| each.kind == FailureKind::Unreachable)
                {
                    (options.on_unreachable)(&failures);
                }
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
            let connecting = self.prepare(&endpoint, write.map(|_| request_bytes), grown(rounds), deadline);
            let error = match connecting.await {
                Err(error) => {
                    pool.failed(&endpoint);
                    error
                }
                Ok((connection, generation, sent)) => {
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
                    let response = send(connection.clone(), timeout, sent.map(|sent| sent.id));
                    let write = write.zip(sent);
                    let stall = connection.stalls_before(request_bytes, options.timeout);
                    // A member that hangs or is cut off keeps its connections open.
                    let resolved = async {
                        let write = write?;
                        write.1.wait_in_doubt(&connection, options, request_bytes).await;
                        pool.failed(&endpoint);
                        connection.replace_failed_pipeline();
                        Box::pin(self.resolve(write, sent_at + timeout)).await.ok()
                    };
                    let result = tokio::select! {
                        biased;
                        result = connection.wait(timeout, options.deadline, response) => result,
                        Some(resolved) = resolved => match resolved {
                            Some(response) => return Ok(response),
                            None => {
                                let (address, cause) = (endpoint.address(), NO_EFFECT.to_owned());
                                record_failure(&mut failures, address, FailureKind::TimedOut, cause);
                                connection.forget_position();
                                continue;
                            }
                        },
                        () = stall, if timeout > options.timeout => {
                            // The other members may still know the outcome.
                            let rest = options.timeout * u32::from(write.is_some());
                            transfer_deadline = transfer_deadline.min(Instant::now() + rest);
                            None
                        }
                    };
                    if sent_at.elapsed() > options.timeout {
                        // A slow transfer must leave time for another attempt.
                        deadline = transfer_deadline.min(Instant::now() + options.timeout);
                    }
                    let error = match result {
                        Some(Ok(response)) => {
                            endpoint.record_success(&connection);
                            connection.channel.pin_cluster();
                            return Ok((endpoint, response.into_inner()));
                        }
                        Some(Err(status)) => {
                            if connection.expire_login(&status, sent_at)
                                && let Some(retry) = token_retries.next()
                            {
                                if retry == 0 {
                                    tried.pop();
                                } else {
                                    // A member that lags signs each new token with a replaced key.
                                    let (address, cause) = (endpoint.address(), status.message().to_owned());
                                    record_failure(&mut failures, address, FailureKind::NotServing, cause);
                                    pool.failed(&endpoint);
                                }
                                continue;
                            }
                            let error = classify(kind, &endpoint, &status, timeout);
                            if error.is(FailureKind::NoLeader) || error.is(FailureKind::TimedOut) {
                                connection.replace_failed_pipeline();
                            }
                            if matches!(error, AttemptError::Retryable { leader: Some(_), .. }) {
                                // The address of the leader may lead to another cluster.
                                connection.channel.pin_cluster();
                            }
                            if needs_new_connection(&status) || error.is(FailureKind::WrongMember) {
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
                    };
                    if write.is_some() && !matches!(error, AttemptError::Final(ClientError::Refused { .. })) {
                        connection.forget_position();
                    }
                    match (&error, write) {
                        (AttemptError::Final(ClientError::OutcomeUnknown { cause, .. }), Some(write)) => {
                            match Box::pin(self.resolve(write, deadline)).await {
                                Ok(Some(response)) => return Ok(response),
                                Ok(None) => AttemptError::retryable(
                                    FailureKind::Broken,
                                    format!("{cause}; {NO_EFFECT}"),
                                ),
                                Err(()) => error,
                            }
                        }
                        _ => error,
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

    /// Returns the connection to `endpoint`, its generation, and an id for a write of `write_bytes` bytes if
    /// the cluster has ids. `timeout` applies to each request that this takes.
    async fn prepare(
        &self,
        endpoint: &Arc<Endpoint>,
        write_bytes: Option<usize>,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<(Arc<Connection>, u64, Option<SentWrite>), AttemptError> {
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let mut token_retries = 0..TOKEN_RETRIES_MAX;
        loop {
            let (connection, generation) = self
                .connect_and_log_in(endpoint, remaining(), timeout, deadline)
                .await?;
            let Some(bytes) = write_bytes else {
                return Ok((connection, generation, None));
            };
            let (sent_at, timeout) = (Instant::now(), timeout.min(remaining()));
            match self
                .inner
                .write_ids
                .next(&connection, bytes, timeout, self.inner.options.deadline)
                .await
            {
                Ok(sent) => return Ok((connection, generation, sent)),
                Err(status)
                    if connection.expire_login(&status, sent_at) && token_retries.next().is_some() => {}
                Err(status) => return Err(unsent_error(endpoint, generation, &status, timeout).await),
            }
        }
    }

    /// Returns the connection to `endpoint` and its generation. `remaining` is the time until `deadline`.
    pub(crate) async fn connect_and_log_in(
        &self,
        endpoint: &Arc<Endpoint>,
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
                return Err(unsent_error(endpoint, generation, &status, timeout).await);
            }
        }
        Ok((connection, generation))
    }

    /// Takes the header of a response and remembers the leader that it names.
    pub(crate) fn take_header<T: HasHeader>(
        &self,
        endpoint: &Endpoint,
        response: &mut T,
    ) -> Result<ResponseHeader, ClientError> {
        let header = required_header(endpoint, response)?;
        if header.leader_id != 0 {
            self.inner
                .pool
                .set_leader(header.leader_id, &header.leader_endpoint, &self.inner.options);
        }
        self.sync_if_due();
        Ok(header)
    }
}

/// Takes the header of a response. Errors: it has none.
pub(crate) fn required_header(
    endpoint: &Endpoint,
    response: &mut impl HasHeader,
) -> Result<ResponseHeader, ClientError> {
    response.take_header().ok_or_else(|| ClientError::Malformed {
        endpoint: endpoint.address().to_owned(),
        what: "the response has no header".into(),
    })
}

/// Returns the error of an attempt that has failed before its request was sent, so that even a write can be
/// retried.
async fn unsent_error(
    endpoint: &Endpoint,
    generation: u64,
    status: &Status,
    timeout: Duration,
) -> AttemptError {
    if is_timeout(status) || needs_new_connection(status) {
        endpoint.disconnect(generation).await;
    }
    classify(CallKind::StaleRead, endpoint, status, timeout)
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
