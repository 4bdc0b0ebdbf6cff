//! Hashes and verifies passwords with bcrypt, and limits the CPU time and the guesses that a client gets.
//!
//! A login waits in four queues: of its connection, of its user name on its host, of its host, and of the
//! threads. A failure keeps the first two for [`FAILURE_DELAY`]. A cached password skips the last two. So a
//! client that guesses delays the same user on the same host, but cannot lock it out on other hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine};
use nezha_api::errors;
use nezha_api::etcd::AuthenticateRequest;
use nezha_api::log::Secret;
use nezha_store::system::auth::NAME_BYTES_MAX;
use nezha_store::txn::AuthError;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::server::api::keyed_mutex::KeyedMutex;
use crate::server::gate::call_context::CallContext;
use crate::server::gate::refusal::auth_status;
use crate::server::memory::ClientId;

/// Cost of new hashes, as in etcd: about 60 ms. Each step doubles the time.
const COST: u32 = 10;
const COST_MAX: u32 = 14;
/// bcrypt ignores further bytes.
const PASSWORD_BYTES_MAX: usize = 72;
/// A shorter password causes a warning.
const PASSWORD_BYTES_MIN: usize = 8;
const FAILURE_DELAY: Duration = Duration::from_millis(500);
/// Maximum time in the queues.
const QUEUE_WAIT: Duration = Duration::from_secs(5);
/// bcrypt uses at most 1/n of the cores, and at least one.
const CORES_PER_THREAD: usize = 4;

pub(super) struct Passwords {
    node: String,
    connections: KeyedMutex<ClientId>,
    names: KeyedMutex<String>,
    hosts: KeyedMutex<String>,
    threads: Arc<Semaphore>,
    /// For each user name, the HMAC of the hash and the password of its last successful login.
    verified: Mutex<BTreeMap<String, hmac::Tag>>,
    /// Exists only in the memory of this process.
    cache_key: hmac::Key,
}

/// Holds locks, and releases them [`FAILURE_DELAY`] after it is dropped. A client could otherwise test
/// passwords against the cache, and cancel each login that does not succeed at once.
struct DelayedRelease(Option<[tokio::sync::OwnedMutexGuard<()>; 2]>);

impl Drop for DelayedRelease {
    fn drop(&mut self) {
        if let Some(locks) = self.0.take() {
            tokio::spawn(async move {
                sleep(FAILURE_DELAY).await;
                drop(locks);
            });
        }
    }
}

/// Returns `host`, or its /64 network if it has IPv6, because one machine can use all these addresses.
fn network(host: &str) -> String {
    match host
        .trim_matches(['[', ']'])
        .parse()
        .map(|ip: IpAddr| ip.to_canonical())
    {
        Ok(IpAddr::V6(ip)) => format!("{:x}", ip.to_bits() >> 64),
        _ => host.to_owned(),
    }
}

fn invalid(text: &'static str) -> Status {
    auth_status(AuthError::Invalid(text))
}

fn decode_hash(base64: &str) -> Option<String> {
    let hash = String::from_utf8(BASE64_STANDARD.decode(base64).ok()?).ok()?;
    (4..=COST_MAX)
        .contains(&hash.parse::<bcrypt::HashParts>().ok()?.get_cost())
        .then_some(hash)
}

/// Blocking. Takes the same time without a valid hash, so that it does not show which users exist.
fn is_correct(password: &str, hash: &Secret) -> bool {
    let Ok(is_equal) = bcrypt::verify(password, str::from_utf8(&hash.bytes).unwrap_or_default()) else {
        std::hint::black_box(bcrypt::hash(password, COST).ok());
        return false;
    };
    is_equal && (1..=PASSWORD_BYTES_MAX).contains(&password.len())
}

impl Passwords {
    pub(super) fn new(node: &str) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            node: node.to_owned(),
            connections: KeyedMutex::default(),
            names: KeyedMutex::default(),
            hosts: KeyedMutex::default(),
            threads: Arc::new(Semaphore::new((cores / CORES_PER_THREAD).max(1))),
            verified: Mutex::default(),
            cache_key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        }
    }

    /// Returns the hash of `password`, or else the hash in `base64`. An empty password allows no login.
    pub(super) async fn hash(
        &self,
        user: &str,
        password: String,
        base64: &str,
        call: &CallContext,
    ) -> Result<Secret, Status> {
        let hash = if password.is_empty() && !base64.is_empty() {
            let text = "hashedPassword must be a bcrypt hash with a cost of 4 to 14, in base64";
            decode_hash(base64).ok_or_else(|| invalid(text))?
        } else if password.len() > PASSWORD_BYTES_MAX {
            return Err(invalid("password too long: limit 72 bytes"));
        } else {
            if password.len() < PASSWORD_BYTES_MIN {
                tracing::warn!(user, "short password; use at least {PASSWORD_BYTES_MIN} bytes");
            }
            // New passwords have their own queue, so that they wait for at most one login of each host.
            let hashed = self
                .run("", call.deadline, move || bcrypt::hash(password, COST))
                .await?;
            hashed.map_err(|error| errors::internal(&self.node, &error.to_string(), false))?
        };
        Ok(Secret { bytes: hash.into() })
    }

    /// Returns whether the password of `login` has `hash`, which is empty if the user has none.
    ///
    /// Errors: OVERLOADED.
    pub(super) async fn verify(
        &self,
        login: AuthenticateRequest,
        hash: Secret,
        call: &CallContext,
    ) -> Result<bool, Status> {
        let (AuthenticateRequest { name, password }, host) = (login, network(call.account.host()));
        let until = call.deadline.min(Instant::now() + QUEUE_WAIT);
        let locks = [
            self.wait(until, self.connections.lock(call.account.id)).await?,
            self.wait(until, self.names.lock(format!("{host} {name:.NAME_BYTES_MAX$}")))
                .await?,
        ];
        let cached = [&[hash.bytes.len() as u8], &hash.bytes[..], password.as_bytes()].concat();
        let tag = self.verified.lock().get(&name).copied();
        if tag.is_some_and(|tag| hmac::verify(&self.cache_key, &cached, tag.as_ref()).is_ok()) {
            return Ok(true);
        }
        let mut locks = DelayedRelease(Some(locks));
        let is_correct = self
            .run(&host, until, move || is_correct(&password, &hash))
            .await?;
        if is_correct {
            self.verified
                .lock()
                .insert(name, hmac::sign(&self.cache_key, &cached));
        } else {
            sleep(FAILURE_DELAY).await;
        }
        locks.0 = None;
        Ok(is_correct)
    }

    /// Runs bcrypt on a blocking thread.
    async fn run<T: Send + 'static>(
        &self,
        host: &str,
        until: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let slots = (
            self.wait(until, self.hosts.lock(host.to_owned())).await?,
            self.wait(until, self.threads.clone().acquire_owned()).await?,
        );
        // The thread holds the slots, because it continues if the client disconnects.
        let done = tokio::task::spawn_blocking(move || (work(), slots).0).await;
        done.map_err(|_| errors::stopping(&self.node))
    }

    async fn wait<T>(&self, until: Instant, slot: impl Future<Output = T>) -> Result<T, Status> {
        let overloaded =
            |_| errors::overloaded(&self.node, "too many passwords wait for bcrypt", FAILURE_DELAY);
        timeout_at(until, slot).await.map_err(overloaded)
    }
}
