//! Identifies the caller of each call, checks its permissions, and records the call in the audit log.
//!
//! The store's `Auth::check` makes the decision. Permissions can change while a call runs, so an admitted
//! call holds an [`Authorization`] that repeats the check after a read and during a stream. For writes, apply
//! repeats it.

mod audit;
mod tokens;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use nezha_api::errors::{self, CallError};
use nezha_config::AuthOptions;
use nezha_connection::memory::Account;
use nezha_raft::PeerIdentity;
use nezha_store::StoreReader;
use nezha_store::system::auth::{Action, Auth, AuthState, Caller, RequiredPermission};
use nezha_store::txn::{AuthError, CommandError, Refusal};
use tokio::time::Instant;
use tonic::Code;
use tonic::codegen::http::HeaderMap;

use super::any_method::AnyRequest;
use super::call_context::{CallContext, Origin, token_of, token_text};
use super::methods::Access;
use super::refusal::auth_error;
use crate::logging::audit::AuditLog;
use crate::node_state::Readiness;
use audit::AuditRecord;
use tokens::{Claims, Tokens};

/// Checks the calls of one member.
pub struct Authorizer {
    readiness: Arc<Readiness>,
    store: Arc<StoreReader>,
    pub(crate) tokens: Tokens,
    pub audit_log: Option<AuditLog>,
    audits_writes: bool,
    allows_anonymous_status: bool,
    /// Whether this member has started without keys, or before it had applied its own addition.
    started_new: bool,
}

/// Returns the user whose name is in the certificate of a connection.
fn certificate_user(state: &AuthState, account: &Account) -> Caller {
    let user = state.users.get(&account.name);
    user.map_or(Caller::ANONYMOUS, |user| Caller::without_login(user.id))
}

/// Returns the last valid caller on a connection.
fn caller_of(account: &Account) -> Caller {
    Caller {
        user_id: account.user(),
        login_revision: account.login_revision.load(Ordering::Relaxed),
    }
}

impl Authorizer {
    /// Creates the authorizer of the member with `identity`.
    pub(crate) fn new(
        readiness: Arc<Readiness>,
        store: Arc<StoreReader>,
        identity: Arc<PeerIdentity>,
        options: &AuthOptions,
        audit_log: Option<AuditLog>,
    ) -> Self {
        let state = store.index().state();
        Self {
            started_new: state.revision == 1 || state.max_node_id < identity.node_id,
            tokens: Tokens::new(options, identity),
            allows_anonymous_status: options.allow_anonymous_status,
            readiness,
            store,
            audit_log,
            audits_writes: options.audit_writes,
        }
    }

    fn auth(&self) -> &Auth {
        self.store.system().auth()
    }

    /// Whether this member is new and has not caught up, so that the cluster may have users that it lacks.
    pub(crate) fn are_users_unknown(&self) -> bool {
        self.started_new && !self.readiness.was_ready() && !self.auth().is_enabled()
    }

    /// Sets the user of a new connection, so that its first request already uses the memory of this user.
    /// Removes a user whose login has become invalid.
    pub(crate) fn identify_connection(&self, account: &Account, headers: &HeaderMap) {
        if !self.auth().is_enabled() {
            return;
        }
        let state = self.auth().state();
        if state.user(caller_of(account)).is_ok() {
            return;
        }
        account.user_id.store(0, Ordering::Relaxed);
        let caller = match token_of(headers) {
            Some(token) => self
                .tokens
                .verify(&state.settings, token_text(&token))
                .unwrap_or_default(),
            None => certificate_user(&state, account),
        };
        drop(state);
        self.set_user(account, caller);
    }

    /// Counts the memory and the connection of `account` for the user of `caller`. A token with a valid
    /// signature may be from before a change of the password, and must not use the share of this user.
    fn set_user(&self, account: &Account, caller: Caller) {
        if caller_of(account) != caller && self.auth().state().user(caller).is_ok() {
            account
                .login_revision
                .store(caller.login_revision, Ordering::Relaxed);
            account.user_id.store(caller.user_id, Ordering::Relaxed);
        }
    }

