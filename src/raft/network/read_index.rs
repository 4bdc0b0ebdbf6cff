//! Linearizable reads with a read index, on any member.
//!
//! Reads are batched into *rounds*. A round obtains one read index for all the reads that were waiting when
//! it started, and then waits until this member has applied that index. The leader obtains it by having a
//! quorum confirm its leadership (`read_quorum` chooses whom to ask), while a follower or learner requests it
//! from the leader.
//!
//! The read index is from Ongaro's dissertation, section 6.4.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_store::StoreReader;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::NetworkFactory;
use super::read_quorum::LeaderState;
use crate::leadership::contact::LeaderContact;
use crate::state_machine::Raft;
use crate::types::codec::vote_from_vlog;
use crate::types::errors::ReadError;
use crate::types::{NodeId, Vote};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Maximum number of reads that wait for a round.
const QUEUE: usize = 64 * 1024;

/// Number of concurrent rounds that may start without pacing. That is enough for nearby members, whose reads
/// then share rounds and save CPU time.
const UNPACED_ROUNDS: usize = 2;

/// Number of additional rounds that may start, evenly spaced, during one round. With distant members, a read
/// then waits only a fraction of a round trip for its round to start.
const PACED_ROUNDS: u32 = 32;

/// Minimum time between the starts of two paced rounds.
const INTERVAL_MIN: Duration = Duration::from_micros(500);

/// Maximum number of concurrent rounds. It is reached only when rounds suddenly take much longer than the
/// last one.
const ROUNDS_MAX: usize = 2 * PACED_ROUNDS as usize;

/// A follower counts as lagging if it applies nothing for this long while a read is waiting.
const APPLY_WAIT: Duration = Duration::from_secs(3);

/// After this many waits, a follower counts as lagging even if it is making progress. Together they exceed
/// the 7 s after which a busy etcd follower fails its requests.
const APPLY_WAITS_MAX: u32 = 3;

/// A read index that this member has applied.
type RoundResult = Result<u64, ReadError>;
type Waiter = oneshot::Sender<RoundResult>;

/// The rounds of this member in both roles. Cheap to clone.
#[derive(Clone)]
pub struct ReadIndex {
    runner: Arc<RoundRunner>,
    as_leader: Rounds,
    as_follower: Rounds,
}

impl ReadIndex {
    /// Starts the tasks that run the rounds. They end when the last clone is dropped.
    pub fn spawn(
        raft: Raft,
        store: Arc<StoreReader>,
        network: NetworkFactory,
        contact: LeaderContact,
    ) -> Self {
        let runner = Arc::new(RoundRunner {
            raft,
            store,
            network,
            contact,
            overdue: AtomicU64::new(0),
        });
        Self {
            as_leader: Rounds::of_leader(runner.clone()),
            as_follower: Rounds::of_follower(runner.clone()),
            runner,
        }
    }

    /// Waits until this member has applied every entry that was committed before the call.
    pub async fn barrier(&self) -> RoundResult {
        match self.runner.contact.current_leader() {
            Some(leader) if leader == *self.runner.raft.node_id() => self.as_leader.join().await,
            Some(_) => self.as_follower.join().await,
            None => Err(ReadError::NotLeader),
        }
    }

    /// Like [`ReadIndex::barrier`], but succeeds only if a quorum confirms that this member is the leader.
    pub async fn confirm_leader(&self) -> RoundResult {
        self.as_leader.join().await
    }

    /// Returns a read index for the member `caller`, which has stated `vote`. This member may not have
    /// applied it yet.
    pub async fn for_member(&self, caller: NodeId, vote: Vote) -> RoundResult {
        let read_index = match LeaderState::read(&self.runner.raft).await {
            Some(leader) if leader.is_confirmed_by(caller, vote) => leader.committed,
            _ => self.confirm_leader().await?,
        };
        self.runner.network.commit_delay.expedite(caller, read_index);
        Ok(read_index)
    }
}

/// Batches reads into rounds. A read never joins a round that has already started, because that round's index
/// could miss a write that was acknowledged just before the read arrived. Rounds overlap, or a read under
/// load would wait for the current round and then for its own.
#[derive(Clone)]
struct Rounds {
    queue: mpsc::Sender<Waiter>,
}

impl Rounds {
    fn of_leader(runner: Arc<RoundRunner>) -> Self {
        let start = move || runner.clone().leader_round();
        planted!("read-index-reused" => return planted_bugs::reuse_last_round(Self::spawn(start)));
        Self::spawn(start)
    }

    fn of_follower(runner: Arc<RoundRunner>) -> Self {
        let start = move || runner.clone().follower_round();
        planted!("follower-reuses-read-index" => return planted_bugs::reuse_last_round(Self::spawn(start)));
        Self::spawn(start)
    }

