//! Creates, starts and stops the parts of a node.

pub mod exit;
mod lost_directory;
mod opening;
mod parts;
mod ports;
mod replacement;
mod runtime;
mod serve;
mod systemd;
mod tls;

pub(crate) mod signals;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use nezha_api::MESSAGE_BYTES_MAX;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use nezha_raft::{PeerIdentity, PeerServer, RaftHandle};
use nezha_server::config::Config;
use nezha_server::logging::{self, audit::AuditLog};
use nezha_server::membership::bootstrap;
use nezha_server::membership::bootstrap::BootstrapError;
use nezha_server::membership::bootstrap::announce::Announcer;
use nezha_server::membership::bootstrap::{NewNode, PeerCaller, auto_join, etcd_calls};
use nezha_server::membership::cluster_size::ClusterSize;
use nezha_server::metrics::{PEER_RECEIVED_BYTES, PEER_SENT_BYTES};
use nezha_server::platform::Platform;
use nezha_server::tasks::Tasks;
use nezha_server::tasks::certificate_expiry::Certificates;
use nezha_server::tasks::gc::GcWorker;
use nezha_server::{
    Accountant, AddresseeCheck, DirContents, Hub, NodeState, PeerPort, PeerRouter, Phase, PortServer, Router,
    Services, StartPhase, WriteController, port_service,
};
use nezha_store::data_dir::DataDir;
use nezha_store::{FatalCause, Store};
pub use parts::NodeParts;
pub use serve::{run_as_etcd, run_process};

use exit::NodeError;
use opening::{
    OpenedDir, create_cluster, gc_settings, is_new_store, open_data_dir, open_store, raft_settings,
    restore_backup,
};
use ports::{Port, check_peer_port, listen, open_port};

/// Maximum time to flush and close the files when the node stops. Then the process ends anyway: no
/// acknowledged write depends on it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time that a surplus member waits for its removal after a signal to stop.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Memory for the callers of a metrics port, and for those of the peer port that are not members, in bytes.
/// It is separate, so that clients cannot exclude probes and new members.
const OTHER_PORT_BYTES: u64 = 16 << 20;

/// A running node.
pub struct Node {
    state: Arc<NodeState>,
    services: Arc<Services>,
    tasks: Tasks,
    raft_ended: JoinHandle<String>,
    announcer: JoinHandle<BootstrapError>,
    clients: Port,
    members: Port,
    /// Ports of `--listen-metrics-urls`.
    _metrics: Vec<Port>,
    shutdown_timeout: Duration,
    /// Keeps the data directory locked.
    _data: Arc<DataDir>,
}

