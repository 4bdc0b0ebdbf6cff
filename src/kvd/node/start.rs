//! Starts a node.

use std::sync::Arc;

use futures::FutureExt;
use nezha_api::MESSAGE_BYTES_MAX;
use nezha_config::Config;
use nezha_membership::bootstrap::announce::Announcer;
use nezha_membership::bootstrap::{
    self, BootstrapError, Established, NewNode, PeerCaller, auto_join, etcd_calls,
};
use nezha_membership::{ClusterSize, PeerPort, Phase, StartPhase};
use nezha_raft::{PeerIdentity, PeerServer, RaftHandle};
use nezha_server::logging::audit::AuditLog;
use nezha_server::tasks::Tasks;
use nezha_server::tasks::gc::GcWorker;
use nezha_server::{NodeState, Services, StatusPage, WriteController};
use nezha_store::Store;
use nezha_store::data_dir::Identity;
use nezha_vlog::Writer;
use nezha_watch::WatchHub;
use tokio::task::JoinHandle;

use super::exit::NodeError;
use super::opening::{
    OpenedDir, create_cluster, gc_settings, is_new_store, open_data_dir, open_store, raft_settings,
    restore_backup,
};
use super::ports::{Network, Ports};
use super::{Node, NodeParts, lost_directory, systemd};

impl Node {
    /// Starts a node: data directory, ports, identity, store, Raft, services, in this order.
    ///
    /// Errors: see [`NodeError`].
    pub async fn start(mut config: Config, parts: NodeParts) -> Result<Self, NodeError> {
        let network = Network::new(&config, parts.platform.transport.clone()).await?;
        let caller = PeerCaller::new(&network.transport.dialer, &config);
        let dir = open_data_dir(&mut config, &parts, &caller).await?;
        let audit_log = open_audit_log(&config)?;
        let size = ClusterSize::new(&config)?.map(Arc::new);
        let phase = StartPhase::default();
        let peer_port = PeerPort::new(&config, caller.clone(), dir.incarnation, dir.contents());
        let starting = Starting {
            config,
            parts,
            network,
            caller,
            dir,
            size,
            phase,
            peer_port,
        };
        // After an error, the ports are dropped before the data directory is unlocked.
        let ports = starting.open_ports().await?;

        let (identity, others) = match &starting.dir.identity {
            Some(identity) => (identity.clone(), None),
            None => {
                let new = starting.create_member().await?;
                (new.identity, Some(new.others))
            }
        };
        ports.addressee.get_or_init(|| identity.clone());
        let (store, writer) = starting.open_store().await?;
        starting.guard_peer_port(&store);
        let announced = starting.announce(&identity, others, &store).await?;
        let state = starting
            .start_raft(&identity, store, writer, &announced.peer_server)
            .await?;
        let (tasks, services) = starting.start_services(&state, &ports, audit_log);

        // The node stops if either of these two tasks exits.
        let raft_ended = tokio::spawn({
            let state = state.clone();
            async move { state.readiness.follow_raft().await }
        });
        let announcer = announced.continue_in_background(&state, &starting.peer_port);
        Ok(Self {
            state,
            services,
            tasks,
            raft_ended,
            announcer,
            clients: ports.clients,
            members: ports.members,
            _metrics: ports.metrics,
            shutdown_timeout: starting.config.shutdown_timeout,
            _data: starting.dir.data,
        })
    }
}

/// A starting node whose data directory is open.
struct Starting {
    config: Config,
    parts: NodeParts,
    network: Network,
    caller: PeerCaller,
    dir: OpenedDir,
    size: Option<Arc<ClusterSize>>,
    phase: StartPhase,
    peer_port: PeerPort,
}

impl Starting {
    async fn open_ports(&self) -> Result<Ports, NodeError> {
        Ports::open(
            &self.config,
            &self.network,
            &self.phase,
            &self.peer_port,
            &self.parts.version,
        )
        .await
    }

    /// Forms or joins a cluster, and restores a backup if the options name one.
    async fn create_member(&self) -> Result<Established, NodeError> {
        let Self { config, caller, .. } = self;
        let data = &self.dir.data;
        systemd::report_waiting();
        self.phase.set(Phase::Forming);
        let node = NewNode {
            incarnation: self.dir.incarnation,
            phase: self.phase.clone(),
            caller: self.peer_port.caller(),
            etcd_caller: self.peer_port.etcd_caller(),
        };
        let establish = if config.auto_membership {
            let removed = self.dir.removed.as_ref();
            auto_join::establish(caller, config, self.size.as_deref(), data, removed, &node).boxed()
        } else {
            bootstrap::establish(caller, config, data, &node).boxed()
        };
        let new = node.unless_etcd_calls(config, establish).await?;
        if config.etcd.is_enabled {
            let is_alone = new.others.is_empty() && config.restore.restore_from.is_none();
            let formed_at = is_alone.then(|| self.parts.platform.executor.clock_ms());
            data.record_etcd_formation(formed_at)
                .map_err(BootstrapError::from)?;
        }
        restore_backup(config, &self.parts, caller, data, &new.identity, &self.phase).await?;
        Ok(new)
    }