    /// Sets the caller of `call`, and checks its permissions. This member may lag, so it catches up before it
    /// refuses a call, and before it allows one that needs the role `root`: apply checks only some of these.
    /// If it cannot catch up, it allows no call that changes this member.
    ///
    /// Errors: USER_REQUIRED, INVALID_TOKEN, PERMISSION_DENIED; those of [`Authorizer::catch_up`].
    pub(crate) async fn authorize(
        self: &Arc<Self>,
        request: AnyRequest<'_>,
        call: &mut CallContext,
    ) -> Result<Authorization, CallError> {
        if let Some(authorization) = self.try_authorize(request, call) {
            return Ok(authorization);
        }
        // Boxed, so that the future of other calls stays small.
        let caught_up = Box::pin(async {
            // Records a refusal even if the client cancels the call during the wait.
            let mut attempt = self.prepare(request, call);
            attempt.refusal = attempt.check().err();
            attempt.start_record(request, call);
            // A marked member serves no reads, but root must be able to clear its mark.
            let caught_up = if request.method.changes_member(request.message) {
                self.wait_acknowledged(call).await
            } else {
                self.catch_up(call).await
            };
            attempt.record = None;
            caught_up
        })
        .await;
        let mut authorization = self.prepare(request, call);
        // Before the check, because the users may arrive at any time. Apply checks the calls in the log.
        let needs_leader = request.method.changes_member(request.message)
            || self.are_users_unknown() && !authorization.is_leader_write;
        let is_undecided = needs_leader && authorization.requires_root();
        let checked = authorization.check();
        authorization.start_record(request, call);
        authorization.refusal = checked.err();
        match (checked, caught_up) {
            (Err(AuthError::PermissionDenied), Err(error)) => Err(error),
            (Err(error @ AuthError::InvalidToken), Err(_)) => {
                self.readiness.check_may_authenticate()?;
                Err(auth_error(error))
            }
            (Err(error), _) => Err(auth_error(error)),
            (Ok(()), Err(error)) if is_undecided => authorization.finish(Err(error)),
            (Ok(()), _) => Ok(authorization),
        }
    }

    /// Like [`Authorizer::authorize`], but returns `None` instead of waiting or refusing.
    pub(crate) fn try_authorize(
        self: &Arc<Self>,
        request: AnyRequest<'_>,
        call: &mut CallContext,
    ) -> Option<Authorization> {
        let mut authorization = self.prepare(request, call);
        let is_newer = |claims: Claims| claims.caller.login_revision > self.auth().state().settings.revision;
        if authorization.requires_root()
            && !(self.readiness.is_ready() && self.auth().state().users.is_empty())
            || call.token().and_then(tokens::claims).is_some_and(is_newer)
        {
            return None;
        }
        authorization.check().ok()?;
        authorization.start_record(request, call);
        Some(authorization)
    }

    /// Waits until this member has applied all acknowledged changes. Errors: those of a linearizable read.
    pub(crate) async fn catch_up(&self, call: &CallContext) -> Result<(), CallError> {
        self.readiness.check_has_keys()?;
        self.wait_acknowledged(call).await
    }

    async fn wait_acknowledged(&self, call: &CallContext) -> Result<(), CallError> {
        let mut call = call.clone();
        let now = Instant::now();
        let remaining = call.deadline.saturating_duration_since(now);
        call.deadline = now + self.readiness.raft.timing().auth_wait(remaining);
        self.readiness.wait_acknowledged(&call).await.map(drop)
    }

    /// Identifies the caller, and returns an authorization that is not checked yet.
    fn prepare(self: &Arc<Self>, request: AnyRequest<'_>, call: &mut CallContext) -> Authorization {
        if let Some(token) = call.token() {
            let caller = self.tokens.verify(&self.auth().state().settings, token);
            call.caller = caller.unwrap_or(Caller::INVALID);
            // The later operations of this call do not depend on the expiry of the token.
            call.token.take_if(|_| caller.is_some());
        } else if call.caller == Caller::ANONYMOUS && !call.account.name.is_empty() {
            call.caller = certificate_user(&self.auth().state(), &call.account);
        }
        self.set_user(&call.account, call.caller);
        let is_open = self.allows_anonymous_status && request.method.row().is_status;
        Authorization {
            authorizer: self.clone(),
            account: call.account.clone(),
            caller: call.caller,
            required_permissions: if is_open {
                vec![RequiredPermission::Nothing]
            } else {
                request.method.required_permissions(request.message)
            },
            revocations: 0,
            is_leader_write: request.access() == Access::LeaderWrite,
            refusal: None,
            record: None,
        }
    }
}