impl Node {
    /// Starts a node: data directory, ports, identity, store, Raft, services, in this order.
    ///
    /// Errors: see [`NodeError`].
    pub async fn start(mut config: Config, parts: NodeParts) -> Result<Self, NodeError> {
        let Platform {
            executor,
            transport: mut net,
        } = parts.platform.clone();
        config.etcd.ciphers.install();
        let client_tls = tls::acceptor(&config.client_tls, &config.advertise_client)?;
        let peer_tls = tls::acceptor(&config.peer_tls, &config.advertise_peer)?;
        let dialer = tls::peer_dialer(&config, peer_tls.clone())?.unwrap_or(net.dialer);
        net.dialer = dialer.for_peers(config.timing().peer_waits()).with_observers(
            |bytes| PEER_RECEIVED_BYTES.inc_by(bytes),
            |bytes| PEER_SENT_BYTES.inc_by(bytes),
        );
        if config.allow_plaintext {
            tracing::warn!("TLS is optional; remove --allow-plaintext when all members and clients use TLS");
            net.dialer = net.dialer.with_plaintext_fallback();
        }
        tls::warn_if_clients_are_members(&config.client_tls, &config.peer_tls);
        // Refuses before the data directory is created. The check of the bound addresses follows.
        for at in &config.peer_addrs {
            let addrs = tokio::net::lookup_host(at.addr.clone()).await;
            check_peer_port(&config, addrs.into_iter().flatten())?;
        }
        let caller = PeerCaller::new(&net.dialer, &config);
        let OpenedDir {
            data,
            identity: found,
            removed,
            disk_reserve_bytes,
        } = open_data_dir(&mut config, &parts, &caller).await?;
        let audit_log = config.auth.audit_log.as_ref().map(|file| {
            AuditLog::start(file).map_err(|source| NodeError::System {
                what: format!("opening {} failed (--audit-log)", file.display()),
                source,
            })
        });
        let audit_log = audit_log.transpose()?;
        let size = ClusterSize::new(&config)?.map(Arc::new);
        let client_listeners = listen(&net, &config.client_addrs, &config.client_tls).await?;
        let peer_listeners = listen(&net, &config.peer_addrs, &config.peer_tls).await?;
        for (listener, _) in &peer_listeners {
            check_peer_port(&config, listener.local_addrs())?;
        }
        let incarnation = found
            .as_ref()
            .map_or_else(|| rand::random_range(1..=u64::MAX), |found| found.incarnation);
        let phase = StartPhase::default();
        let router = Router::new(&config.name, phase.clone());
        let addressee = Arc::new(OnceLock::new());
        let client_router =
            AddresseeCheck::new(router.clone(), &config.name, phase.clone(), addressee.clone());
        let contents = match (&found, &removed) {
            (Some(_), _) => DirContents::Member,
            (None, Some(_)) => DirContents::RemovedMember,
            (None, None) => DirContents::Empty,
        };
        let peer_port = PeerPort::new(&config, caller.clone(), incarnation, contents);
        let certificates = Certificates::new(client_tls.clone(), peer_tls.clone());
        let open_files = nezha_store::data_dir::FileBudget::of_process();
        let (mut client_limits, peer_limits) =
            nezha_server::port_limits(open_files, config.client_memory_bytes);
        if let Some(streams) = config.etcd.streams_max {
            client_limits.streams_max = streams.min(client_limits.streams_max);
        }
        let new_accountant = |budget| Accountant::new(&config.name, budget, config.admission_timeout);
        let accountant = new_accountant(config.client_memory_bytes);
        let client_server = PortServer {
            limits: client_limits,
            tls: client_tls,
            ignores_certificate_names: config.ignores_certificate_names,
            simulated_certificate_name: net.simulated_certificate_name(),
            accountant: accountant.clone(),
            service: port_service(client_router),
        };
        let clients = open_port(client_listeners, client_server);
        let mut metrics = Vec::new();
        for url in &config.listen_metrics {
            let tls = tls::of_metrics(&config);
            let listener = listen(&net, std::slice::from_ref(url), &tls).await?;
            let server = PortServer {
                limits: nezha_server::METRICS_PORT,
                ignores_certificate_names: false,
                simulated_certificate_name: "",
                tls: tls::acceptor(&tls, &config.advertise_client)?,
                accountant: new_accountant(OTHER_PORT_BYTES),
                service: port_service(router.http()),
            };
            metrics.push(open_port(listener, server));
        }
        let peer_router = PeerRouter::new(peer_port.clone(), router.clone(), accountant.clone());
        let peer_server = PortServer {
            limits: peer_limits,
            tls: peer_tls,
            ignores_certificate_names: false,
            simulated_certificate_name: "",
            accountant: new_accountant(OTHER_PORT_BYTES),
            service: port_service(AddresseeCheck::new(
                peer_router,
                &config.name,
                phase.clone(),
                addressee.clone(),
            )),
        };
        let members = open_port(peer_listeners, peer_server);
        tracing::info!(
            name = config.name,
            clients = ports::list(&config.client_addrs),
            members = ports::list(&config.peer_addrs),
            data = %config.data_dir.display(),
            version = parts.version,
            "listening"
        );

        let (identity, others) = match found {
            Some(identity) => (identity, None),
            None => {
                systemd::report_waiting();
                phase.set(Phase::Forming);
                let removed = removed.as_ref();
                let node = NewNode {
                    incarnation,
                    phase: phase.clone(),
                    caller: peer_port.caller(),
                    etcd_caller: peer_port.etcd_caller(),
                };
                let establish = if config.auto_membership {
                    auto_join::establish(&caller, &config, size.as_deref(), &data, removed, &node).boxed()
                } else {
                    bootstrap::establish(&caller, &config, &data, &node).boxed()
                };
                let new = node.unless_etcd_calls(&config, establish).await?;
                if config.etcd.is_enabled {
                    let is_alone = new.others.is_empty() && config.restore.restore_from.is_none();
                    let recorded = data.record_etcd_formation(is_alone.then(|| executor.clock_ms()));
                    recorded.map_err(BootstrapError::from)?;
                }
                restore_backup(&config, &parts, &caller, &data, &new.identity, &phase).await?;
                (new.identity, Some(new.others))
            }
        };
        addressee.get_or_init(|| identity.clone());
        phase.set(Phase::Opening);
        let (store, writer) = open_store(&config, &parts, &data).await?;
        let store = Arc::new(store);
        if !executor.is_simulated() {
            lost_directory::watch(store.clone())?;
        }
        let peers = Arc::new(data.peers().map_err(BootstrapError::from)?);
        let is_new = is_new_store(&store);
        let peer_identity = Arc::new(PeerIdentity::new(&identity, peers, executor));
        let peer_server = PeerServer::new(peer_identity.clone(), !is_new);
        peer_port.open(peer_server.clone());
        let (others, needed) = if is_new {
            systemd::report_waiting();
            phase.set(Phase::Joining);
            let others = match others {
                Some(others) => others,
                None => bootstrap::others(&caller, &config).await?,
            };
            let needed = bootstrap::records_needed(others.len());
            (others, needed)
        } else {
            (bootstrap::known_others(&config, &peer_identity.peers), 0)
        };
        let mut announcer = Announcer::new(caller.clone(), peer_identity, &config);
        phase.set(Phase::Announcing);
        announcer.announce(&others, needed).await?;
        let settings = raft_settings(&config, MESSAGE_BYTES_MAX);
        let hub = Arc::new(Hub::new(store.clone(), config.watch_cache_bytes));
        let raft = RaftHandle::start(
            &settings,
            store.clone(),
            hub.clone(),
            writer,
            &peer_server,
            net.dialer.clone(),
        )
        .await?;
        create_cluster(&caller, &config, &identity, &raft).await?;
        let write_controller = Arc::new(WriteController::new(
            disk_reserve_bytes,
            store.disk_budget().clone(),
        ));
        let settings = gc_settings(&config);
        let gc = GcWorker::new(store.clone(), raft.clone(), write_controller, settings);
        // The readers of a simulation cannot wait for the network.
        if !store.executor().is_simulated() {
            raft.pass_on_corrupt_reads();
        }
        let state = Arc::new(NodeState::new(&config, &identity, raft, store, hub));
        let tasks = Tasks::new(&config, &state, gc, certificates, size, net.dialer.clone());
        let services = Services::new(
            &config,
            &parts.version,
            &state,
            &tasks,
            net.dialer.clone(),
            accountant,
            audit_log,
        );
        let services = Arc::new(services);
        // The page samples the real time, and metrics that all nodes of a simulation share.
        let page = (!state.store.executor().is_simulated())
            .then(|| nezha_server::StatusPage::start(&config, &services, net.dialer.clone()));
        tasks.start(&config, &state, net.dialer, services.own_hash());
        router.open(&services, page);
        // The node ends if one of these two ends.
        let raft_ended = tokio::spawn({
            let state = state.clone();
            async move { state.readiness.follow_raft().await }
        });
        let announcing = announcer.run(state.raft.clone(), others);
        let called = etcd_calls::wait_called(state.store.clone(), peer_port.etcd_caller());
        let announcer = tokio::spawn(async {
            tokio::select! {
                biased;
                refused = announcing => refused,
                called = called => called.into(),
            }
        });
        Ok(Self {
            state,
            services,
            tasks,
            raft_ended,
            announcer,
            clients,
            members,
            _metrics: metrics,
            shutdown_timeout: config.shutdown_timeout,
            _data: data,
        })
    }

