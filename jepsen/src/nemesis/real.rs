use std::time::Duration;

use anyhow::{Context, Result};
use nezha_api::v1::Role;
use nezha_client::{Client, ClientOptions};
use nezha_transport::TlsConnector;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime::Handle;

use super::target_cluster::{Api, Exit, Refused, Side, TargetCluster};
use crate::cluster::{ClosedPorts, IsolatedCluster, tls};
use crate::neighbour::{Attack, Neighbour};

/// Timeout of an API call.
const CALL_PATIENCE: Duration = Duration::from_secs(2);
/// Timeout of a status request.
const STATUS_PATIENCE: Duration = Duration::from_millis(500);

/// A cluster that the harness has started.
pub struct LocalCluster {
    cluster: IsolatedCluster,
    /// A member that was added but not promoted yet.
    learner: Option<usize>,
    neighbour: Option<Neighbour>,
}

/// API calls through the Rust client.
pub struct ApiClient {
    runtime: Handle,
    client: Client,
    quick: Client,
}

impl LocalCluster {
    /// Makes `cluster` the target of a nemesis. Starts no process.
    pub fn new(cluster: IsolatedCluster) -> LocalCluster {
        LocalCluster {
            cluster,
            learner: None,
            neighbour: None,
        }
    }

    /// Returns the namespaces, disks and processes of the members.
    pub fn cluster(&self) -> &IsolatedCluster {
        &self.cluster
    }

    /// Lets a member run the kvd of the cluster's [`Spec`](crate::cluster::Spec) from its next start on.
    pub fn upgrade(&mut self, member: usize) -> Result<()> {
        self.cluster.install(member, &self.cluster.spec().kvd.clone())
    }
}

fn both_members(from: Side, to: Side) -> Result<(usize, usize)> {
    match (from, to) {
        (Side::Member(from), Side::Member(to)) => Ok((from, to)),
        _ => anyhow::bail!("delay and half-open need a link between members"),
    }
}

impl TargetCluster for LocalCluster {
    fn names(&self) -> Vec<String> {
        self.cluster.names()
    }

    fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    fn is_running(&mut self, member: usize) -> bool {
        self.cluster.is_running(member).unwrap_or(false)
    }

    fn exit(&mut self, member: usize) -> Result<Option<Exit>> {
        self.cluster.ended(member)
    }

    fn start(&mut self, member: usize) -> Result<()> {
        self.cluster.start(member)
    }

    fn kill(&mut self, member: usize) -> Result<()> {
        self.cluster.kill(member).map(drop)
    }

    fn terminate(&mut self, member: usize) -> Result<Option<Exit>> {
        let code = self.cluster.terminate(member)?;
        Ok(code.filter(|code| *code != 0).map(|code| Exit {
            code: Some(code),
            signal: None,
            log: String::new(),
        }))
    }

    fn pause(&mut self, member: usize) -> Result<()> {
        self.cluster.pause(member).map(drop)
    }

    fn resume(&mut self, member: usize) -> Result<()> {
        self.cluster.resume(member).map(drop)
    }

    fn start_with_kill_at_install(&mut self, member: usize) -> Result<()> {
        self.cluster.start_with_kill_at_install(member)
    }

    fn stall_disk(&mut self, member: usize) -> Result<()> {
        self.cluster.stall_disk(member)
    }

    fn stall_log(&mut self, member: usize) -> Result<()> {
        self.cluster.stall_log(member)
    }

    fn power_cut(&mut self, members: &[usize]) -> Result<()> {
        self.cluster.power_cut(members)
    }

    fn cut(&mut self, from: Side, to: Side, cut: bool) -> Result<()> {
        if cut {
            self.cluster.network().cut(from, to)
        } else {
            self.cluster.network().heal(from, to)
        }
    }

    fn loss(&mut self, from: Side, to: Side, percent: u8) -> Result<()> {
        self.cluster.network().loss(from, to, percent)
    }

    fn delay(&mut self, from: Side, to: Side, delay: Duration, jitter: Duration) -> Result<()> {
        let (from, to) = both_members(from, to)?;
        self.cluster.network().delay(from, to, delay, jitter)
    }

    fn close_ports(&mut self, member: usize, closed: Option<ClosedPorts>) -> Result<()> {
        self.cluster.network().close_ports(member, closed)
    }

    fn half_open(&mut self, from: Side, to: Side, stuck: bool) -> Result<()> {
        let (from, to) = both_members(from, to)?;
        self.cluster.network().half_open(from, to, stuck)
    }

    fn heal_network(&mut self) -> Result<()> {
        self.cluster.network().heal_all()
    }

    fn disk_full(&mut self, member: usize, full: bool) -> Result<()> {
        self.cluster.disk_full(member, full)
    }

    fn disk_errors(&mut self, member: usize, failing: bool) -> Result<()> {
        if failing {
            self.cluster.disk_errors(member)
        } else {
            self.cluster.disk_sound(member).map(drop)
        }
    }

