//! What every call goes through: connecting, logging in, and finding out what became of an unanswered write.

mod attempts;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use nezha_api::codec::{AnyMessage, Method, decode};
use nezha_api::errors::is_timeout;
use nezha_api::v1::{
    ClusterServiceMethods, MemberListRequest, MemberListResponse, OutcomeServiceMethods, ResolveRequest,
    ResolveResponse, ResponseHeader,
};
use prost::Message;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::connection::{Connection, PointRequest};
use super::endpoint::{Endpoint, OpenConnection};
use super::retry::{AttemptError, classify, needs_new_connection};
pub(crate) use super::retry::{CallKind, is_redirected_read};
use super::rpc::{Resolvable, UnaryRequest};
use super::write_ids::SentWrite;
use super::{Client, ClientError, FailureKind};

/// Most retries of one call after the server has rejected its token.
pub(crate) const TOKEN_RETRIES_MAX: u32 = 3;

/// An attempt that is ready to send its request.
struct PreparedAttempt<'a> {
    endpoint: &'a Arc<Endpoint>,
    connection: Arc<Connection>,
    /// Identifies `connection` among those of `endpoint`.
    generation: u64,
    /// `None` unless the call is a write, and both its method and the cluster have write ids.
    write: Option<SentWrite>,
}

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

    /// As [`Client::call_unary`], for responses whose header names the leader.
    pub(crate) async fn call_kv<Q: Message + 'static, A: Message + Default + Clone + HasHeader + 'static>(
        &self,
        kind: CallKind,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<(ResponseHeader, A), ClientError> {
        let request = UnaryRequest::new(method, request);
        let write = (kind == CallKind::Write).then(|| request.resolvable());
        let (endpoint, response) = self.call_any(kind, request, write, None).await?;
        let mut response = response.downcast();
        Ok((self.take_header(&endpoint, &mut response)?, response))
    }

    /// As [`Client::call_kv`], for methods whose writes have no ids.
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
        write: Resolvable<T>,
        sent: SentWrite,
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

    /// Connects to `endpoint`, and creates an id for a write of `write_bytes` bytes. `timeout` applies to
    /// each request that this takes.
    async fn prepare<'a>(
        &self,
        endpoint: &'a Arc<Endpoint>,
        write_bytes: Option<usize>,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<PreparedAttempt<'a>, AttemptError> {
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let mut token_retries = 0..TOKEN_RETRIES_MAX;
        loop {
            let OpenConnection {
                connection,
                generation,
            } = self
                .connect_and_log_in(endpoint, remaining(), timeout, deadline)
                .await?;
            if self.options.sync_interval.is_some() && !self.inner.pool.knows_cluster_id() {
                let timeout = timeout.min(remaining());
                if let Err(status) = Box::pin(self.discover(&connection, timeout)).await {
                    return Err(unsent_error(endpoint, generation, &status, timeout).await);
                }
            }
            let prepared = |connection, write| PreparedAttempt {
                endpoint,
                connection,
                generation,
                write,
            };
            let Some(bytes) = write_bytes else {
                return Ok(prepared(connection, None));
            };
            let sent_at = Instant::now();
            let timeout = timeout.min(remaining());
            match self
                .inner
                .write_ids
                .next(&connection, bytes, timeout, self.options.deadline)
                .await
            {
                Ok(sent) => return Ok(prepared(connection, Some(sent))),
                Err(status)
                    if connection.expire_login(&status, sent_at) && token_retries.next().is_some() => {}
                Err(status) => return Err(unsent_error(endpoint, generation, &status, timeout).await),
            }
        }
    }

    /// Learns the members that the one at `connection` knows. Errors: it does not respond.
    async fn discover(&self, connection: &Connection, timeout: Duration) -> Result<(), Status> {
        let pool = &self.inner.pool;
        let asking = connection.discovered.get_or_try_init(|| async {
            let request = MemberListRequest { local: true };
            let request = UnaryRequest::new(ClusterServiceMethods::MEMBER_LIST, request);
            match request.send(&connection.channel, None, None).await {
                // After the first call, the client gets the leader's list, which this one must not replace.
                Ok(response) if !pool.knows_cluster_id() => {
                    pool.set_members(&response.into_inner().downcast::<MemberListResponse>().members);
                }
                Err(status) if needs_new_connection(&status) => return Err(status),
                // If the member refuses, the call itself reports why.
                _ => {}
            }
            Ok(())
        });
        let asked = connection.wait(timeout, self.options.deadline, asking).await;
        asked
            .unwrap_or_else(|| Err(Status::deadline_exceeded("")))
            .copied()
    }

    /// Connects to `endpoint`, and logs in if that is due. `remaining` is the time until `deadline`.
    pub(crate) async fn connect_and_log_in(
        &self,
        endpoint: &Arc<Endpoint>,
        remaining: Duration,
        login_timeout: Duration,
        deadline: Instant,
    ) -> Result<OpenConnection, AttemptError> {
        let options = &self.options;
        let connected = endpoint.connect(options.connect_timeout.min(remaining)).await;
        let open = connected.map_err(|cause| AttemptError::retryable(FailureKind::Unreachable, cause))?;
        let connection = &open.connection;
        if let Some(login) = connection.login.as_ref().filter(|login| login.is_due()) {
            let timeout = login_timeout.min(deadline.saturating_duration_since(Instant::now()));
            // A pipeline keeps the token with which it was opened. The box keeps the futures of calls small.
            let running = Box::pin(login.run(|| connection.replace_pipeline()));
            let result = connection.wait(timeout, options.deadline, running).await;
            if let Err(status) = result.unwrap_or_else(|| Err(Status::deadline_exceeded(""))) {
                return Err(unsent_error(endpoint, open.generation, &status, timeout).await);
            }
        }
        Ok(open)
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
                .set_leader(header.leader_id, &header.leader_endpoint);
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

/// Returns a random delay between zero and `base * 2^round`, at most `max`.
pub(crate) fn full_jitter(base: Duration, max: Duration, round: u32) -> Duration {
    let bound = base.saturating_mul(1 << round.min(16)).min(max);
    bound.mul_f64(rand::random::<f64>())
}