    /// Waits until the node fails, and returns the reason.
    pub async fn ended(&mut self) -> NodeError {
        let task_ended = |error| format!("its task ended: {error}");
        tokio::select! {
            ended = &mut self.raft_ended => self.fatal(ended.unwrap_or_else(task_ended)),
            ended = &mut self.announcer => match ended {
                Ok(removed @ BootstrapError::Removed { .. }) if self.store().marks().has_corrupt_index() => {
                    NodeError::RemovedCorrupt(removed)
                }
                Ok(refused) => refused.into(),
                Err(error) => self.fatal(task_ended(error)),
            },
        }
    }

    /// Keeps a surplus member running until the leader has removed it. Scaling stops all surplus members at
    /// once, and the others might not be a majority without them. Returns the error if the node fails for
    /// another reason.
    async fn wait_removed_if_surplus(&mut self) -> Option<NodeError> {
        if !self.tasks.auto_membership.is_surplus().await {
            return None;
        }
        tracing::info!("surplus member: waiting for its removal");
        match tokio::time::timeout(REMOVAL_TIMEOUT, self.ended()).await {
            Ok(error) if error.is_removed() => {
                tracing::info!("removed from the cluster")
            }
            Ok(error) => return Some(error),
            Err(_) => tracing::warn!(
                "stopping before the removal; if the others have no majority, start this member again"
            ),
        }
        None
    }