    /// Starts the task that calls `start` for each round.
    fn spawn<F>(start: impl Fn() -> F + Send + 'static) -> Self
    where
        F: Future<Output = RoundResult> + Send + 'static,
    {
        let (queue, mut waiting) = mpsc::channel::<Waiter>(QUEUE);
        tokio::spawn(async move {
            let mut running = RunningRounds::new();
            while let Some(first) = waiting.recv().await {
                running.wait_for_next_start().await;
                let mut reads = vec![first];
                waiting.recv_many(&mut reads, waiting.len()).await;
                running.spawn(start(), reads);
            }
        });
        Self { queue }
    }

    /// Waits for the result of the next round.
    async fn join(&self) -> RoundResult {
        let (tx, rx) = oneshot::channel();
        let stopped = || ReadError::Stopped {
            reason: "the node is stopping".into(),
        };
        self.queue.send(tx).await.map_err(|_| stopped())?;
        rx.await.map_err(|_| stopped())?
    }
}

/// Paces the starts of rounds.
struct RunningRounds {
    /// Each task returns the duration of its round.
    tasks: JoinSet<Duration>,
    last_start: Instant,
    last_duration: Duration,
}

impl RunningRounds {
    fn new() -> Self {
        Self {
            tasks: JoinSet::new(),
            last_start: Instant::now(),
            last_duration: Duration::ZERO,
        }
    }

    /// Waits until another round may start.
    async fn wait_for_next_start(&mut self) {
        while self.tasks.len() >= UNPACED_ROUNDS {
            let due = self.last_start + INTERVAL_MIN.max(self.last_duration / PACED_ROUNDS);
            let is_below_max = self.tasks.len() < ROUNDS_MAX;
            tokio::select! {
                biased;
                ended = self.tasks.join_next() => {
                    self.last_duration = ended.and_then(Result::ok).unwrap_or_default();
                }
                // A round that is due starts now, because a timer would wait for the next millisecond.
                () = async {}, if is_below_max && Instant::now() >= due => return,
                () = sleep_until(due), if is_below_max => return,
            }
        }
    }

    /// Runs `round` in the background, and sends its result to `reads`.
    fn spawn(&mut self, round: impl Future<Output = RoundResult> + Send + 'static, reads: Vec<Waiter>) {
        let started = Instant::now();
        self.last_start = started;
        self.tasks.spawn(async move {
            let result = round.await;
            for read in reads {
                let _ = read.send(result.clone());
            }
            started.elapsed()
        });
    }
}

/// Runs the rounds of this member.
struct RoundRunner {
    raft: Raft,
    store: Arc<StoreReader>,
    network: NetworkFactory,
    contact: LeaderContact,
    /// The highest read index that was not applied in time. Until it is, reads fail without a wait, so that
    /// clients that spread their calls over all members are delayed only once.
    overdue: AtomicU64,
}

impl RoundRunner {
    async fn leader_round(self: Arc<Self>) -> RoundResult {
        let raft = &self.raft;
        planted!("stale-read-deposed" => if let Some(at) = planted_bugs::unconfirmed(raft).await? {
            return Ok(at);
        });
        let by_nearest = async {
            let leader = LeaderState::read(raft).await?;
            leader
                .confirm(&self.network.read_calls)
                .await
                .then_some(leader.committed)
        };
        let read_index = tokio::select! {
            biased;
            read_index = by_nearest => read_index,
            error = self.wait_quorum_lost() => return Err(error),
        };
        match read_index {
            Some(index) => wait_applied(raft, &self.store, index).await.map(|()| index),
            None => self.confirm_by_heartbeats().await,
        }
    }

    async fn wait_quorum_lost(&self) -> ReadError {
        loop {
            tokio::time::sleep(self.network.timing.heartbeat).await;
            if self.contact.has_lost_quorum() {
                let reason = "no responses within the election timeout".into();
                return ReadError::Unavailable { reason };
            }
        }
    }

