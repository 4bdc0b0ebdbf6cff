//! Starts a member: first the log and the state machine, then Raft, the background tasks and the peer
//! service.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use nezha_store::{Executor, FatalCause, Store, StoreReader};
use nezha_transport::Dialer;
use nezha_vlog::Writer;
use openraft::ConfigError;
use openraft::errors::RaftError;
use parking_lot::Mutex;

use super::leadership::LeaderTransfer;
use super::level_floor::LevelFloor;
use super::log_usage::LogRetention;
use super::membership::RaftMembership;
use super::peers::PeerQueries;
use super::pending_commit::OldestUncommitted;
use super::reads::RaftReader;
use super::status::RaftMonitor;
use super::writes::RaftWriter;
use super::{RaftHandle, health, stranded};
use crate::Applier;
use crate::clock::LogClock;
use crate::leadership::contact::LeaderContact;
use crate::leadership::election_timer::ElectionTimer;
use crate::log::purge_relay::PurgeRelay;
use crate::log::reader::FirstCorruption;
use crate::log::storage::LogStore;
use crate::log::sync_monitor::SyncMonitor;
use crate::log::writer::LogWriter;
use crate::majority_clock::MajorityClock;
use crate::network::dead_leader::LeaderProbe;
use crate::network::local_state::LocalState;
use crate::network::read_index::ReadIndex;
use crate::network::{NetworkFactory, PeerServer, Running};
use crate::settings::RaftSettings;
use crate::snapshot::{IncomingSnapshot, SnapshotReceiver, TransferLimits, TransferTimeouts};
use crate::state_machine::health::HealthMonitor;
use crate::state_machine::{Raft, StateMachine};
use crate::types::TypeConfig;
use crate::types::errors::StartError;

impl RaftHandle {
    /// Starts the log writer and Raft on an open store.
    ///
    /// Errors: the settings are invalid, Raft rejects the state on disk, or the log is corrupt.
    pub fn start<'a>(
        settings: &'a RaftSettings,
        store: Arc<Store>,
        applier: Arc<dyn Applier>,
        writer: Writer,
        peers: &'a PeerServer,
        dialer: Dialer,
    ) -> BoxFuture<'a, Result<Self, StartError>> {
        // Boxed, so that openraft is compiled in this crate, and not in the one that awaits the future.
        Box::pin(async move {
            let identity = peers.identity().clone();
            let node_id = identity.node_id;
            let config = Arc::new(settings.to_openraft(identity.cluster_id)?);

            let syncs = Arc::new(SyncMonitor::new(settings.timing));
            let writer = LogWriter::spawn(store.log(), writer, store.executor(), syncs.clone())?;
            let log = new_log_store(&store, &writer, syncs.clone());
            let durable_purge = log.durable_purge();
            let corruption = log.corruption();
            let durable_term = log.durable_term();
            let catch_up_limiter = log.catch_up_limiter();
            let state_machine =
                StateMachine::new(node_id, store.clone(), applier, settings.flush.clone(), &log);
            let stages = log.stages();
            let recent_writes = state_machine.recent_writes();
            let is_started = state_machine.is_started();

            let timeouts = TransferTimeouts::new(settings.timing);
            let transfer_limits = TransferLimits::new(
                settings.snapshot_bytes_per_second,
                timeouts,
                catch_up_limiter.clone(),
            );
            let purge_relay = PurgeRelay::new(store.log().purged().map_or(0, |id| id.index));
            let contact = LeaderContact::new(settings.timing);
            let network = NetworkFactory::new(
                identity,
                settings,
                transfer_limits.clone(),
                dialer,
                purge_relay.clone(),
                contact.clone(),
            );

            let started = Raft::new(node_id, config, network.clone(), log, state_machine).await;
            let raft = started.map_err(|error| to_start_error(error, &corruption, &store))?;
            is_started.store(true, Ordering::Release);
            contact.attach(raft.metrics());

            spawn_election_timer(settings, &raft, &network, &contact, store.reader());
            let majority_clock = spawn_link_monitor(&raft, &network, store.executor());
            let reader = store.reader();
            let reads = ReadIndex::spawn(raft.clone(), reader.clone(), network.clone(), contact.clone());
            let snapshot_receiver = SnapshotReceiver::new(store.clone(), Arc::new(raft.clone()), timeouts);
            let local = new_local_state(settings, &store, &network, syncs, snapshot_receiver.incoming());
            let checks = health::check_regularly(Arc::downgrade(&local), contact.clone(), settings.timing);
            tokio::spawn(checks);
            let probe = spawn_leader_probe(&raft, &network, &local);

            let monitor = Arc::new(RaftMonitor {
                raft: raft.clone(),
                store: reader.clone(),
                network,
                contact: contact.clone(),
                local,
                durable_term,
                group_times: writer.times(),
                stages,
                oldest_uncommitted: OldestUncommitted::default(),
            });
            let running = Running {
                raft: raft.clone(),
                store: store.clone(),
                snapshot_receiver,
                purge_relay: purge_relay.clone(),
                contact,
                reads: reads.clone(),
                probe,
                fences: Arc::default(),
            };
            let fences = running.fences.clone();
            // From now on, the peer service handles the Raft messages of the other members.
            peers.attach(running).map_err(StartError::Twice)?;

            let floor = Arc::new(LevelFloor::new(raft.clone(), recent_writes.clone()));
            tokio::spawn(floor.clone().run(settings.timing));
            let clock = Arc::new(LogClock::new(settings));
            let raft_writer = RaftWriter::new(&monitor, recent_writes, fences, clock, floor.clone());
            let snapshot_pins = store.snapshot_pins().clone();
            let log_retention = Arc::new(LogRetention::new(
                &monitor,
                snapshot_pins,
                purge_relay,
                durable_purge,
                catch_up_limiter,
            ));
            tokio::spawn(stranded::run(monitor.clone(), log_retention.clone()));
            Ok(Self {
                reader: Arc::new(RaftReader::new(&monitor, reads, floor.clone())),
                writer: Arc::new(raft_writer),
                membership: Arc::new(RaftMembership::new(&monitor, floor)),
                leader_transfer: Arc::new(LeaderTransfer::new(&monitor)),
                log_retention,
                majority_clock,
                peer_queries: Arc::new(PeerQueries::new(&monitor, store.disk_usage().clone())),
                monitor,
                raft,
                store,
                corruption,
                transfer_limits,
                log_writer: Arc::new(Mutex::new(Some(writer))),
            })
        })
    }
}

