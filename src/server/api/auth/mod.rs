//! Serves the user and role calls of both APIs.

mod passwords;

use std::sync::Arc;

use nezha_api::errors::{self, CallError};
use nezha_api::etcd::*;
use nezha_api::log::auth_change::Change;
use nezha_api::log::request::Request;
use nezha_api::log::{AuthChange, UserPassword};
use nezha_api::v1::{CanRequest, CanResponse, RotateKeyRequest, RotateKeyResponse};
use nezha_connection::memory::{Admitted, Reply};
use nezha_store::system::auth::{Action, AuthState, Caller, ROOT, User};
use nezha_store::txn::AuthError;
use nezha_store::{SystemCache, command};
use prost::Message;

use crate::api::proposer::Proposer;
use crate::gate::auth::Authorizer;
use crate::gate::call_context::CallContext;
use crate::gate::refusal::auth_error;
use crate::node_state::{MemberProofs, Readiness, Responder, TokenKeys};
pub use passwords::Passwords;

/// Implements `Auth` and `AuthService`.
pub struct AuthHandler {
    pub(super) responder: Arc<Responder>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) system: Arc<SystemCache>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) token_keys: Arc<TokenKeys>,
    pub(super) member_proofs: Arc<MemberProofs>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) passwords: Passwords,
}

/// Defines the handlers that propose `$change(request)`.
macro_rules! changes {
    ($($handler:ident($request:ty) -> $response:ident = $change:expr;)*) => {$(
        pub async fn $handler(&self, request: $request, call: CallContext) -> Result<$response, CallError> {
            let header = self.propose($change(request), call).await?;
            Ok($response { header })
        }
    )*};
}

fn find_user<'a>(state: &'a AuthState, name: &str) -> Result<&'a User, AuthError> {
    state.users.get(name).ok_or(AuthError::UserNotFound)
}

impl AuthHandler {
    changes! {
        disable(AuthDisableRequest) -> AuthDisableResponse = Change::Disable;
        user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse = Change::DeleteUser;
        user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse = Change::GrantRole;
        user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse = Change::RevokeRole;
        role_add(AuthRoleAddRequest) -> AuthRoleAddResponse = Change::AddRole;
        role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse = Change::DeleteRole;
        role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse =
            Change::GrantPermission;
        role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse =
            Change::RevokePermission;
    }

    pub async fn enable(
        &self,
        _: AuthEnableRequest,
        call: CallContext,
    ) -> Result<AuthEnableResponse, CallError> {
        let checked = self.member_proofs.check_enable();
        checked.map_err(|problem| errors::invalid_state(&self.responder.name, &problem, None))?;
        let header = self
            .propose(Change::Enable(self.token_keys.generate()), call)
            .await?;
        Ok(AuthEnableResponse { header })
    }

    pub async fn rotate_key(
        &self,
        _: RotateKeyRequest,
        call: CallContext,
    ) -> Result<RotateKeyResponse, CallError> {
        let key = self.token_keys.generate();
        let header = self.propose(Change::ReplaceTokenKey(key), call).await?;
        Ok(RotateKeyResponse { header })
    }

    pub async fn user_add(
        &self,
        request: AuthUserAddRequest,
        call: CallContext,
    ) -> Result<AuthUserAddResponse, CallError> {
        let name = request.name;
        let mut hash = None;
        if !request.options.unwrap_or_default().no_password {
            hash = Some(
                self.passwords
                    .hash(&name, request.password, &request.hashed_password, &call)
                    .await?,
            );
        }
        let header = self
            .propose(Change::AddUser(UserPassword { name, hash }), call)
            .await?;
        Ok(AuthUserAddResponse { header })
    }

    pub async fn user_change_password(
        &self,
        request: AuthUserChangePasswordRequest,
        call: CallContext,
    ) -> Result<AuthUserChangePasswordResponse, CallError> {
        let name = request.name;
        let hash = Some(
            self.passwords
                .hash(&name, request.password, &request.hashed_password, &call)
                .await?,
        );
        let header = self
            .propose(Change::ChangePassword(UserPassword { name, hash }), call)
            .await?;
        Ok(AuthUserChangePasswordResponse { header })
    }

    async fn propose(&self, change: Change, call: CallContext) -> Result<Option<ResponseHeader>, CallError> {
        let command = command::request_of(call.author(), Request::Auth(AuthChange { change: Some(change) }));
        let result = self.proposer.write(command, call).await?;
        Ok(Some(self.responder.etcd_header(result.revision)))
    }

