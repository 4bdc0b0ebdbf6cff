//! Applies the changes of users and roles.

use nezha_api::etcd::Permission;
use nezha_api::etcd::permission::Type;
use nezha_api::log::auth_change::Change;

use super::rows::{NAME_BYTES_MAX, ROOT, Role, User};
use super::state::AuthState;
use crate::system::row::{SystemBatch, SystemRow};
use crate::txn::AuthError::{self, Invalid};
use crate::txn::key_range;

/// Maximum size of a user or a role, in bytes. Each change writes the whole row.
pub(super) const ROW_BYTES_MAX: usize = 1 << 20;

/// Writes the rows that `change` changes, or none. Needs its own batch, because it reads `state`.
pub(crate) fn apply(state: &AuthState, rows: &mut SystemBatch<'_>, change: &Change) -> Result<(), AuthError> {
    let mut settings = state.settings.clone();
    settings.revision += 1;
    let user = |name: &String| state.users.get(name).cloned().ok_or(AuthError::UserNotFound);
    let role = |name: &String| state.roles.get(name).cloned().ok_or(AuthError::RoleNotFound);
    let protect_root = |is_root: bool| {
        let text =
            "invalid auth management; the user root must keep the role root while authentication is on";
        require(!(is_root && state.settings.enabled), Invalid(text))
    };
    match change {
        Change::Enable(_) if settings.enabled => return Ok(()),
        Change::Enable(token_key) => {
            let root = state.users.get(ROOT).ok_or(AuthError::RootMissing)?;
            require(
                root.roles.iter().any(|role| role == ROOT),
                AuthError::RootLacksRole,
            )?;
            (settings.enabled, settings.token_key) = (true, Some(token_key.clone()));
            settings.enabled_revision = settings.revision;
        }
        Change::ReplaceTokenKey(token_key) => {
            if token_key.is_private {
                require(settings.enabled, AuthError::Disabled)?;
                settings.enabled_revision = settings.revision;
            }
            settings.token_key = Some(token_key.clone());
        }
        Change::Disable(_) if !settings.enabled => return Ok(()),
        Change::Disable(_) => (settings.enabled, settings.token_key) = (false, None),
        Change::AddUser(add) => {
            require(!add.name.is_empty(), Invalid("user name is empty"))?;
            require(!state.users.contains_key(&add.name), AuthError::UserExists)?;
            let user = User {
                id: settings.revision,
                password_hash: add.hash.clone(),
                password_revision: settings.revision,
                roles: Vec::new(),
            };
            put(rows, &add.name, user)?;
        }
        Change::ChangePassword(change) => {
            let mut user = user(&change.name)?;
            let text = "invalid auth management; this user was added without a password, and cannot have one";
            require(user.password_hash.is_some(), Invalid(text))?;
            (user.password_hash, user.password_revision) = (change.hash.clone(), settings.revision);
            put(rows, &change.name, user)?;
        }
        Change::DeleteUser(delete) => {
            protect_root(delete.name == ROOT)?;
            user(&delete.name)?;
            rows.set::<User>(delete.name.as_bytes(), None);
        }
        Change::GrantRole(grant) => {
            let mut user = user(&grant.user)?;
            require(
                grant.role == ROOT || state.roles.contains_key(&grant.role),
                AuthError::RoleNotFound,
            )?;
            let Err(position) = user.roles.binary_search(&grant.role) else {
                return Ok(());
            };
            user.roles.insert(position, grant.role.clone());
            put(rows, &grant.user, user)?;
        }
        Change::RevokeRole(revoke) => {
            protect_root(revoke.name == ROOT && revoke.role == ROOT)?;
            let user = without_role(&user(&revoke.name)?, &revoke.role);
            put(rows, &revoke.name, user.ok_or(AuthError::RoleNotGranted)?)?;
        }
        Change::AddRole(add) => {
            require(!add.name.is_empty(), Invalid("role name is empty"))?;
            require(!state.roles.contains_key(&add.name), AuthError::RoleExists)?;
            put(rows, &add.name, Role::default())?;
        }
        Change::DeleteRole(delete) => {
            protect_root(delete.role == ROOT)?;
            role(&delete.role)?;
            rows.set::<Role>(delete.role.as_bytes(), None);
            for (name, user) in &state.users {
                if let Some(user) = without_role(user, &delete.role) {
                    rows.set(name.as_bytes(), Some(user));
                }
            }
        }
        Change::GrantPermission(grant) => {
            let permission = validate(grant.perm.clone())?;
            let mut role = role(&grant.name)?;
            match role.find(&permission.key, &permission.range_end) {
                Ok(position) => role.permissions[position] = permission,
                Err(position) => role.permissions.insert(position, permission),
            }
            put(rows, &grant.name, role)?;
        }
        Change::RevokePermission(revoke) => {
            let mut role = role(&revoke.role)?;
            let position = role.find(&revoke.key, &revoke.range_end);
            role.permissions
                .remove(position.or(Err(AuthError::PermissionNotGranted))?);
            put(rows, &revoke.role, role)?;
        }
    }
    rows.set(b"", Some(settings));
    Ok(())
}

fn require(condition: bool, error: AuthError) -> Result<(), AuthError> {
    condition.then_some(()).ok_or(error)
}

fn put(rows: &mut SystemBatch<'_>, name: &str, row: impl SystemRow) -> Result<(), AuthError> {
    require(
        name.len() <= NAME_BYTES_MAX,
        Invalid("name too long: limit 255 bytes"),
    )?;
    let text = "user or role too large: limit 1 MiB; grant prefixes instead of single keys";
    require(row.encoded_len() <= ROW_BYTES_MAX, Invalid(text))?;
    rows.set(name.as_bytes(), Some(row));
    Ok(())
}

/// Returns a copy of `user` without `role`; `None` if it does not have this role.
fn without_role(user: &User, role: &String) -> Option<User> {
    let position = user.roles.binary_search(role).ok()?;
    let mut user = user.clone();
    user.roles.remove(position);
    Some(user)
}

pub(super) fn validate(permission: Option<Permission>) -> Result<Permission, AuthError> {
    let permission = permission.ok_or(Invalid("permission not given"))?;
    let Permission { key, range_end, .. } = &permission;
    let has_keys = !key.is_empty() && key_range(key, range_end).contains(key);
    let text = "invalid auth management; a permission needs a known type, a key, and an end above this key";
    require(
        has_keys && Type::try_from(permission.perm_type).is_ok(),
        Invalid(text),
    )?;
    Ok(permission)
}
