//! Announces each start of this member to the others, and checks that it is still allowed to run.
//!
//! Two members exchange Raft messages only once each has recorded the start of the other. If a member has
//! recorded a later start than this data directory knows about, the directory must be an older copy, and this
//! member stops. It also stops if another process is already running as the same member. The calls themselves
//! are in `handshake.rs`; this file schedules them.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join;
use nezha_config::Config;
use nezha_raft::{NodeId, PeerIdentity, RaftMembership, Timing};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::BootstrapError;
use super::calls::PeerCaller;
use super::discovery::{CHECK_ALL_TICKS, RETRY_DELAY, WAIT_LOG_INTERVAL};
use super::handshake::{AttemptError, Handshake};
use super::keyed_tasks::KeyedTasks;

/// The address of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// Another member must record this start.
    Member(String),
    /// No other process may respond as this member.
    Own(String),
}

/// The target of an attempt, and the member that has recorded this start, if any.
type Outcome = (Target, Result<Option<NodeId>, AttemptError>);

/// Delays the records until the other checks have ended. A member that cannot recognize a copy would
/// otherwise record it, and refuse the original from then on.
#[derive(Default)]
struct Checks {
    running: BTreeSet<Target>,
    /// The targets whose last response has taken longer than the interval of the calls.
    slow: BTreeSet<Target>,
    is_refused: bool,
}

impl Checks {
    /// Whether the packets of a running check may have been dropped. If the target is only slow, further TLS
    /// handshakes would overload it.
    fn is_overdue(&self, target: &Target) -> bool {
        self.running.contains(target) && !self.slow.contains(target)
    }
}

/// Announces one start of this member.
pub struct Announcer {
    handshake: Arc<Handshake>,
    attempts: KeyedTasks<Target, Outcome>,
    checks: watch::Sender<Checks>,
    /// After this deadline, startup continues without the members that have not responded.
    deadline: Instant,
    /// The members that have recorded this start.
    recorded: BTreeSet<NodeId>,
    /// Why the last attempt has failed.
    problem: String,
    warned: Instant,
}

impl Announcer {
    /// Creates the announcer for the member with this identity and configuration.
    pub fn new(caller: PeerCaller, identity: Arc<PeerIdentity>, config: &Config) -> Self {
        identity.set_token_ttl_ms(identity.node_id, config.auth.token_ttl_ms());
        Self {
            deadline: Instant::now() + caller.timing.start_wait(),
            handshake: Arc::new(Handshake::new(caller, identity, config)),
            attempts: KeyedTasks::default(),
            checks: watch::Sender::default(),
            recorded: BTreeSet::new(),
            problem: String::new(),
            warned: Instant::now(),
        }
    }

