//! Sets up the guard of the peer port, and tells it what this node knows about its cluster.

use std::sync::{Arc, OnceLock, Weak};

use futures::future::{BoxFuture, join_all};
use nezha_config::{Bootstrap, Config, PortTls};
use nezha_connection::guard::{Certificates, Cluster, Credential, Entry, Greets, GuardOptions, SecretFile};
use nezha_membership::bootstrap::{PeerCaller, known_peer_addrs};
use nezha_raft::Timing;
use nezha_server::NodeState;
use nezha_store::StoreReader;
use nezha_store::index::feature_level;
use nezha_support::panics::Mutex;
use nezha_transport::{AllowedNames, ClientCertificate, TlsAcceptor};
use tokio::sync::Notify;

use super::exit::NodeError;
use super::tls::host_of;

/// Returns the settings of the guard for ports with this TLS. `own_addrs`: see [`GuardOptions::own_addrs`].
///
/// Errors: a file that the options name is unusable.
pub fn options(
    config: &Config,
    client_tls: Option<&TlsAcceptor>,
    peer_tls: Option<&TlsAcceptor>,
    own_addrs: Vec<String>,
) -> Result<GuardOptions, NodeError> {
    let mut secret_file = SecretFile::of_user();
    let (credential, greets) = if let Some(file) = &config.peer_secret_file {
        secret_file = SecretFile(file.clone());
        secret_file.load().map_err(|source| NodeError::PeerSecret {
            file: file.display().to_string(),
            source,
        })?;
        (Credential::Secret, Greets::All)
    } else if config.peer_tls.authenticates() && !config.allow_plaintext {
        (
            certificate_credential(config, client_tls, peer_tls)?,
            Greets::Nobody,
        )
    } else if config.insecure {
        (Credential::Connection, Greets::Loopback)
    } else {
        (Credential::Secret, Greets::Loopback)
    };
    Ok(GuardOptions {
        credential,
        greets,
        secret_file,
        own_addrs,
    })
}

/// Returns the credential for a peer port that requires certificates.
fn certificate_credential(
    config: &Config,
    client_tls: Option<&TlsAcceptor>,
    peer_tls: Option<&TlsAcceptor>,
) -> Result<Credential, NodeError> {
    let (PortTls::Files(files), Some(client_port), Some(peer_port)) =
        (&config.peer_tls, client_tls, peer_tls)
    else {
        return Ok(Credential::Connection);
    };
    if files.allowed_names != AllowedNames::default() {
        return Ok(Credential::Connection);
    }
    let own_file = config.etcd.peer_client_cert.as_ref();
    let own = ClientCertificate::read(own_file.map_or(&files.cert_file, |own| &own.cert))?;
    Ok(Credential::HostCertificate(Arc::new(Certificates {
        is_own_accepted: own.is_valid_for(host_of(&config.advertise_peer))
            || !client_port.shares_issuer(peer_port, &own),
        client_port: client_port.clone(),
        peer_port: peer_port.clone(),
    })))
}

/// What a node knows about its cluster, which grows while it starts. The references are weak, because the
/// node holds the guard.
#[derive(Default)]
pub struct KnownCluster {
    store: OnceLock<Weak<StoreReader>>,
    node: OnceLock<Weak<NodeState>>,
    /// Peer addresses from the options and from the start. They count until this node has caught up.
    starting_addrs: Mutex<Vec<String>>,
    /// Peer addresses that the other members have reported.
    reported_addrs: Mutex<Vec<String>>,
    refresh: Notify,
}

impl KnownCluster {
    pub fn new(config: &Config) -> Self {
        let known = Self::default();
        known.add_addrs(std::slice::from_ref(&config.advertise_peer));
        match &config.bootstrap {
            Bootstrap::InitialCluster(members) => {
                known.add_addrs(&Vec::from_iter(
                    members.iter().map(|member| member.peer_addr.clone()),
                ));
            }
            Bootstrap::Join(addrs) => known.add_addrs(addrs),
            Bootstrap::None => {}
        }
        known
    }

    /// Adds the peer addresses of members that the start has found.
    pub fn add_addrs(&self, addrs: &[String]) {
        self.starting_addrs.lock().extend_from_slice(addrs);
    }

    /// Must be called before the peer port serves anything from `store`.
    pub fn set_store(&self, store: &Arc<StoreReader>) {
        self.store.get_or_init(|| Arc::downgrade(store));
    }

    pub fn set_node(&self, node: &Arc<NodeState>) {
        self.node.get_or_init(|| Arc::downgrade(node));
    }

    fn node(&self) -> Option<Arc<NodeState>> {
        self.node.get()?.upgrade()
    }

    fn has_caught_up(&self) -> bool {
        self.node().is_some_and(|node| node.readiness.was_ready())
    }

    /// Returns the peer addresses that this node knows by itself.
    fn addrs(&self) -> Vec<String> {
        let members = self.node().map(|node| node.raft.monitor().metrics().members);
        let mut addrs = Vec::new();
        for member in members.iter().flatten() {
            addrs.push(member.node.peer_addr.clone());
            addrs.extend(member.node.planned_peer_addr.clone());
        }
        if !self.has_caught_up() {
            addrs.extend_from_slice(&self.starting_addrs.lock());
        }
        addrs
    }

    /// Asks the other members for their lists after each [`Cluster::refresh_members`]. A new or lagging
    /// member could otherwise refuse its leader forever. Never returns.
    pub async fn follow_members(self: Arc<Self>, caller: PeerCaller) {
        loop {
            self.refresh.notified().await;
            let mut addrs = self.addrs();
            addrs.sort();
            addrs.dedup();
            let lists = join_all(addrs.iter().map(|addr| known_peer_addrs(&caller, addr))).await;
            *self.reported_addrs.lock() = lists.concat();
            tokio::time::sleep(Timing::DISCOVERY_INTERVAL).await;
        }
    }
}

impl Cluster for KnownCluster {
    fn entry(&self) -> Entry {
        let Some(store) = self.store.get() else {
            return Entry::Empty;
        };
        // First, because the users may arrive at any time.
        let has_caught_up = self.has_caught_up();
        let has_authentication = |store: Arc<StoreReader>| store.system().auth().is_enabled();
        if store.upgrade().is_some_and(has_authentication) && !self.may_have_old_members() {
            Entry::Closed
        } else if has_caught_up {
            Entry::Open
        } else {
            Entry::Unknown
        }
    }

    fn may_have_old_members(&self) -> bool {
        let store = self.store.get().and_then(Weak::upgrade);
        store.is_none_or(|store| store.index().state().feature_level < feature_level::V0_6)
    }

    fn users_changed(&self) -> BoxFuture<'static, ()> {
        let Some(store) = self.store.get().and_then(Weak::upgrade) else {
            return Box::pin(std::future::pending());
        };
        let seen = store.system().auth().revocations();
        Box::pin(async move { store.system().auth().wait_revocation(seen).await })
    }

    fn has_host_of(&self, certificate: &ClientCertificate) -> bool {
        let addrs = [self.addrs(), self.reported_addrs.lock().clone()].concat();
        addrs.iter().any(|addr| certificate.is_valid_for(host_of(addr)))
    }

    fn refresh_members(&self) {
        self.refresh.notify_one();
    }
}
