//! The retry loop, which tries one endpoint after another. `retry.rs` decides which errors allow a retry.

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::transfer_time;
use nezha_api::v1::WriteId;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::{PreparedAttempt, TOKEN_RETRIES_MAX, full_jitter};
use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::retry::{AttemptError, CallKind, classify, is_unsupported, needs_new_connection, timeout_error};
use crate::rpc::Resolvable;
use crate::{Client, ClientError, EndpointFailure, FailureKind};

/// No attempt starts with less time left than this, or than a tenth of the call's timeout if that is less.
/// Such an attempt would only turn a write's definite failure into an unknown outcome.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(50);

/// The cause that is reported once a member has confirmed that an unanswered write had no effect.
const NO_EFFECT: &str = "the write has not taken effect";

impl Client {
    /// Sends a request of about `request_bytes` bytes to one endpoint after another until a response, a final
    /// error or the deadline, which `until` replaces. Large requests have more time, see [`transfer_time`].
    ///
    /// `send` receives the connection, the timeout of the attempt, and an id if `write` is set. A write with
    /// an id and without a response is sent again when a member reports that it can no longer commit.
    pub(super) async fn attempts<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        kind: CallKind,
        request_bytes: usize,
        write: Option<Resolvable<T>>,
        until: Option<Instant>,
        send: impl Fn(Arc<Connection>, Duration, Option<WriteId>) -> F,
    ) -> Result<(Arc<Endpoint>, T), ClientError> {
        let mut call = Call::new(self, kind, request_bytes, write, until);
        loop {
            let endpoint = call.next_endpoint().await?;
            let write_bytes = write.map(|_| request_bytes);
            let preparing = self.prepare(
                &endpoint,
                write_bytes,
                call.doubled_timeout(call.rounds),
                call.deadline,
            );
            let outcome = match preparing.await {
                Ok(attempt) => call.send(&attempt, &send).await,
                Err(error) => {
                    self.inner.pool.failed(&endpoint);
                    Outcome::Failed(error)
                }
            };
            match outcome {
                Outcome::Response(responder, response) => return Ok((responder, response)),
                Outcome::Failed(error) => call.record_error(&endpoint, error)?,
                Outcome::Retry => {}
            }
        }
    }
}

/// The result of one attempt.
enum Outcome<T> {
    /// The response, and the endpoint that has sent it.
    Response(Arc<Endpoint>, T),
    Failed(AttemptError),
    /// The call continues, and has no further error to record.
    Retry,
}

/// The state of a call between its attempts.
struct Call<'a, T> {
    client: &'a Client,
    kind: CallKind,
    request_bytes: usize,
    write: Option<Resolvable<T>>,
    started: Instant,
    /// Attempts start until this time.
    deadline: Instant,
    /// Includes the transfer time, which an attempt gets only after it has connected.
    transfer_deadline: Instant,
    /// The last failure of each endpoint.
    failures: Vec<EndpointFailure>,
    /// The endpoints of the current round.
    tried: Vec<Arc<Endpoint>>,
    /// Number of rounds in which all endpoints have failed.
    rounds: u32,
    sent_requests: u32,
    token_retries: Range<u32>,
    /// The longest pause that a server has requested in this round.
    pause: Duration,
    /// The refusal of a member that is too old for this call. During an upgrade, another one may serve it.
    unsupported: Option<ClientError>,
}

impl<'a, T> Call<'a, T> {
    fn new(
        client: &'a Client,
        kind: CallKind,
        request_bytes: usize,
        write: Option<Resolvable<T>>,
        until: Option<Instant>,
    ) -> Self {
        let options = &client.options;
        let end_of = |timeout| until.unwrap_or_else(|| options.end_of(timeout));
        Self {
            client,
            kind,
            request_bytes,
            write,
            started: Instant::now(),
            deadline: end_of(options.timeout),
            transfer_deadline: end_of(options.timeout + transfer_time(request_bytes)),
            failures: Vec::new(),
            tried: Vec::new(),
            rounds: 0,
            sent_requests: 0,
            token_retries: 0..TOKEN_RETRIES_MAX,
            pause: Duration::ZERO,
            unsupported: None,
        }
    }

    fn attempt_time_min(&self) -> Duration {
        (self.client.options.timeout / 10).clamp(Duration::from_millis(1), ATTEMPT_TIME_MIN)
    }

    /// Returns the timeout of an attempt, doubled this number of times.
    fn doubled_timeout(&self, doublings: u32) -> Duration {
        let first = self.client.options.attempt_timeout;
        first.saturating_mul(1 << doublings.min(8))
    }