    /// Announces the start to the members at these peer addresses, until at least `needed` members have
    /// recorded it. Waits [`Timing::start_wait`] for the others, whose attempts then continue.
    ///
    /// Errors: this member must not run.
    pub async fn announce(&mut self, addrs: &[String], needed: usize) -> Result<(), BootstrapError> {
        let own = Target::Own(self.handshake.addresses.peer_addr());
        let members = Vec::from_iter(addrs.iter().cloned().map(Target::Member));
        self.checks.send_modify(|checks| {
            checks.running.insert(own.clone());
            checks.running.extend(members.clone());
        });
        self.spawn(own);
        let mut logged = Instant::now();
        loop {
            for member in &members {
                self.spawn(member.clone());
            }
            let next_round = Instant::now() + RETRY_DELAY;
            let deadline = self.deadline.max(next_round);
            while let Ok(Some(outcome)) = timeout_at(deadline, self.attempts.next()).await {
                self.finish(outcome)?;
            }
            let recorded = self.recorded.len();
            if recorded >= needed {
                return Ok(());
            }
            if logged.elapsed() > WAIT_LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!(
                    recorded,
                    needed,
                    problem = self.problem,
                    "waiting for the other members"
                );
            }
            sleep_until(next_round).await;
        }
    }

    /// Announces the start to members that were down or were added later, and sends the addresses of this
    /// member to the leader. `others`: peer addresses to use until Raft knows the members. Returns the reason
    /// when this member must stop.
    pub async fn run(mut self, raft: Arc<RaftMembership>, others: Vec<String>) -> BootstrapError {
        let addresses = self.handshake.addresses.clone();
        let metrics = raft.monitor().metrics();
        let me = self.handshake.identity.node_id;
        // In a cluster of one member, no peer checks the old address.
        if let Some(own) = metrics.members.iter().find(|member| member.id == me)
            && own.node.peer_addr != addresses.peer_addr()
        {
            self.spawn(Target::Own(own.node.peer_addr.clone()));
        }
        tokio::select! {
            biased;
            ((), never) = join(addresses.advertise(&raft), addresses.follow(&raft)) => match never {},
            refused = self.call_members(&raft, &others) => refused,
        }
    }

    async fn call_members(&mut self, raft: &Arc<RaftMembership>, others: &[String]) -> BootstrapError {
        let identity = self.handshake.identity.clone();
        let mut extra_calls = JoinSet::new();
        for tick in 1u64.. {
            sleep(Timing::DISCOVERY_INTERVAL).await;
            while let Some(outcome) = self.attempts.try_next() {
                if let Err(error) = self.finish(outcome) {
                    return error;
                }
            }
            while extra_calls.try_join_next().is_some() {}
            if raft.was_removed(identity.node_id) {
                return self.handshake.removed();
            }
            let checks_all = tick.is_multiple_of(CHECK_ALL_TICKS);
            for addr in self.due_addrs(raft, others, checks_all) {
                let target = Target::Member(addr.clone());
                let request = self.handshake.request(&addr);
                // An attempt whose packets were dropped lasts longer than empty members wait for a call.
                if request.known_member.is_some() && self.checks.borrow().is_overdue(&target) {
                    let caller = self.handshake.caller.clone();
                    // The call times out before the dialer starts a second connection attempt.
                    let limit = caller.timing.start_wait() - Timing::DISCOVERY_INTERVAL;
                    extra_calls.spawn(timeout(
                        limit,
                        async move { caller.identify(&addr, &request).await },
                    ));
                }
                self.spawn(target);
            }
            if checks_all {
                identity.retain_token_ttls(|id| !raft.was_removed(id));
            }
        }
        unreachable!("the counter does not overflow within the lifetime of a process")
    }

    /// Returns the peer addresses to call now.
    fn due_addrs(&self, raft: &Arc<RaftMembership>, others: &[String], checks_all: bool) -> BTreeSet<String> {
        let identity = &self.handshake.identity;
        let metrics = raft.monitor().metrics();
        let has_new_addrs = self.handshake.addresses.unrecorded().is_some();
        // Members without contact may have lost their disks, and must learn in time that the cluster
        // exists.
        let is_due =
            |id| has_new_addrs || !identity.is_announced_to(id) || raft.has_lost_contact(id) || checks_all;
        let members = metrics
            .members
            .iter()
            .filter(|member| member.id != identity.node_id);
        let due = members.filter(|member| is_due(member.id));
        let mut addrs: BTreeSet<String> = due
            .clone()
            .map(|member| {
                identity
                    .addr_of(member.id)
                    .unwrap_or(member.node.peer_addr.clone())
            })
            .collect();
        // Members that have moved at the same time find each other only at these addresses.
        addrs.extend(due.filter_map(|member| member.node.planned_peer_addr.clone()));
        if metrics.members.is_empty() {
            addrs.extend(others.iter().cloned());
        }
        // A member that was added while this one was down is missing from the membership here. It sends
        // no log and accepts no vote until this start is announced to it. The current leader may be
        // another member, so this check also runs periodically.
        if metrics.leader.is_none() || checks_all {
            let recorded = identity.peers.addrs().into_iter();
            let unannounced =
                recorded.filter(|(id, _)| !identity.is_announced_to(*id) && !raft.was_removed(*id));
            addrs.extend(unannounced.map(|(_, addr)| addr));
        }
        addrs
    }

    /// Starts an attempt, unless one for `target` is in flight.
    fn spawn(&mut self, target: Target) {
        let handshake = self.handshake.clone();
        let checks = self.checks.clone();
        let deadline = self.deadline;
        self.attempts.spawn(target.clone(), async move {
            let result = attempt(&handshake, &target, &checks, deadline).await;
            (target, result)
        });
    }

    /// Records the outcome of an attempt. Errors: this member must not run.
    fn finish(&mut self, (target, result): Outcome) -> Result<(), BootstrapError> {
        let (Target::Member(addr) | Target::Own(addr)) = target;
        match result {
            Ok(member) => self.recorded.extend(member),
            Err(AttemptError::Fatal(error)) => return Err(error),
            Err(AttemptError::Retry(reason)) if self.warned.elapsed() > WAIT_LOG_INTERVAL => {
                self.warned = Instant::now();
                tracing::warn!(addr, reason, "announcing this start failed, retrying");
            }
            // The network of Raft reports broken links.
            Err(AttemptError::Retry(reason) | AttemptError::Unreachable(reason)) => {
                tracing::debug!(addr, reason, "calling a member failed, retrying");
                self.problem = format!("{addr}: {reason}");
            }
        }
        Ok(())
    }
}

/// Checks `target`, waits for the other `checks` until `deadline`, and then announces the start.
async fn attempt(
    handshake: &Handshake,
    target: &Target,
    checks: &watch::Sender<Checks>,
    deadline: Instant,
) -> Result<Option<NodeId>, AttemptError> {
    // Before the calls, so that each start advertises once: the local membership may be outdated.
    let new_addrs = handshake.addresses.unrecorded();
    checks.send_if_modified(|checks| checks.running.insert(target.clone()));
    let started = Instant::now();
    let checked = match target {
        Target::Member(addr) => handshake.check(addr).await.map(Some),
        Target::Own(addr) => handshake.check_own_addr(addr).await.map(|()| None),
    };
    checks.send_modify(|checks| {
        checks.running.remove(target);
        if started.elapsed() <= Timing::DISCOVERY_INTERVAL {
            checks.slow.remove(target);
        } else if checked.is_ok() {
            checks.slow.insert(target.clone());
        }
        checks.is_refused |= matches!(checked, Err(AttemptError::Fatal(_)));
    });
    let Some(member) = checked? else {
        return Ok(None);
    };
    let mut changes = checks.subscribe();
    let _ = timeout_at(deadline, changes.wait_for(|checks| checks.running.is_empty())).await;
    if checks.borrow().is_refused {
        return Ok(None);
    }
    let id = handshake.announce(&member).await?;
    if let Some(addrs) = new_addrs {
        handshake.advertise(member, addrs).await?;
    }
    Ok(Some(id))
}
