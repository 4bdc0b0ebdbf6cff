//! Greets other members, responds to their greetings, and keeps what these have shown.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::hmac::Key;
use futures::future::BoxFuture;
use nezha_support::panics::Mutex;
use nezha_transport::{ByteStream, Callee, ClientCertificate, Greeter};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::spawn_blocking;

use super::cluster::{Cluster, Entry};
use super::greeting::{self, Reply};
use super::options::{Credential, Greets, GuardOptions};
use crate::transport::Io;

pub(super) const SHARE_SECRET: &str = "run all members as one user on one machine, or give them the same \
                                       secret with --peer-secret-file; see docs/operating/security.md";
pub(super) const NAME_MEMBERS: &str = "list the names in the members' certificates in --peer-cert-allowed-cn";

/// Decides who may use the peer port, and greets the peer ports of others.
pub struct PeerGuard {
    options: GuardOptions,
    pub(super) cluster: Arc<dyn Cluster>,
    /// What the greetings of this node have shown, for as long as it does not know itself.
    heard: Mutex<Entry>,
    /// Whether a port has not known the greeting.
    has_found_old_port: AtomicBool,
    /// The addresses whose last greeting has not proven the secret.
    unproven: Mutex<BTreeSet<String>>,
}

impl PeerGuard {
    /// Creates the guard of a node of `cluster`.
    pub fn new(options: GuardOptions, cluster: Arc<dyn Cluster>) -> Self {
        let guard = Self {
            options,
            cluster,
            heard: Mutex::new(Entry::Unknown),
            has_found_old_port: AtomicBool::new(false),
            unproven: Mutex::default(),
        };
        // No closed cluster has such a member.
        if guard.lacks_certificate() {
            *guard.heard.lock() = Entry::Open;
        }
        guard
    }

    /// Checks that the members at the peer addresses `addrs` could still call each other in a closed
    /// cluster. Errors: the cause and the next step.
    pub fn check_may_close<'a>(&self, addrs: impl IntoIterator<Item = &'a String>) -> Result<(), String> {
        let mut others = addrs
            .into_iter()
            .filter(|addr| !self.options.own_addrs.contains(addr));
        if self.lacks_certificate() && others.next().is_some() {
            return Err(format!(
                "the certificate with which this member calls the others is not valid for its host, so they \
                 could not tell it from a user. Next: {NAME_MEMBERS}"
            ));
        }
        let unproven = self.unproven.lock();
        match others.find(|addr| unproven.contains(*addr)) {
            Some(addr) if self.requires_secret() => Err(lacks_secret(addr)),
            _ => Ok(()),
        }
    }

    /// Responds to the greeting of a new connection, if it starts with one. Also returns whether the caller
    /// has proven the secret.
    pub(super) async fn respond(&self, stream: Box<dyn Io>) -> io::Result<(Box<dyn Io>, bool)> {
        let mut peeked = BufReader::with_capacity(1, stream);
        if peeked.fill_buf().await? != &greeting::HELLO[..1] {
            return Ok((Box::new(peeked), false));
        }
        let key = self.load_secret().await;
        let addrs = &self.options.own_addrs;
        let has_secret = greeting::respond(&mut peeked, key.as_ref(), addrs, self.cluster.entry()).await?;
        Ok((peeked.into_inner(), has_secret))
    }

    /// Whether the caller with `certificate` is not known to be a member, although TLS has accepted it.
    pub(super) async fn may_be_user(&self, certificate: &ClientCertificate) -> bool {
        let Credential::HostCertificate(tls) = &self.options.credential else {
            return false;
        };
        if self.cluster.has_host_of(certificate) {
            return false;
        }
        let (tls, certificate) = (tls.clone(), certificate.clone());
        let shares_issuer = move || tls.client_port.shares_issuer(&tls.peer_port, &certificate);
        spawn_blocking(shares_issuer).await.unwrap_or(true)
    }

    pub(super) fn serves_strangers(&self) -> bool {
        match self.cluster.entry() {
            Entry::Empty | Entry::Open => true,
            Entry::Unknown => self.has_old_member() || *self.heard.lock() == Entry::Open,
            Entry::Closed => false,
        }
    }

    /// Whether a member runs a release that proves nothing. From the next feature level on, a port that does
    /// not know the greeting belongs to some other program.
    fn has_old_member(&self) -> bool {
        self.has_found_old_port.load(Ordering::Relaxed)
            && *self.heard.lock() != Entry::Closed
            && self.cluster.may_have_old_members()
    }

    pub(super) fn requires_secret(&self) -> bool {
        matches!(self.options.credential, Credential::Secret)
    }

    fn insists_on_secret(&self) -> bool {
        self.requires_secret() && self.cluster.entry() == Entry::Closed
    }

    fn lacks_certificate(&self) -> bool {
        matches!(&self.options.credential, Credential::HostCertificate(tls) if !tls.is_own_accepted)
    }

    /// Returns `None` if the file is unusable, which matters only in a closed cluster.
    async fn load_secret(&self) -> Option<Key> {
        let file = self.options.secret_file.clone();
        let loaded = spawn_blocking(move || file.load()).await.ok()?;
        if let Err(error) = &loaded
            && self.insists_on_secret()
        {
            let file = self.options.secret_file.0.display();
            tracing::warn!(%file, %error, "no secret for other members; set --peer-secret-file");
        }
        loaded.ok()
    }

    /// Records the reply of the port at `addr`, which is `None` if it does not know the greeting.
    fn record_reply(&self, addr: &str, reply: Option<&Reply>) {
        let mut heard = self.heard.lock();
        if let Some(Reply {
            entry,
            is_proven: true,
        }) = reply
        {
            self.unproven.lock().remove(addr);
            if matches!(entry, Entry::Open | Entry::Closed) {
                *heard = *entry;
            }
            return;
        }
        self.unproven.lock().insert(addr.to_owned());
        match reply {
            None => self.has_found_old_port.store(true, Ordering::Relaxed),
            // Only an open cluster can have a member with another secret. If it has not caught up either,
            // each would otherwise wait for the other.
            Some(reply) if *heard == Entry::Unknown && reply.entry != Entry::Closed => *heard = Entry::Open,
            Some(_) => {}
        }
    }
}

fn lacks_secret(addr: &str) -> String {
    format!("the node at {addr} does not have the secret of this member. Next: {SHARE_SECRET}")
}

impl Greeter for PeerGuard {
    fn greet<'a>(
        &'a self,
        stream: &'a mut dyn ByteStream,
        callee: Callee<'a>,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let is_loopback = callee.addr.ip().to_canonical().is_loopback();
            match self.options.greets {
                Greets::All => {}
                Greets::Loopback if is_loopback => {}
                Greets::Loopback | Greets::Nobody => return Ok(()),
            }
            let key = self.load_secret().await;
            let reply = greeting::call(stream, key.as_ref(), callee).await?;
            if !self.options.own_addrs.iter().any(|own| own == callee.name) {
                self.record_reply(callee.name, reply.as_ref());
            }
            match reply {
                Some(reply) if reply.is_proven => Ok(()),
                // Whoever listens at the port of a stopped member would receive the log.
                _ if self.insists_on_secret() => Err(io::Error::other(lacks_secret(callee.name))),
                Some(_) => Ok(()),
                None => Err(io::ErrorKind::Unsupported.into()),
            }
        })
    }
}