/// The permission of one call or watch to run.
pub struct Authorization {
    authorizer: Arc<Authorizer>,
    account: Account,
    caller: Caller,
    required_permissions: Vec<RequiredPermission>,
    /// [`Auth::revocations`] before the last successful check.
    revocations: u64,
    is_leader_write: bool,
    /// Recorded when the authorization is dropped.
    refusal: Option<AuthError>,
    /// Only on the member that the client has called, if it has an audit log.
    record: Option<Box<AuditRecord>>,
}

impl Authorization {
    fn requires_root(&self) -> bool {
        matches!(self.required_permissions[..], [RequiredPermission::Root]) && self.caller != Caller::MEMBER
    }

    fn check(&mut self) -> Result<(), AuthError> {
        let auth = self.authorizer.auth();
        let revocations = auth.revocations();
        match auth.check(self.caller, &self.required_permissions, None) {
            Ok(()) => self.revocations = revocations,
            Err(CommandError::Refused(Refusal::Auth(error))) => return Err(error),
            Err(error) => unreachable!("a check without leases reads no index: {error:?}"),
        }
        Ok(())
    }

    /// Checks the permissions again if any were revoked. Errors: as [`Authorizer::authorize`].
    pub(crate) fn recheck(&mut self) -> Result<(), CallError> {
        if self.revocations == self.authorizer.auth().revocations() {
            return Ok(());
        }
        // The user may be newer than the call.
        if self.caller == Caller::ANONYMOUS {
            self.caller = certificate_user(&self.authorizer.auth().state(), &self.account);
        }
        self.check()
            .map_err(auth_error)
            .inspect_err(|error| self.record(Some(error)))
    }

    /// Waits until the caller has lost a permission that the call needs, and returns the error.
    pub async fn revoked(&mut self) -> CallError {
        loop {
            self.authorizer.auth().wait_revocation(self.revocations).await;
            if let Err(error) = self.recheck() {
                return error;
            }
        }
    }

    /// Records the result of the call, and returns it. A read is checked again, because it may have waited
    /// for its read index or for memory, and may then have seen writes that follow a revocation.
    pub(crate) fn finish<T>(&mut self, result: Result<T, CallError>) -> Result<T, CallError> {
        let writes = |permission: &RequiredPermission| {
            matches!(permission, RequiredPermission::Keys(Action::Write, _))
        };
        if !self.is_leader_write && !self.required_permissions.iter().any(writes) {
            self.recheck()?;
        }
        self.record(result.as_ref().err());
        result
    }

    fn start_record(&mut self, request: AnyRequest<'_>, call: &CallContext) {
        if self.authorizer.audit_log.is_some() && call.origin == Origin::Client {
            let user = self.authorizer.auth().state().name(self.caller).cloned();
            let is_due = self.is_leader_write && self.authorizer.audits_writes;
            let path = request.method.row().path(call.dialect);
            let user = user.unwrap_or_default();
            let user_id = if self.caller == Caller::INVALID {
                0
            } else {
                self.caller.user_id
            };
            self.record = Some(Box::new(AuditRecord::new(
                path,
                &user,
                user_id,
                request.method.debug(request.message),
                &self.required_permissions,
                is_due,
            )));
            if self.is_leader_write {
                self.required_permissions
                    .iter_mut()
                    .for_each(RequiredPermission::copy_keys);
            }
        } else if self.is_leader_write {
            // The keys would keep the values of the request in memory.
            self.required_permissions = Vec::new();
        }
    }

    /// Writes the line of the call to the audit log, if it needs one.
    fn record(&mut self, error: Option<&CallError>) {
        if let (Some(record), Some(log)) = (&mut self.record, &self.authorizer.audit_log) {
            record.write(log, &self.account, &self.required_permissions, error);
        }
    }
}

impl Drop for Authorization {
    /// A client must not hide a call by canceling it.
    fn drop(&mut self) {
        if let Some(error) = self.refusal.filter(|_| self.record.is_some()) {
            // The line has space for only a few ranges, so allowed ones must not displace the others.
            let auth = self.authorizer.auth();
            let caller = self.caller;
            self.required_permissions.retain(|permission| {
                auth.check(caller, std::slice::from_ref(permission), None)
                    .is_err()
            });
            self.record(Some(&auth_error(error)));
        } else if self.record.as_ref().is_some_and(|record| record.is_due) {
            self.record(Some(&errors::plain(Code::Cancelled, "")));
        }
    }
}