fn new_log_store(store: &Arc<Store>, writer: &LogWriter, syncs: Arc<SyncMonitor>) -> LogStore {
    LogStore::new(
        store.log().clone(),
        writer.durable(),
        syncs,
        store.options().inline_value_max,
        Some(store.reader().clone()),
    )
}

/// Reports corruption as such, although openraft returns it like any other storage error.
fn to_start_error(
    error: RaftError<TypeConfig, ConfigError>,
    corruption: &FirstCorruption,
    store: &Store,
) -> StartError {
    match corruption.get() {
        Some(found) => StartError::Corruption(found.to_owned()),
        None if store.fatal_cause.get() == Some(&FatalCause::Corruption) => {
            StartError::Corruption(error.to_string())
        }
        None => StartError::Raft(error),
    }
}

fn spawn_election_timer(
    settings: &RaftSettings,
    raft: &Raft,
    network: &NetworkFactory,
    contact: &LeaderContact,
    store: &Arc<StoreReader>,
) {
    let election_timer = ElectionTimer::new(settings.timing, settings.is_tie_breaker);
    let links = network.links.clone();
    let store = store.clone();
    let may_campaign = move || !links.is_uncallable() && !store.is_discarded();
    tokio::spawn(election_timer.run(raft.clone(), contact.clone(), may_campaign));
}

fn new_local_state(
    settings: &RaftSettings,
    store: &Arc<Store>,
    network: &NetworkFactory,
    syncs: Arc<SyncMonitor>,
    incoming_snapshot: IncomingSnapshot,
) -> Arc<LocalState> {
    Arc::new(LocalState {
        identity: network.identity().clone(),
        store: store.clone(),
        syncs,
        last_transfer: Default::default(),
        links: network.links.clone(),
        is_tie_breaker: settings.is_tie_breaker,
        lacks_space: AtomicBool::new(false),
        health_monitor: HealthMonitor::default(),
        incoming_snapshot,
    })
}

/// Starts the probes of the links, and returns the clock that follows their responses.
fn spawn_link_monitor(raft: &Raft, network: &NetworkFactory, executor: &Executor) -> Arc<MajorityClock> {
    let clock = Arc::new(MajorityClock::new(
        *raft.node_id(),
        executor.clone(),
        network.timing,
    ));
    tokio::spawn(network.link_monitor(raft.clone(), clock.clone()).run());
    clock
}

fn spawn_leader_probe(raft: &Raft, network: &NetworkFactory, local: &Arc<LocalState>) -> LeaderProbe {
    let probe = LeaderProbe {
        raft: raft.clone(),
        network: network.clone(),
        local: local.clone(),
    };
    tokio::spawn(probe.clone().run());
    probe
}
