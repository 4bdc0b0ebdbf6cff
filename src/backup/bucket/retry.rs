//! Sends a request to S3 until it succeeds or the target counts as gone.
//!
//! `object_store` limits the whole duration of a request, which fails on a slow link, and during the minutes
//! that S3 may need to complete an upload. Here, only silence is limited:
//!
//! - While the body is being sent, the kernel watches the connection: reqwest sets `TCP_USER_TIMEOUT`.
//! - From then on, the response and each further piece of it must arrive within the timeout.
//! - The timeout doubles each time it expires, because a socket or a proxy may still hold much of the body.
//!   A part of an upload starts with twice the silence that the last part had, so that it is sent only once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::BodyExt;
use object_store::PutPayload;
use object_store::client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::retry::{RetryContext, RetryFailure, RetryPolicy};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::error::with_causes;

/// How long a request is retried. A signature is valid for 15 minutes, and credentials for at least five.
pub(crate) const RETRY_TIME: Duration = Duration::from_mins(3);
/// The same for a target that has never worked, or has been given up. Its settings are probably wrong.
const DOUBTFUL_RETRY_TIME: Duration = Duration::from_secs(20);
/// Bounds on the pause between two attempts.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The errors after which S3 asks for a retry, even if their status blames the client or is 200.
const TRANSIENT_CODES: [&str; 7] = [
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
];

/// An HTTP client that retries. It returns only complete responses, so that no later step can hang.
#[derive(Debug)]
pub(super) struct RetryingClient {
    /// Must have no timeout for a whole request.
    pub(super) inner: HttpClient,
    /// The longest silence in the first attempt.
    pub(super) timeout: Duration,
    /// Whether S3 has served a request since the last one was given up. Shared by the clients of a bucket.
    pub(super) has_worked: Arc<AtomicBool>,
    /// The time from the end of the last part of an upload to its response.
    pub(super) part_silence_ms: AtomicU64,
}

/// Why an attempt has failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("no response for {0:?} (AWS_TIMEOUT)")]
    Silence(Duration),
    #[error("{}", with_causes(.0))]
    Transport(#[from] HttpError),
    #[error("{0}")]
    Response(String),
}

#[async_trait::async_trait]
impl HttpService for RetryingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut time_left = if self.has_worked.load(Ordering::Relaxed) {
            RETRY_TIME
        } else if request.method() == "DELETE" {
            // Aborting a failed upload must not hold back its error.
            Duration::ZERO
        } else {
            DOUBTFUL_RETRY_TIME
        };
        let mut timeout = self.timeout;
        if is_part(&request) {
            let last_silence = Duration::from_millis(self.part_silence_ms.load(Ordering::Relaxed));
            timeout = timeout.max(2 * last_silence);
        }
        let mut pause = PAUSE_MIN;
        let mut result = self.attempt(request.clone(), timeout).await;
        loop {
            match result {
                Ok(response) => return Ok(response),
                Err(Failure::Transport(error)) if error.kind() == HttpErrorKind::InvalidRequest => {
                    return Err(error);
                }
                Err(failure) if time_left.is_zero() => return Err(self.give_up(&failure)),
                Err(Failure::Silence(_)) => timeout = timeout.saturating_mul(2),
                Err(_) => {}
            }
            sleep(pause).await;
            let started = Instant::now();
            result = self.attempt(request.clone(), timeout).await;
            // An attempt that has outlasted its timeout has made progress.
            time_left = time_left.saturating_sub(pause + started.elapsed().min(timeout));
            pause = PAUSE_MAX.min(2 * pause);
        }
    }
}

impl RetryingClient {
    async fn attempt(&self, request: HttpRequest, timeout: Duration) -> Result<HttpResponse, Failure> {
        let is_part = is_part(&request);
        // S3 sends the status 200 before it completes an upload, and then reports a failure in the body.
        let may_fail_late = request.method() == "POST";
        let (request, mut unsent) = track_body(request).await?;
        let mut sent_at = None;
        let silence = async {
            unsent.recv().await;
            sent_at = Some(Instant::now());
            sleep(timeout).await;
        };
        let (head, body) = tokio::select! {
            response = self.inner.execute(request) => response?.into_parts(),
            () = silence => return Err(Failure::Silence(timeout)),
        };
        if let Some(sent_at) = sent_at.filter(|_| is_part && head.status.is_success()) {
            let silence_ms = sent_at.elapsed().as_millis() as u64;
            self.part_silence_ms.store(silence_ms, Ordering::Relaxed);
        }
        let mut pieces = body.bytes_stream();
        let mut body = Vec::new();
        while let Some(piece) = tokio::time::timeout(timeout, pieces.try_next())
            .await
            .map_err(|_| Failure::Silence(timeout))??
        {
            body.extend_from_slice(&piece);
        }
        if !head.status.is_success() || may_fail_late {
            let text = String::from_utf8_lossy(&body);
            if is_transient(head.status.as_u16(), &text) {
                return Err(Failure::Response(format!("{} {}", head.status, text.trim())));
            }
        }
        self.has_worked.store(true, Ordering::Relaxed);
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    fn give_up(&self, failure: &Failure) -> HttpError {
        self.has_worked.store(false, Ordering::Relaxed);
        let text = format!(
            "still unavailable after retries: {failure}. Next: check the server, the network and the AWS_ \
             variables"
        );
        // `object_store` does not retry this kind.
        HttpError::new_boxed(HttpErrorKind::Unknown, text.into())
    }
}

/// Whether `request` sends a part of a multipart upload.
fn is_part(request: &HttpRequest) -> bool {
    let query = request.uri().query();
    query.is_some_and(|query| query.contains("partNumber="))
}

/// Whether an error response may turn into a success if the request is repeated.
fn is_transient(status: u16, body: &str) -> bool {
    let has_code = |code| body.contains(&format!("<Code>{code}</Code>"));
    matches!(status, 408 | 429 | 500 | 502..) || TRANSIENT_CODES.into_iter().any(has_code)
}

/// A piece of an upload. The connection drops it when it has written it to the socket.
struct UnsentPiece {
    bytes: Bytes,
    _unsent: mpsc::Sender<()>,
}

impl AsRef<[u8]> for UnsentPiece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns `request`, and a channel that closes when the data that it uploads has been sent.
async fn track_body(request: HttpRequest) -> Result<(HttpRequest, mpsc::Receiver<()>), HttpError> {
    let (sender, unsent) = mpsc::channel(1);
    // Only an upload has a body in pieces.
    if request.body().as_bytes().is_some() {
        return Ok((request, unsent));
    }
    let (head, body) = request.into_parts();
    let pieces: Vec<Bytes> = body.into_data_stream().try_collect().await?;
    let tracked = pieces.into_iter().map(|bytes| {
        Bytes::from_owner(UnsentPiece {
            bytes,
            _unsent: sender.clone(),
        })
    });
    let body = tracked.collect::<PutPayload>();
    Ok((HttpRequest::from_parts(head, body.into()), unsent))
}

/// Signs a part of an upload again if S3 refuses it. On a slow link, an attempt may outlast the signature or
/// the credentials, with which [`RetryingClient`] would repeat it.
#[derive(Debug)]
pub(crate) struct SignAgain;

#[async_trait::async_trait]
impl RetryPolicy for SignAgain {
    async fn retry(&self, context: RetryContext) -> bool {
        const ATTEMPTS_MAX: usize = 3;
        let is_refused = matches!(context.failure, RetryFailure::Status(status) if status.is_client_error());
        is_refused && context.attempt < ATTEMPTS_MAX
    }
}