    async fn open_store(&self) -> Result<(Arc<Store>, Writer), NodeError> {
        self.phase.set(Phase::Opening);
        let (store, writer) = open_store(&self.config, &self.parts, &self.dir.data).await?;
        let store = Arc::new(store);
        if !store.executor().is_simulated() {
            lost_directory::watch(store.reader().clone())?;
        }
        Ok((store, writer))
    }

    /// Lets the guard of the peer port follow the users in `store`, and the members.
    fn guard_peer_port(&self, store: &Store) {
        let cluster = &self.network.cluster;
        cluster.set_store(store.reader());
        if self.config.peer_tls.authenticates() {
            tokio::spawn(cluster.clone().follow_members(self.caller.clone()));
        }
    }

    /// Announces this member to the others. A member with a new store waits until enough of them have
    /// recorded it. `others` are the members that [`Self::create_member`] has found.
    async fn announce(
        &self,
        identity: &Identity,
        others: Option<Vec<String>>,
        store: &Store,
    ) -> Result<Announced, NodeError> {
        let peers = Arc::new(self.dir.data.peers().map_err(BootstrapError::from)?);
        let is_new = is_new_store(store);
        let executor = self.parts.platform.executor.clone();
        let peer_identity = Arc::new(PeerIdentity::new(identity, peers, executor));
        let peer_server = PeerServer::new(peer_identity.clone(), !is_new);
        self.peer_port.open(peer_server.clone());
        let others = if is_new {
            systemd::report_waiting();
            self.phase.set(Phase::Joining);
            match others {
                Some(others) => others,
                None => bootstrap::others(&self.caller, &self.config).await?,
            }
        } else {
            bootstrap::known_others(&self.config, &peer_identity.peers)
        };
        self.network.cluster.add_addrs(&others);
        let needed = if is_new {
            bootstrap::records_needed(others.len())
        } else {
            0
        };
        let mut announcer = Announcer::new(self.caller.clone(), peer_identity, &self.config);
        self.phase.set(Phase::Announcing);
        announcer.announce(&others, needed).await?;
        Ok(Announced {
            peer_server,
            announcer,
            others,
        })
    }

    /// Starts Raft, and creates the cluster if that is the task of this member.
    async fn start_raft(
        &self,
        identity: &Identity,
        store: Arc<Store>,
        writer: Writer,
        peer_server: &PeerServer,
    ) -> Result<Arc<NodeState>, NodeError> {
        let config = &self.config;
        let settings = raft_settings(config, MESSAGE_BYTES_MAX);
        let hub = Arc::new(WatchHub::new(store.clone(), config.watch_cache_bytes));
        let dialer = self.network.transport.dialer.clone();
        let raft =
            RaftHandle::start(&settings, store.clone(), hub.clone(), writer, peer_server, dialer).await?;
        create_cluster(&self.caller, config, identity, &raft).await?;
        // The readers of a simulation cannot wait for the network.
        if !store.executor().is_simulated() {
            raft.enable_remote_records();
        }
        let guard = self.network.guard.clone();
        let state = Arc::new(NodeState::new(config, identity, raft, store, hub, guard));
        self.network.cluster.set_node(&state);
        Ok(state)
    }

    /// Starts the background tasks, and lets the ports serve clients.
    fn start_services(
        &self,
        state: &Arc<NodeState>,
        ports: &Ports,
        audit_log: Option<AuditLog>,
    ) -> (Tasks, Arc<Services>) {
        let config = &self.config;
        let dialer = &self.network.transport.dialer;
        let store = &state.store;
        let disk_budget = store.disk_usage().disk_budget().clone();
        let write_controller = Arc::new(WriteController::new(disk_budget));
        let gc = GcWorker::new(
            store.clone(),
            state.raft.clone(),
            write_controller,
            gc_settings(config),
        );
        let certificates = self.network.certificates();
        let tasks = Tasks::new(config, state, gc, certificates, self.size.clone(), dialer.clone());
        let services = Arc::new(Services::new(
            config,
            &self.parts.version,
            state,
            &tasks,
            dialer.clone(),
            ports.client_accountant.clone(),
            audit_log,
        ));
        // The page samples the real time, and metrics that all nodes of a simulation share.
        let page =
            (!store.executor().is_simulated()).then(|| StatusPage::start(config, &services, dialer.clone()));
        tasks.start(config, state, dialer.clone(), services.own_hash());
        ports.router.open(config, &services, page);
        (tasks, services)
    }
}

/// A member that has announced itself to the others.
struct Announced {
    peer_server: PeerServer,
    announcer: Announcer,
    others: Vec<String>,
}

impl Announced {
    /// Repeats the announcements. The task exits if the cluster refuses this member, or if etcd calls it.
    fn continue_in_background(self, state: &NodeState, peer_port: &PeerPort) -> JoinHandle<BootstrapError> {
        let announcing = self.announcer.run(state.raft.membership().clone(), self.others);
        let called = etcd_calls::wait_called(state.store.reader().clone(), peer_port.etcd_caller());
        tokio::spawn(async {
            tokio::select! {
                biased;
                refused = announcing => refused,
                called = called => called.into(),
            }
        })
    }
}

fn open_audit_log(config: &Config) -> Result<Option<AuditLog>, NodeError> {
    let Some(file) = &config.auth.audit_log else {
        return Ok(None);
    };
    AuditLog::start(file)
        .map(Some)
        .map_err(|source| NodeError::System {
            what: format!("opening {} failed (--audit-log)", file.display()),
            source,
        })
}
