//! The Rust client for Nezha, a Raft-replicated, strongly consistent key-value store with an etcd-compatible
//! API.
//!
//! Start a cluster with `kvd local --data-dir demo`, add `nezha-client` and `tokio` to your dependencies, and
//! run this program:
//!
//! ```no_run
#![doc = include_str!("../examples/hello.rs")]
//! ```
//!
//! | Task | Start at | Program in `examples/` |
//! |---|---|---|
//! | Write or read many keys | [`Client::put_many`], [`Client::get_many`] | `bank.rs` |
//! | Read a prefix | [`Client::scan_prefix`], [`Client::scan`] | `bank.rs` |
//! | Write a key that expires | [`Client::put_with_ttl`], [`Client::set_expiry`] | |
//! | Read or delete keys at one revision | [`Client::batch_get`], [`Client::delete_prefix`] | |
//! | Change keys atomically | [`Client::batch_write`], [`Client::transaction`] | `bank.rs` |
//! | Store files of any size | [`files`] | |
//! | Follow changes | [`Client::watch`] | `discovery.rs` |
//! | Write keys that vanish with their process | [`Client::session`] | `discovery.rs` |
//! | Take a lock, or elect a leader | [`Session::lock`] | `election.rs` |
//! | Set timeouts, TLS and the user | [`ClientOptions`] | |
//!
//! # Failures and retries
//!
//! The client finds the leader and handles failover for you, retrying each request for as long as that is
//! safe. One timeout ([`ClientOptions::timeout`]) covers all attempts of a call, with extra time for large
//! values. Reads are always retried, at another endpoint if there is one, and watches resume at the next
//! revision on any member. If a call does fail, its error lists the cause for each endpoint.
//!
//! A write takes effect at most once. If its member or connection fails, the client asks another member what
//! became of it, and sends it again only if the first copy can no longer commit. If no member can tell before
//! the timeout, the call fails with [`ClientError::OutcomeUnknown`]. The write may then still take effect, so
//! use [`Client::put_if`] if you must repeat it. Membership changes are not resolved in this way.
//!
//! # Endpoints
//!
//! The endpoints that you pass are all the client needs, so they may be published ports, a port forward or a
//! load balancer. It also uses the addresses that the members advertise, if it can reach them.
//!
//! A client stays with the cluster that served its first call, and resolves a name again if it leads to a
//! different member or cluster. A restore or `kvd recover` gives the cluster a new id. Calls are then
//! refused with `WRONG_MEMBER`, and you need a new client.
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]

mod api;
mod call;
mod connection;
mod endpoint;
mod error;
pub mod files;
mod login;
mod member_call;
mod options;
mod pipeline;
mod pool;
mod responses;
mod retry;
mod rpc;
mod write_ids;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub use api::batch::{BatchResult, WriteBatch};
pub use api::cluster::{KnownMembers, MemberRef};
pub use api::expiry::Expiry;
pub use api::kv::{Condition, DeleteResult, GetResult, PutResult, VersionedValue};
pub use api::lock::Lock;
pub use api::scan::Scan;
pub use api::session::Session;
pub use api::txn::Transaction;
pub use api::watch::{Watch, WatchUpdate};
#[doc(hidden)]
pub use endpoint::strip_scheme;
pub use error::{ClientError, EndpointFailure, FailureKind, ScanPosition};
pub use login::Credentials;
#[doc(no_inline)]
pub use nezha_api::v1::{Consistency, KeyRange};
pub use nezha_api::{errors, etcd, prefix_range, v1};
#[doc(hidden)]
pub use nezha_transport::text;
pub use nezha_transport::{CertificateFiles, ConnectorOptions, Dialer, TlsConnector, TlsError};
pub use options::ClientOptions;

use member_call::Addressee;
use parking_lot::Mutex;
use pool::Pool;
use tokio::time::Instant;
use write_ids::WriteIds;

/// A client for one cluster.
///
/// Clones are cheap, and share the connections (one per endpoint) and the knowledge of who the leader is. If
/// you need more connections, create more clients.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    /// The options of this clone's calls.
    options: Arc<ClientOptions>,
    addressee: Option<Arc<Addressee>>,
}

struct Inner {
    pool: Pool,
    write_ids: WriteIds,
    /// Whether the cluster has been seen at the feature level of deadlines, which it never leaves.
    has_deadlines: AtomicBool,
    /// When the member list was last requested.
    synced_at: Mutex<Option<Instant>>,
}

impl Client {
    /// Creates a client for `endpoints`, each given as `host:port`. Connections are opened on first use.
    ///
    /// If any endpoint starts with `https://`, all connections use TLS, and by default trust the operating
    /// system's CAs.
    ///
    /// # Errors
    ///
    /// - [`ClientError::InvalidEndpoint`]: an endpoint is invalid, or the list is empty.
    /// - [`ClientError::Tls`]: the client cannot load the certificates.
    pub fn connect<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        mut options: ClientOptions,
    ) -> Result<Client, ClientError> {
        let endpoints: Vec<String> = endpoints
            .into_iter()
            .map(|endpoint| endpoint.as_ref().to_owned())
            .collect();
        options.dialer = options.dialer.for_endpoints(&endpoints)?;
        let options = Arc::new(options);
        let pool = Pool::new(&endpoints, options.clone())?;
        Ok(Client {
            inner: Arc::new(Inner {
                pool,
                write_ids: WriteIds::new(),
                has_deadlines: AtomicBool::new(false),
                synced_at: Mutex::default(),
            }),
            options,
            addressee: None,
        })
    }

    /// Returns a clone with another [`ClientOptions::timeout`] and [`ClientOptions::deadline`]. A member that
    /// hangs gets at most half of `timeout`, which leaves time for the others.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration, deadline: Option<Instant>) -> Client {
        let original = &self.inner.pool.options;
        let options = ClientOptions {
            timeout,
            deadline,
            attempt_timeout: original.attempt_timeout.min(timeout / 2),
            connect_timeout: original.connect_timeout.min(timeout / 2),
            ..ClientOptions::clone(original)
        };
        Client {
            options: Arc::new(options),
            ..self.clone()
        }
    }

    /// Fetches the member list in the background if [`ClientOptions::sync_interval`] has passed.
    fn sync_if_due(&self) {
        let Some(interval) = self.options.sync_interval else {
            return;
        };
        {
            let mut synced_at = self.inner.synced_at.lock();
            if synced_at.is_some_and(|at| at.elapsed() < interval) {
                return;
            }
            *synced_at = Some(Instant::now());
        }
        let client = Client {
            options: self.inner.pool.options.clone(),
            ..self.clone()
        };
        tokio::spawn(async move {
            // On failure the client keeps the endpoints that it has.
            let _ = client.member_list().await;
        });
    }
}
