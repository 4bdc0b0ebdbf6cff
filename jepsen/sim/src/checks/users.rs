//! R26: no member denies a granted permission, and none allows a call after a revocation. A lagging member
//! may refuse a token that it does not know yet.
//!
//! All other clients are the user root. Each round adds a new user and a new role, so that a delayed request
//! of an earlier round cannot change them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::etcd::*;
use nezha_api::v1::auth_service_client::AuthServiceClient;
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::{Consistency, DeleteRequest, GetRequest, RotateKeyRequest};
use nezha_client::{Client, ClientError, ClientOptions};
use nezha_store::system::auth::ROOT;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};
use tonic::service::Interceptor;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::revisions::ABSENT_KEY;
use crate::env::net::{channel_to_machine, client_addr, dialer};
use crate::signals::Signals;

const PASSWORD: &str = "simulated";
/// The lowest cost of bcrypt, because a login takes real CPU time.
const BCRYPT_COST: u32 = 4;
/// Time limit of a call of the user, and of all calls of the administrator in one step.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds, in milliseconds.
const PAUSE_MS: Range<u64> = 50..500;

/// The ways to end the access of a token.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Revocation {
    RevokePermission,
    RevokeRole,
    DeleteRole,
    DeleteUser,
    ChangePassword,
    RotateKey,
}

/// Adds the user root, and switches authentication on. Needs a cluster without faults.
pub async fn enable(member: &str, slowdown: u32) -> Result<(), ClientError> {
    let defaults = ClientOptions::default();
    let options = ClientOptions {
        timeout: defaults.timeout * slowdown,
        attempt_timeout: defaults.attempt_timeout * slowdown,
        dialer: dialer(),
        ..defaults
    };
    let client = Client::connect([client_addr(member)], options)?;
    client.user_add(ROOT, None).await?;
    client.user_grant_role(ROOT, ROOT).await?;
    client.auth_enable().await.map(drop)
}

/// The calls of root about one user and the role of the same name, without retries.
struct Admin {
    client: AuthServiceClient<Channel>,
    name: String,
}

impl Admin {
    /// Adds the user with its permission, and returns its token.
    async fn grant(&mut self) -> Result<String, Status> {
        let client = &mut self.client;
        let name = || self.name.clone();
        let user = AuthUserAddRequest {
            name: name(),
            hashed_password: hash(PASSWORD),
            ..AuthUserAddRequest::default()
        };
        client.user_add(user).await?;
        client.role_add(AuthRoleAddRequest { name: name() }).await?;
        let perm = Some(Permission {
            perm_type: permission::Type::Readwrite.into(),
            key: ABSENT_KEY.into(),
            ..Permission::default()
        });
        client
            .role_grant_permission(AuthRoleGrantPermissionRequest { name: name(), perm })
            .await?;
        let user = name();
        let role = name();
        let password = PASSWORD.into();
        client
            .user_grant_role(AuthUserGrantRoleRequest { user, role })
            .await?;
        let login = client
            .authenticate(AuthenticateRequest {
                name: name(),
                password,
            })
            .await?;
        Ok(login.into_inner().token)
    }

    async fn revoke(&mut self, revocation: Revocation) -> Result<(), Status> {
        let client = &mut self.client;
        let name = self.name.clone();
        let role = self.name.clone();
        match revocation {
            Revocation::RevokePermission => {
                let (key, range_end) = (ABSENT_KEY.into(), "".into());
                let request = AuthRoleRevokePermissionRequest { role, key, range_end };
                client.role_revoke_permission(request).await.map(drop)
            }
            Revocation::RevokeRole => {
                let request = AuthUserRevokeRoleRequest { name, role };
                client.user_revoke_role(request).await.map(drop)
            }
            Revocation::DeleteRole => client.role_delete(AuthRoleDeleteRequest { role }).await.map(drop),
            Revocation::DeleteUser => client.user_delete(AuthUserDeleteRequest { name }).await.map(drop),
            Revocation::ChangePassword => {
                let request = AuthUserChangePasswordRequest {
                    name,
                    password: String::new(),
                    hashed_password: hash("another password"),
                };
                client.user_change_password(request).await.map(drop)
            }
            Revocation::RotateKey => client.rotate_key(RotateKeyRequest {}).await.map(drop),
        }
    }
}