    /// Returns the endpoint of the next attempt. Backs off after a round in which all endpoints have failed.
    ///
    /// Errors: `Unavailable` at the deadline; `Refused` if no reachable member supports the call, or if
    /// another cluster has taken over.
    async fn next_endpoint(&mut self) -> Result<Arc<Endpoint>, ClientError> {
        let options = &self.client.options;
        let pool = &self.client.inner.pool;
        let follow_leader = matches!(self.kind, CallKind::Write | CallKind::Read);
        loop {
            let remaining = self.deadline.saturating_duration_since(Instant::now());
            if remaining < self.attempt_time_min() {
                let failures = std::mem::take(&mut self.failures);
                return Err(ClientError::Unavailable { failures });
            }
            if let Some(endpoint) = pool.next(follow_leader, self.kind != CallKind::StaleRead, &self.tried) {
                self.tried.push(endpoint.clone());
                return Ok(endpoint);
            }
            let is_unreachable = |failure: &EndpointFailure| failure.kind == FailureKind::Unreachable;
            if let Some(refusal) = self.unsupported.take()
                && self.failures.iter().all(is_unreachable)
            {
                return Err(refusal);
            }
            if let Some(refusal) = self.refusal_of_other_cluster() {
                return Err(refusal);
            }
            if !pool.knows_cluster_id() && self.failures.iter().all(is_unreachable) {
                (options.on_unreachable)(&self.failures);
            }
            let backoff = full_jitter(options.backoff_base, options.backoff_max, self.rounds);
            tokio::time::sleep(backoff.max(self.pause).min(remaining)).await;
            self.rounds += 1;
            self.pause = Duration::ZERO;
            self.tried.clear();
        }
    }

    /// Returns an error if only members of another cluster respond. While a name is merely outdated, as when
    /// pods swap addresses, members of the own cluster respond too. They get the connect timeout for that.
    fn refusal_of_other_cluster(&self) -> Option<ClientError> {
        let has_waited = self.started.elapsed() >= self.client.inner.pool.options.connect_timeout;
        let is_foreign = |failure: &&EndpointFailure| failure.reason == Some(Reason::WrongMember);
        let is_gone = |failure: &EndpointFailure| has_waited && failure.kind == FailureKind::Unreachable;
        let foreign = self.failures.iter().find(is_foreign)?;
        let mut others = self.failures.iter().filter(|failure| !is_foreign(failure));
        let text = "this address now belongs to another cluster, and no member of the client's own responds. A \
                    restore or `kvd recover` changes the cluster id, and may take back writes. Next: create a \
                    new client, and read again whatever the program has cached";
        others
            .all(is_gone)
            .then(|| ClientError::refused(&foreign.endpoint, Reason::WrongMember, text))
    }

