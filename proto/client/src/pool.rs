use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use nezha_api::v1::Member;
use parking_lot::RwLock;

use super::endpoint::{Endpoint, strip_scheme};
use super::{ClientError, ClientOptions};

/// The known endpoints of a cluster, and its leader.
pub(crate) struct Pool {
    /// Endpoints from the caller. Never empty.
    configured: Vec<Arc<Endpoint>>,
    /// Endpoint to try first if the leader is unknown; advances when that endpoint fails.
    start: AtomicUsize,
    discovered: RwLock<Discovered>,
    /// The cluster that has served the first call; 0 until then.
    cluster_id: Arc<AtomicU64>,
    /// The options with which the client was created. They apply to the connections.
    pub(crate) options: Arc<ClientOptions>,
}

#[derive(Default)]
struct Discovered {
    /// Id of the leader in the last response.
    leader_id: Option<u64>,
    /// The endpoint at the leader's advertised address.
    leader: Option<Arc<Endpoint>>,
    /// Endpoints that are not configured, by address.
    others: BTreeMap<String, Arc<Endpoint>>,
}

impl Pool {
    pub(crate) fn new(endpoints: &[String], options: Arc<ClientOptions>) -> Result<Pool, ClientError> {
        let mut configured: Vec<Arc<Endpoint>> = Vec::new();
        let cluster_id = Arc::<AtomicU64>::default();
        for address in endpoints {
            let endpoint = Endpoint::new(address, &options, cluster_id.clone())?;
            endpoint.set_verified();
            if configured
                .iter()
                .all(|known| known.address() != endpoint.address())
            {
                configured.push(Arc::new(endpoint));
            }
        }
        if configured.is_empty() {
            return Err(ClientError::InvalidEndpoint {
                endpoint: String::new(),
                reason: "the list of endpoints is empty".into(),
            });
        }
        let start = AtomicUsize::new(rand::random_range(0..configured.len()));
        Ok(Pool {
            configured,
            start,
            discovered: RwLock::default(),
            cluster_id,
            options,
        })
    }

    /// Returns the next endpoint that is not in `tried`.
    ///
    /// With `follow_leader` the order is leader, configured endpoints; without it, the configured ones,
    /// round-robin. With `use_discovered`, the discovered endpoints follow. Endpoints that failed recently
    /// come last.
    pub(crate) fn next(
        &self,
        follow_leader: bool,
        use_discovered: bool,
        tried: &[Arc<Endpoint>],
    ) -> Option<Arc<Endpoint>> {
        let mut candidates: Vec<Arc<Endpoint>> = Vec::with_capacity(self.configured.len() + 2);
        let start = if follow_leader {
            self.start.load(Ordering::Relaxed)
        } else {
            self.start.fetch_add(1, Ordering::Relaxed)
        };
        if follow_leader {
            let discovered = self.discovered();
            // The leader may have another address here than it advertises, such as a published port.
            let leads = |endpoint: &&Arc<Endpoint>| Some(endpoint.responder()) == discovered.leader_id;
            candidates.extend(self.configured.iter().find(leads).cloned());
            candidates.extend(discovered.leader.clone());
        }
        let first = start % self.configured.len();
        candidates.extend(
            self.configured
                .iter()
                .cycle()
                .skip(first)
                .take(self.configured.len())
                .cloned(),
        );
        if use_discovered {
            candidates.extend(self.discovered().others.values().cloned());
        }
        candidates.retain(|candidate| tried.iter().all(|done| done.address() != candidate.address()));
        let healthy = candidates.iter().find(|candidate| !candidate.is_penalized());
        healthy.or(candidates.first()).cloned()
    }

    /// Whether a response has named the cluster.
    pub(crate) fn knows_cluster_id(&self) -> bool {
        self.cluster_id.load(Ordering::Relaxed) != 0
    }

    /// Returns a verified endpoint for an address from the caller. An advertised address stays unverified for
    /// other calls.
    pub(crate) fn requested(&self, address: &str) -> Result<Arc<Endpoint>, ClientError> {
        let known = self.get(address)?;
        if known.is_verified() {
            return Ok(known);
        }
        let endpoint = Endpoint::new(address, &self.options, self.cluster_id.clone())?;
        endpoint.set_verified();
        Ok(Arc::new(endpoint))
    }

    /// Returns the endpoint with this address, or creates one outside of the pool.
    fn get(&self, address: &str) -> Result<Arc<Endpoint>, ClientError> {
        let plain = strip_scheme(address);
        if let Some(known) = self.configured.iter().find(|known| known.address() == plain) {
            return Ok(known.clone());
        }
        if let Some(known) = self.discovered().others.get(plain) {
            return Ok(known.clone());
        }
        Endpoint::new(address, &self.options, self.cluster_id.clone()).map(Arc::new)
    }

    /// Remembers the leader. Ignores an invalid address, because it came from the network.
    pub(crate) fn set_leader(&self, id: u64, address: &str) {
        let plain = strip_scheme(address);
        if plain.is_empty() {
            return;
        }
        if self.discovered().leader_id != Some(id) {
            self.discovered.write().leader_id = Some(id);
        }
        if let Some(known) = &self.discovered().leader
            && known.address() == plain
        {
            return known.expect_member(id);
        }
        let Ok(leader) = self.get(plain) else {
            return;
        };
        leader.expect_member(id);
        let mut discovered = self.discovered.write();
        if self
            .configured
            .iter()
            .all(|configured| configured.address() != plain)
        {
            discovered.others.insert(plain.to_owned(), leader.clone());
        }
        discovered.leader = Some(leader);
    }

    /// Replaces the discovered endpoints with the client addresses of the members.
    pub(crate) fn set_members(&self, members: &[Member]) {
        let mut others = BTreeMap::new();
        for member in members {
            let Ok(endpoint) = self.get(&member.client_endpoint) else {
                continue;
            };
            endpoint.expect_member(member.id);
            if !self
                .configured
                .iter()
                .any(|configured| Arc::ptr_eq(configured, &endpoint))
            {
                others.insert(endpoint.address().to_owned(), endpoint);
            }
        }
        self.discovered.write().others = others;
    }

    /// Lowers the priority of an endpoint that failed, and forgets it as the leader.
    pub(crate) fn failed(&self, endpoint: &Endpoint) {
        self.forget_leader(endpoint);
        endpoint.penalize();
        if !endpoint.is_verified() {
            // A configured endpoint may lead to the same member.
            self.configured.iter().for_each(Endpoint::identify);
        }
        let start = self.start.load(Ordering::Relaxed);
        if self.configured[start % self.configured.len()].address() == endpoint.address() {
            self.start.store(start.wrapping_add(1), Ordering::Relaxed);
        }
    }

    /// Forgets the leader if it is `endpoint`.
    pub(crate) fn forget_leader(&self, endpoint: &Endpoint) {
        let mut discovered = self.discovered.write();
        discovered.leader_id.take_if(|id| *id == endpoint.responder());
        if discovered
            .leader
            .as_ref()
            .is_some_and(|leader| leader.address() == endpoint.address())
        {
            discovered.leader = None;
        }
    }

    fn discovered(&self) -> parking_lot::RwLockReadGuard<'_, Discovered> {
        self.discovered.read()
    }
}