fn hash(password: &str) -> String {
    BASE64_STANDARD.encode(bcrypt::hash(password, BCRYPT_COST).expect("the cost is valid"))
}

struct Token<'a>(&'a str);

impl Interceptor for Token<'_> {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let token = self.0.parse().expect("a token is ASCII");
        request.metadata_mut().insert("token", token);
        Ok(request)
    }
}

/// Deletes the key, or reads it linearizably. The error has the reason of a refusal.
async fn access(channel: Channel, token: &str, writes: bool, limit: Duration) -> Result<(), Option<Reason>> {
    let mut kv = KvServiceClient::with_interceptor(channel, Token(token));
    let call = async {
        if writes {
            let key = ABSENT_KEY.into();
            let precondition = None;
            return kv.delete(DeleteRequest { key, precondition }).await.map(drop);
        }
        let get = GetRequest {
            key: ABSENT_KEY.into(),
            consistency: Consistency::Linearizable.into(),
            ..GetRequest::default()
        };
        kv.get(get).await.map(drop)
    };
    let result = timeout(limit, call).await.or(Err(None))?;
    result.map_err(|status| ApiError::from_status(&status).reason)
}

/// Grants and revokes permissions until the clients stop, and uses them at all members.
///
/// Errors: a member has denied a granted permission, or has allowed a call after the revocation.
pub async fn check(
    members: Vec<String>,
    seed: u64,
    slowdown: u32,
    signals: Arc<Signals>,
) -> Result<(), String> {
    let limit = TIMEOUT * slowdown;
    let mut rng = StdRng::seed_from_u64(seed);
    let channels = Vec::from_iter(members.iter().map(|name| channel_to_machine(name)));
    for round in (0..).take_while(|_| !signals.stop.load(Ordering::Relaxed)) {
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        let mut admin = Admin {
            client: AuthServiceClient::new(channels[rng.random_range(0..channels.len())].clone()),
            name: format!("user{round}"),
        };
        let Ok(Ok(token)) = timeout(limit, admin.grant()).await else {
            continue;
        };
        let writes = rng.random();
        // All at once, because a member lags only for a moment.
        let access_all = || {
            futures::future::join_all(
                channels
                    .iter()
                    .map(|to| access(to.clone(), &token, writes, limit)),
            )
        };
        let violation = |member: usize, what: &str| {
            let name = &members[member];
            let time = turmoil::sim_elapsed().unwrap_or_default();
            Err(format!(
                "R26: {name} has {what} (user{round}, write: {writes}), at {time:.3?}"
            ))
        };
        let before = access_all().await;
        if let Some(member) = before
            .iter()
            .position(|result| *result == Err(Some(Reason::PermissionDenied)))
        {
            return violation(member, "denied a granted permission");
        }
        let revocation = *Revocation::value_variants()
            .choose(&mut rng)
            .expect("the list is not empty");
        if !matches!(timeout(limit, admin.revoke(revocation)).await, Ok(Ok(()))) {
            continue;
        }
        if let Some(member) = access_all().await.iter().position(Result::is_ok) {
            return violation(member, &format!("allowed a call after {revocation:?}"));
        }
        // Keeps the number of users and roles small.
        for cleanup in [Revocation::DeleteUser, Revocation::DeleteRole] {
            let _ = timeout(limit, admin.revoke(cleanup)).await;
        }
        signals
            .revocations
            .fetch_add(before.iter().any(Result::is_ok).into(), Ordering::Relaxed);
    }
    Ok(())
}