    /// Runs a round of the leader in openraft, which sends a heartbeat to all members. If one is lost, the
    /// response to a later heartbeat completes the round.
    async fn confirm_by_heartbeats(&self) -> RoundResult {
        let limit = self.network.timing.attempt_timeout();
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(limit);
        let confirmed = tokio::select! {
            biased;
            confirmed = self.raft.get_read_linearizer(option) => confirmed,
            error = self.wait_quorum_lost() => return Err(error),
        };
        let linearizer = confirmed.map_err(|error| match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => ReadError::NotLeader,
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(e)) => ReadError::Unavailable {
                reason: e.to_string(),
            },
            RaftError::Fatal(e) => ReadError::Stopped {
                reason: e.to_string(),
            },
        })?;
        let applied = linearizer.await_ready(&self.raft).await;
        let state = applied.map_err(|e| ReadError::Stopped {
            reason: e.to_string(),
        })?;
        Ok(state.read_log_id().index())
    }

    async fn follower_round(self: Arc<Self>) -> RoundResult {
        if self.store.applied_index() < self.overdue.load(Ordering::Relaxed) {
            return Err(ReadError::Lagging);
        }
        let read_index = self.request_read_index().await?;
        // The leader sends the commit of a read index without a delay.
        for _ in 0..APPLY_WAITS_MAX {
            let applied = self.store.applied_index();
            match timeout(APPLY_WAIT, wait_applied(&self.raft, &self.store, read_index)).await {
                Ok(result) => return result.map(|()| read_index),
                Err(_) if self.store.applied_index() == applied => break,
                Err(_) => {}
            }
        }
        self.overdue.fetch_max(read_index, Ordering::Relaxed);
        Err(ReadError::Lagging)
    }

    async fn request_read_index(self: &Arc<Self>) -> Result<u64, ReadError> {
        let leader = self.contact.current_leader().ok_or(ReadError::NotLeader)?;
        if leader == *self.raft.node_id() {
            // This member was elected while the reads waited for their round.
            return Box::pin(self.clone().leader_round()).await;
        }
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let addrs = membership
            .membership()
            .get_node(&leader)
            .ok_or(ReadError::NotLeader)?;
        self.network.identity().set_member_addr(leader, addrs);
        let vote = vote_from_vlog(self.store.log().vote().ok_or(ReadError::NotLeader)?);
        let response = tokio::select! {
            biased;
            response = self.network.read_calls.read_index(leader, vote) => response,
            // A leader that hangs or is cut off keeps its connections open.
            () = self.contact.wait_replaced(leader) => return Err(ReadError::NotLeader),
        };
        let response = response.map_err(|status| {
            tracing::debug!(leader, %status, "requesting a read index failed");
            ReadError::NotLeader
        })?;
        // This response may overtake the announcement of the transfer.
        if response.is_leader_changing {
            self.contact.expect_successor();
        }
        response.log_index.ok_or(ReadError::NotLeader)
    }
}

/// Waits until this member has applied the entry `log_index`. Errors: Raft has stopped.
pub async fn wait_applied(raft: &Raft, store: &StoreReader, log_index: u64) -> Result<(), ReadError> {
    // The metrics of Raft follow the store with a delay.
    if store.applied_index() >= log_index {
        return Ok(());
    }
    let wait = raft.wait(None);
    let applied = wait.applied_index_at_least(Some(log_index), "a read").await;
    applied.map_err(|e| ReadError::Stopped {
        reason: e.to_string(),
    })?;
    // A discarded store skips entries.
    if store.is_discarded() {
        return Err(ReadError::Lagging);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Returns rounds that take `duration`, and the number of their starts. This number is the read index.
    fn counted_rounds(duration: Duration) -> (Rounds, Arc<AtomicU64>) {
        let started = Arc::new(AtomicU64::new(0));
        let counter = started.clone();
        let rounds = Rounds::spawn(move || {
            let number = counter.fetch_add(1, Ordering::Relaxed) + 1;
            async move {
                sleep(duration).await;
                Ok(number)
            }
        });
        (rounds, started)
    }

    /// Regression: with two concurrent rounds, a read under load waited for up to two round trips.
    #[tokio::test(start_paused = true)]
    async fn reads_share_rounds_that_start_soon_after_their_arrival() {
        const READS: u64 = 4000;
        for round_trip in [10, 50, 300].map(Duration::from_millis) {
            let (rounds, started) = counted_rounds(round_trip);
            rounds.join().await.unwrap();
            let read = async |number| {
                sleep(Duration::from_millis(number / 4)).await;
                let arrived = Instant::now();
                let started_before = started.load(Ordering::Relaxed);
                assert!(rounds.join().await.unwrap() > started_before, "read {number}");
                arrived.elapsed()
            };
            let longest = join_all((0..READS).map(read)).await.into_iter().max().unwrap();
            assert!(longest <= round_trip * 11 / 10, "{longest:?} for {round_trip:?}");
            assert!(started.load(Ordering::Relaxed) < READS / 3);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_hanging_rounds_is_limited() {
        let (rounds, started) = counted_rounds(Duration::from_secs(3600));
        for _ in 0..1000 {
            assert!(timeout(Duration::from_millis(5), rounds.join()).await.is_err());
        }
        assert_eq!(started.load(Ordering::Relaxed), ROUNDS_MAX as u64);
    }
}