    /// Sends the request once, and waits for its response, or for its outcome from another member.
    async fn send<F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        attempt: &PreparedAttempt<'_>,
        send: &impl Fn(Arc<Connection>, Duration, Option<WriteId>) -> F,
    ) -> Outcome<T> {
        let client = self.client;
        let options = &client.options;
        let PreparedAttempt {
            endpoint, connection, ..
        } = attempt;
        let sent_at = Instant::now();
        let remaining = self.transfer_deadline.saturating_duration_since(sent_at);
        if remaining < self.attempt_time_min() {
            return Outcome::Retry;
        }
        let timeout = match self.kind {
            CallKind::Write => remaining,
            CallKind::Read | CallKind::StaleRead | CallKind::Watch => {
                self.doubled_timeout(self.sent_requests).min(remaining)
            }
        };
        self.sent_requests += 1;
        let response = send(connection.clone(), timeout, attempt.write.map(|sent| sent.id));
        let write = self.write.zip(attempt.write);
        let request_bytes = self.request_bytes;
        let stall = connection.stalls_before(request_bytes, options.timeout);
        // A member that hangs or is cut off keeps its connections open.
        let resolved = async {
            let (method, sent) = write?;
            sent.wait_in_doubt(connection, options, request_bytes).await;
            client.inner.pool.failed(endpoint);
            connection.replace_failed_pipeline();
            Box::pin(client.resolve(method, sent, sent_at + timeout))
                .await
                .ok()
        };
        let result = tokio::select! {
            biased;
            result = connection.wait(timeout, options.deadline, response) => result,
            Some(resolved) = resolved => {
                if let Some((responder, response)) = resolved {
                    return Outcome::Response(responder, response);
                }
                self.record_failure(endpoint, FailureKind::TimedOut, None, NO_EFFECT.to_owned());
                connection.forget_position();
                return Outcome::Retry;
            }
            () = stall, if timeout > options.timeout => {
                // The other members may still know the outcome.
                let rest = options.timeout * u32::from(write.is_some());
                self.transfer_deadline = self.transfer_deadline.min(Instant::now() + rest);
                None
            }
        };
        if sent_at.elapsed() > options.timeout {
            // A slow transfer must leave time for another attempt.
            self.deadline = self.transfer_deadline.min(Instant::now() + options.timeout);
        }
        let error = match result {
            Some(Ok(response)) => {
                endpoint.record_success(connection);
                connection.channel.pin_cluster();
                return Outcome::Response(Arc::clone(endpoint), response.into_inner());
            }
            Some(Err(status)) => {
                if connection.expire_login(&status, sent_at) && self.retry_with_new_token(endpoint, &status) {
                    return Outcome::Retry;
                }
                self.handle_error(attempt, &status, timeout).await
            }
            None => {
                self.disconnect(attempt).await;
                timeout_error(self.kind, endpoint, timeout)
            }
        };
        self.resolve_if_unknown(attempt, error).await
    }

    /// Counts the rejection of a token. Returns whether the call continues.
    fn retry_with_new_token(&mut self, endpoint: &Arc<Endpoint>, rejection: &Status) -> bool {
        match self.token_retries.next() {
            None => return false,
            Some(0) => _ = self.tried.pop(),
            Some(_) => {
                // A member that lags signs each new token with a replaced key.
                let reason = ApiError::from_status(rejection).reason;
                self.record_failure(
                    endpoint,
                    FailureKind::NotServing,
                    reason,
                    rejection.message().to_owned(),
                );
                self.client.inner.pool.failed(endpoint);
            }
        }
        true
    }

    /// Classifies an error response, and replaces the pipeline or the connection if they may be its cause.
    async fn handle_error(
        &self,
        attempt: &PreparedAttempt<'_>,
        status: &Status,
        timeout: Duration,
    ) -> AttemptError {
        let error = classify(self.kind, attempt.endpoint, status, timeout);
        if error.is(FailureKind::NoLeader) || error.is(FailureKind::TimedOut) {
            attempt.connection.replace_failed_pipeline();
        }
        if matches!(error, AttemptError::Retryable { leader: Some(_), .. }) {
            // The address of the leader may lead to another cluster.
            attempt.connection.channel.pin_cluster();
        }
        if needs_new_connection(status) || error.is(FailureKind::WrongMember) {
            self.disconnect(attempt).await;
        }
        error
    }

    async fn disconnect(&self, attempt: &PreparedAttempt<'_>) {
        // Without the penalty, each stale read at this endpoint would open a connection.
        self.client.inner.pool.failed(attempt.endpoint);
        attempt.endpoint.disconnect(attempt.generation).await;
    }

    /// Asks the members for the outcome of a write with an id, if `error` leaves it unknown.
    async fn resolve_if_unknown(&self, attempt: &PreparedAttempt<'_>, error: AttemptError) -> Outcome<T> {
        let Some((method, sent)) = self.write.zip(attempt.write) else {
            return Outcome::Failed(error);
        };
        if !matches!(error, AttemptError::Final(ClientError::Refused { .. })) {
            attempt.connection.forget_position();
        }
        let AttemptError::Final(ClientError::OutcomeUnknown { cause, .. }) = &error else {
            return Outcome::Failed(error);
        };
        match Box::pin(self.client.resolve(method, sent, self.deadline)).await {
            Ok(Some((responder, response))) => Outcome::Response(responder, response),
            Ok(None) => {
                let cause = format!("{cause}; {NO_EFFECT}");
                Outcome::Failed(AttemptError::retryable(FailureKind::Broken, cause))
            }
            Err(()) => Outcome::Failed(error),
        }
    }

    /// Records the error of an attempt, and follows its hints. Errors: this error, if it is final.
    fn record_error(&mut self, endpoint: &Arc<Endpoint>, error: AttemptError) -> Result<(), ClientError> {
        match error {
            AttemptError::Final(error) if error.api_error().is_some_and(is_unsupported) => {
                self.failures.retain(|old| old.endpoint != endpoint.address());
                self.unsupported = Some(error);
                Ok(())
            }
            AttemptError::Final(error) => Err(error),
            AttemptError::Retryable {
                kind,
                reason,
                cause,
                leader,
                pause,
            } => {
                let pool = &self.client.inner.pool;
                self.record_failure(endpoint, kind, reason, cause);
                if kind == FailureKind::NoLeader {
                    pool.forget_leader(endpoint);
                }
                if let Some(leader) = leader {
                    pool.set_leader(leader.id, &leader.endpoint);
                }
                self.pause = self.pause.max(pause);
                Ok(())
            }
        }
    }

    fn record_failure(
        &mut self,
        endpoint: &Endpoint,
        kind: FailureKind,
        reason: Option<Reason>,
        cause: String,
    ) {
        let failure = EndpointFailure {
            endpoint: endpoint.address().to_owned(),
            kind,
            reason,
            cause,
        };
        match self
            .failures
            .iter_mut()
            .find(|old| old.endpoint == failure.endpoint)
        {
            Some(old) => *old = failure,
            None => self.failures.push(failure),
        }
    }
}