    /// Checks a password, and returns a token. Writes no log entry.
    ///
    /// It also works without a leader, so that operators can diagnose an outage. The token has the revision
    /// at which the hash was read, so each member that has a newer password refuses it.
    pub async fn authenticate(
        &self,
        login: AuthenticateRequest,
        call: CallContext,
    ) -> Result<AuthenticateResponse, CallError> {
        let caught_up = self.authorizer.catch_up(&call).await;
        if caught_up.is_err() {
            self.readiness.check_may_authenticate()?;
        }
        let name = login.name.clone();
        let read = || {
            let state = self.system.auth().state();
            let user = state
                .users
                .get(&name)
                .map(|user| (user.id, user.password_hash.clone()));
            let key = state
                .settings
                .token_key
                .clone()
                .ok_or_else(|| auth_error(AuthError::Disabled))?;
            Ok::<_, CallError>((user.unwrap_or_default(), key, state.settings.revision))
        };
        let (verified, ..) = read()?;
        let is_correct = self
            .passwords
            .verify(login, verified.1.clone().unwrap_or_default(), &call)
            .await?;
        // The password or the key may have changed in the meantime.
        let (user, key, login_revision) = read()?;
        if !is_correct || user != verified {
            // A member that lags may not have this password yet.
            return caught_up.and(Err(auth_error(AuthError::LoginFailed)));
        }
        let caller = Caller {
            user_id: user.0,
            login_revision,
        };
        let header = Some(self.responder.local_etcd_header());
        let token = self.authorizer.tokens.issue(&key, caller);
        Ok(AuthenticateResponse { header, token })
    }

    pub async fn status(&self, _: AuthStatusRequest, call: CallContext) -> Reply<AuthStatusResponse> {
        self.read(call, |header, state| {
            let enabled = state.settings.enabled;
            let auth_revision = state.settings.revision;
            Ok(AuthStatusResponse {
                header,
                enabled,
                auth_revision,
            })
        })
        .await
    }

    pub async fn user_get(&self, get: AuthUserGetRequest, call: CallContext) -> Reply<AuthUserGetResponse> {
        self.read(call, |header, state| {
            let roles = find_user(state, &get.name)?.roles.clone();
            Ok(AuthUserGetResponse { header, roles })
        })
        .await
    }

    pub async fn user_list(&self, _: AuthUserListRequest, call: CallContext) -> Reply<AuthUserListResponse> {
        self.read(call, |header, state| {
            let users = state.users.keys().cloned().collect();
            Ok(AuthUserListResponse { header, users })
        })
        .await
    }

    pub async fn role_get(&self, get: AuthRoleGetRequest, call: CallContext) -> Reply<AuthRoleGetResponse> {
        self.read(call, |header, state| {
            let mut perm = state
                .roles
                .get(&get.role)
                .ok_or(AuthError::RoleNotFound)?
                .permissions
                .clone();
            if get.role == ROOT {
                perm = vec![Permission {
                    perm_type: permission::Type::Readwrite.into(),
                    key: "".into(),
                    range_end: "\0".into(),
                }];
            }
            Ok(AuthRoleGetResponse { header, perm })
        })
        .await
    }

    pub async fn role_list(&self, _: AuthRoleListRequest, call: CallContext) -> Reply<AuthRoleListResponse> {
        self.read(call, |header, state| {
            let roles = state.roles.keys().cloned().collect();
            Ok(AuthRoleListResponse { header, roles })
        })
        .await
    }

    pub async fn can(&self, can: CanRequest, call: CallContext) -> Reply<CanResponse> {
        super::kv::validate::key(&can.key)?;
        let action = if can.write { Action::Write } else { Action::Read };
        self.read(call, |header, state| {
            Ok(CanResponse {
                header,
                roles: state.roles_allowing(find_user(state, &can.user)?, action, &can.key),
                enabled: state.settings.enabled,
            })
        })
        .await
    }

    /// Reads users and roles linearizably.
    async fn read<A: Message>(
        &self,
        call: CallContext,
        read: impl FnOnce(Option<ResponseHeader>, &AuthState) -> Result<A, AuthError>,
    ) -> Reply<A> {
        let header = self
            .responder
            .etcd_header(self.readiness.wait_readable(false, &call).await?);
        // Waits while memory is low. The size is known only after the read.
        let permit = call.reserve(1).await?;
        let response = read(Some(header), &self.system.auth().state()).map_err(auth_error)?;
        permit.resize(response.encoded_len() as u64);
        Ok(Admitted(response, Some(permit)))
    }
}