    /// Returns the store, for simulations.
    pub fn store(&self) -> &Arc<Store> {
        &self.state.store
    }

    /// Returns the handle of Raft, for simulations.
    pub fn raft(&self) -> &RaftHandle {
        &self.state.raft
    }

    fn fatal(&self, reason: String) -> NodeError {
        let in_log = self
            .state
            .raft
            .corruption()
            .map(|what| format!("corruption in the Raft log: {what}"));
        let has_cause = |cause| self.store().fatal_cause.get() == Some(&cause);
        if let Some(what) = in_log.or_else(|| has_cause(FatalCause::Corruption).then(|| reason.clone())) {
            let was_ready = self.state.readiness.is_ready();
            return NodeError::Corruption { what, was_ready };
        }
        let log_failed = self.state.store.log().is_poisoned();
        if !log_failed && has_cause(FatalCause::NoSpace) {
            NodeError::DiskFull { reason }
        } else {
            NodeError::RaftStopped { reason, log_failed }
        }
    }

    /// Stops gracefully: rejects new requests, transfers leadership, finishes the calls in flight, flushes
    /// the index and closes the connections.
    ///
    /// Errors: the log failed.
    pub async fn stop(self) -> Result<(), NodeError> {
        let state = &self.state;
        state.readiness.stop_admission();
        self.tasks.gc.pause();
        let began = Instant::now();
        // First, because the calls of all members wait for the new leader.
        let has_resigned = state.raft.resign(self.shutdown_timeout).await;
        let remaining = self.shutdown_timeout.saturating_sub(began.elapsed());
        let is_idle = tokio::select! {
            biased;
            is_idle = self.services.wait_idle(remaining) => is_idle,
            // The last member of a stopping cluster cannot commit its pending writes.
            () = state.readiness.wait_leaderless() => false,
        };
        if !is_idle {
            tracing::warn!("stopping with calls in flight; their outcome is unknown");
        }
        if has_resigned {
            // This member may have won an election in the meantime.
            state.raft.resign(Duration::ZERO).await;
        }
        // From now on, requests are rejected because this node is stopping.
        self.raft_ended.abort();
        self.announcer.abort();
        // openraft logs an error for each message that arrives after its stop, also from its own tasks.
        logging::disable("openraft");
        if tokio::time::timeout(CLOSE_TIMEOUT, state.raft.shutdown())
            .await
            .is_err()
        {
            tracing::error!(
                seconds = CLOSE_TIMEOUT.as_secs(),
                "closing the files timed out, ending the process"
            );
        }
        if state.store.log().is_poisoned() {
            return Err(self.fatal("the log failed while the node stopped".to_owned()));
        }
        self.clients.close().await;
        self.members.close().await;
        if let Some(audit_log) = &self.services.gate.authorizer.audit_log {
            audit_log.flush().await;
        }
        tracing::info!("stopped");
        Ok(())
    }
}