    fn has_staging_failed(&self, member: usize) -> Result<bool> {
        self.cluster.has_staging_failed(member)
    }

    fn slow_disk(&mut self, member: usize, bytes_per_second: Option<u64>) -> Result<()> {
        self.cluster.slow_disk(member, bytes_per_second)
    }

    fn inject_syscall_faults(&mut self, member: usize, injection: Option<&str>) -> Result<()> {
        match injection {
            Some(injection) => self.cluster.inject(member, injection).map(drop),
            None => self.cluster.stop_injecting(member).map(drop),
        }
    }

    fn restore_older_copy(&mut self, member: usize) -> Result<Option<Exit>> {
        self.cluster.restore_older_copy(member)
    }

    fn fail_log_output(&mut self, member: usize, fails: bool) -> Result<Option<Exit>> {
        let exit = self.terminate(member)?;
        self.cluster.fail_log_output(member, fails)?;
        self.cluster.start(member)?;
        Ok(exit)
    }

    fn start_neighbour(&mut self, member: usize, attack: Attack) -> Result<()> {
        let tls = tls::certificates().map(|certificates| TlsConnector::new(certificates.client_options()));
        let endpoint = &self.cluster.endpoints()[member];
        self.neighbour = Some(Neighbour::start(attack, endpoint, tls.transpose()?)?);
        Ok(())
    }

    fn stop_neighbour(&mut self) -> Result<()> {
        self.neighbour.take().map(Neighbour::stop).transpose().map(drop)
    }

    fn rot(&mut self, member: usize, seed: u64) -> Result<Option<String>> {
        self.cluster.rot(member, &mut StdRng::seed_from_u64(seed))
    }

    fn join(&mut self) -> Result<usize> {
        if let Some(learner) = self.learner {
            self.cluster.promote(learner)?;
            self.learner = None;
            return Ok(learner);
        }
        let before: Vec<bool> = (0..self.cluster.len())
            .map(|i| self.cluster.is_member(i))
            .collect();
        let joined = self.cluster.join();
        if joined
            .as_ref()
            .is_err_and(|error| error.downcast_ref::<Refused>().is_some())
        {
            let added = |i: &usize| self.cluster.is_member(*i) && !before.get(*i).copied().unwrap_or(false);
            self.learner = (0..self.cluster.len()).find(added);
        }
        joined
    }

    fn remove_late_members(&mut self) -> Result<()> {
        if let Some(learner) = self.learner.take() {
            self.cluster.remove(learner)?;
        }
        self.cluster.remove_late_members()
    }

    fn request_removal(&mut self, member: usize) -> Result<bool> {
        self.cluster.request_removal(member)
    }

    fn remove(&mut self, member: usize) -> Result<()> {
        self.cluster.remove(member)
    }
}

impl ApiClient {
    /// Connects to `endpoints`. The threads of `runtime` must be able to reach them.
    pub fn new(runtime: Handle, endpoints: &[String]) -> Result<ApiClient> {
        let client = |timeout| {
            let options = ClientOptions {
                timeout,
                connect_timeout: STATUS_PATIENCE,
                sync_interval: None,
                dialer: tls::dialer(),
                ..ClientOptions::default()
            };
            let _inside = runtime.enter();
            Client::connect(endpoints, options).context("cannot create the client of the nemesis")
        };
        Ok(ApiClient {
            client: client(CALL_PATIENCE)?,
            quick: client(STATUS_PATIENCE)?,
            runtime: runtime.clone(),
        })
    }
}

impl Api for ApiClient {
    fn leader(&self, endpoints: &[String]) -> Option<usize> {
        let asked = endpoints
            .iter()
            .enumerate()
            .map(|(position, endpoint)| async move {
                let (header, status) = self.quick.status(endpoint).await.ok()?;
                (status.role() == Role::Leader).then_some((header.term, position))
            });
        let responses = self.runtime.block_on(futures::future::join_all(asked));
        // A deposed leader that does not know it yet has an older term.
        responses
            .into_iter()
            .flatten()
            .max()
            .map(|(_, position)| position)
    }

    fn transfer(&self, name: &str) -> Result<()> {
        let to = nezha_client::MemberRef::Name(name.to_owned());
        let moved = self.runtime.block_on(self.client.leader_transfer(Some(&to)));
        moved.map(drop).context("cannot transfer leadership")
    }

    fn gc(&self, endpoint: &str) -> Result<()> {
        let ordered = self.runtime.block_on(self.quick.gc_run(endpoint));
        ordered.map(drop).context("cannot start gc")
    }

    fn purge(&self, endpoint: &str) -> Result<()> {
        let ordered = self.runtime.block_on(self.quick.purge(endpoint, 0));
        ordered.map(drop).context("cannot purge the log")
    }
}
