//! Adds the users and roles of an import.

use nezha_api::etcd::Permission;
use nezha_api::etcd::permission::Type;
use nezha_api::log::{Secret, TokenKey};
use nezha_api::v1::{ImportRequest, ImportUser};
use prost::Message;

use super::change::{ROW_BYTES_MAX, validate};
use super::rows::{NAME_BYTES_MAX, ROOT, Role, User};
use super::state::AuthState;
use crate::system::row::SystemBatch;

/// Checks the users and roles of an import before the leader proposes them. The error is for the client.
pub fn check_import(request: &ImportRequest) -> Result<(), String> {
    let users = request.users.iter().map(|user| (&user.name, user.encoded_len()));
    let roles = request.roles.iter().map(|role| (&role.name, role.encoded_len()));
    for (name, bytes) in users.chain(roles) {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || bytes > ROW_BYTES_MAX {
            return Err(format!(
                "the user or role \"{name:.64}\" exceeds a limit: 1 to {NAME_BYTES_MAX} bytes for its name, \
                 and 1 MiB in total; change it in the source"
            ));
        }
    }
    if request.enable_auth {
        let has_role = |user: &ImportUser| user.roles.iter().any(|role| role == ROOT);
        if !request
            .users
            .iter()
            .rfind(|user| user.name == ROOT)
            .is_some_and(has_role)
        {
            return Err("authentication needs the user root with the role root".to_owned());
        }
    }
    Ok(())
}

/// Whether no user gains a permission by the users and roles of `request`.
pub(crate) fn may_import(state: &AuthState, request: &ImportRequest) -> bool {
    if request.users.is_empty() && request.roles.is_empty() {
        return true;
    }
    let has_only_root = state
        .users
        .keys()
        .chain(state.roles.keys())
        .all(|name| name == ROOT);
    // Each client can add an administrator to a source without authentication.
    has_only_root && (request.enable_auth || !state.settings.enabled)
}

/// Writes the users and roles of `request`. Needs its own batch, because it reads `state`.
pub(crate) fn import(
    state: &AuthState,
    rows: &mut SystemBatch<'_>,
    request: &ImportRequest,
    token_key: Option<&TokenKey>,
) {
    let mut settings = state.settings.clone();
    for role in &request.roles {
        settings.revision += 1;
        let permissions = normalize(&role.permissions);
        rows.set(role.name.as_bytes(), Some(Role { permissions }));
    }
    for user in &request.users {
        settings.revision += 1;
        let mut row = User {
            id: settings.revision,
            password_hash: user.password_hash.clone().map(|bytes| Secret { bytes }),
            password_revision: settings.revision,
            roles: user.roles.clone(),
        };
        row.roles.sort();
        row.roles.dedup();
        rows.set(user.name.as_bytes(), Some(row));
    }
    if request.enable_auth && !settings.enabled {
        settings.revision += 1;
        settings.enabled = true;
        settings.token_key = token_key.cloned();
        settings.enabled_revision = settings.revision;
    }
    rows.set(b"", Some(settings));
}

/// Sorts permissions. etcd may store one range several times, and ranges that contain no key.
fn normalize(permissions: &[Permission]) -> Vec<Permission> {
    let valid = permissions
        .iter()
        .filter_map(|granted| validate(Some(granted.clone())).ok());
    let mut sorted = Vec::from_iter(valid);
    sorted.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
    sorted.dedup_by(|next, kept| {
        let is_same = next.key == kept.key && next.range_end == kept.range_end;
        if is_same && next.perm_type != kept.perm_type {
            kept.set_perm_type(Type::Readwrite);
        }
        is_same
    });
    sorted
}
