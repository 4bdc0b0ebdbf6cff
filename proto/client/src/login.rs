//! Password login. Each connection gets its own token, so that a call does not depend on any other member.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::codec::Method;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::etcd::{AuthMethods, AuthenticateRequest, AuthenticateResponse};
use nezha_api::v1::AuthServiceMethods;
use nezha_transport::MemberChannel;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;
use tonic::{Code, Status};

use crate::rpc::UnaryRequest;

/// The token that is sent while authentication is off. Once authentication is enabled, the server rejects it,
/// which triggers a login. With no token at all, calls would silently run as the client certificate's user.
const PLACEHOLDER_TOKEN: &str = "none";

/// After a password is rejected, calls fail with the same error for this long instead of logging in again.
const REJECTION_LIFETIME: Duration = Duration::from_secs(2);

/// A user name and password. The `Debug` output omits the password.
#[derive(Clone)]
pub struct Credentials(AuthenticateRequest);

impl Credentials {
    /// Creates the credentials of the user `name`.
    pub fn new(name: impl Into<String>, password: impl Into<String>) -> Credentials {
        Credentials(AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        })
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({:?}, ..)", self.0.name)
    }
}

/// The login state of one connection.
pub(crate) struct Login {
    credentials: Credentials,
    /// Sends no token.
    channel: MemberChannel,
    token: Arc<Mutex<HeaderValue>>,
    /// When the token was received; `None` if a login is necessary.
    logged_in_at: Mutex<Option<Instant>>,
    /// The last error. Locked during a login.
    failure: tokio::sync::Mutex<Option<LoginFailure>>,
}

struct LoginFailure {
    /// The error applies to calls that start up to this time.
    until: Instant,
    status: Status,
}

impl Login {
    /// Makes `channel` send the token of this login.
    pub(crate) fn new(credentials: Credentials, channel: &mut MemberChannel) -> Login {
        let login = Login {
            credentials,
            channel: channel.clone(),
            token: Arc::new(Mutex::new(HeaderValue::from_static(PLACEHOLDER_TOKEN))),
            logged_in_at: Mutex::default(),
            failure: tokio::sync::Mutex::default(),
        };
        channel.token = Some(login.token.clone());
        login
    }

    pub(crate) fn is_due(&self) -> bool {
        self.logged_in_at.lock().is_none()
    }

    /// Logs in if that is due. Concurrent callers share one login and its error.
    pub(crate) async fn run(&self, on_new_token: impl FnOnce()) -> Result<(), Status> {
        let started = Instant::now();
        let mut failure = self.failure.lock().await;
        match &*failure {
            _ if !self.is_due() => return Ok(()),
            Some(LoginFailure { until, status }) if started <= *until => return Err(status.clone()),
            _ => {}
        }
        let token = self.request_token().await.inspect_err(|status| {
            let lifetime = match status.code() {
                Code::Unauthenticated | Code::InvalidArgument => REJECTION_LIFETIME,
                _ => Duration::ZERO,
            };
            *failure = Some(LoginFailure {
                until: Instant::now() + lifetime,
                status: status.clone(),
            });
        })?;
        *self.token.lock() = token;
        on_new_token();
        *self.logged_in_at.lock() = Some(Instant::now());
        Ok(())
    }

    /// Returns whether `status` rejects the token of a request. If so, a login becomes due, unless one has
    /// finished since `sent_at`.
    pub(crate) fn expire(&self, status: &Status, sent_at: Instant) -> bool {
        // The errors of the etcd API have only a code.
        let is_rejected = status.code() == Code::Unauthenticated
            && ApiError::from_status(status).reason != Some(Reason::LoginFailed);
        self.logged_in_at
            .lock()
            .take_if(|at| is_rejected && *at <= sent_at);
        is_rejected
    }

    async fn request_token(&self) -> Result<HeaderValue, Status> {
        let send = |method: Method<_, _>| {
            UnaryRequest::new(method, self.credentials.0.clone()).send(&self.channel, None, None)
        };
        let result = match send(AuthServiceMethods::AUTHENTICATE).await {
            // The source of an import has only the etcd API.
            Err(status) if status.code() == Code::Unimplemented => send(AuthMethods::AUTHENTICATE).await,
            result => result,
        };
        let token = match result {
            Ok(response) => response.into_inner().downcast::<AuthenticateResponse>().token,
            // The code of AUTH_DISABLED.
            Err(status) if status.code() == Code::FailedPrecondition => PLACEHOLDER_TOKEN.to_owned(),
            Err(status) => return Err(status),
        };
        let mut token = HeaderValue::try_from(token).map_err(|_| Status::unknown("malformed token"))?;
        token.set_sensitive(true);
        Ok(token)
    }
}
