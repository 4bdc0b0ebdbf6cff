//! Slowly compares this member's keys, history and system table with the voters' in the background, so that
//! an inconsistent replica is found while the others still hold the right data.
//!
//! The majority hash wins, regardless of who the leader is, and a member only ever marks itself as
//! inconsistent. It rechecks a range for as long as it differs, and clears its mark only after a full pass in
//! which it agreed with the majority. It reads no values, so it rests while `kvctl check replicas` has marked
//! this member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use nezha_api::errors::{ApiError, CallError, Reason};
use nezha_api::v1::{Agreement, HashRequest, HashResponse};
use nezha_membership::member_client;
use nezha_raft::{MemberInfo, NodeId, RaftMonitor};
use nezha_status::replicas::{Replicas, hash_at_common_index, majority_hash};
use nezha_store::{Difference, StoreReader};
use nezha_transport::Dialer;
use tokio::time::{Instant, sleep, timeout};

use crate::node_state::{NodeState, Readiness};

/// Average delay between ranges. It is varied so that members do not compete for each other's hashing slots.
const INTERVAL: Duration = Duration::from_secs(10);
/// Delay between two ranges while a marked member agrees with the majority.
const CLEARING_INTERVAL: Duration = Duration::from_millis(100);
/// Keys, changes of the history, and rows of the system table per range. Values are not read, because
/// checksums protect them.
const RANGE_KEYS: u64 = 20_000;
/// Delay after an attempt in which missing hashes prevent a majority. A member may only be restarting.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often to save the key from which the check resumes after a restart.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// Hashes a range of this member within a timeout, as the call `Hash` does.
pub type OwnHash =
    Box<dyn Fn(HashRequest, Duration) -> BoxFuture<'static, Result<HashResponse, CallError>> + Send + Sync>;

/// Compares this member with the others, and marks it if it differs.
pub struct ReplicaCheck {
    node_id: NodeId,
    raft: Arc<RaftMonitor>,
    store: Arc<StoreReader>,
    readiness: Arc<Readiness>,
    own_hash: OwnHash,
    dialer: Dialer,
    pass: Pass,
}

/// Progress through keys, history and system table. The shorter ones start again until all are complete.
#[derive(Default)]
struct Pass {
    start: Bytes,
    history_start: u64,
    /// The revision at the start of the pass. The history may grow faster than it is compared.
    history_end: Option<u64>,
    system_start: Bytes,
    has_all_rows: bool,
    has_all_keys: bool,
    has_all_history: bool,
    /// Whether the current range has differed. The pass must then start again.
    has_differed: bool,
}

impl Pass {
    /// Moves on after a range that agrees with the majority. Returns true at the end of a pass without a
    /// difference.
    fn advance(&mut self, ours: &HashResponse) -> bool {
        let has_more_keys = ours.keys == RANGE_KEYS;
        self.start = if has_more_keys {
            Bytes::from([&ours.last_key[..], &[0]].concat())
        } else {
            Bytes::new()
        };
        self.history_start = ours.history_next;
        self.system_start = ours.system_next.clone();
        self.has_all_rows |= ours.system_next.is_empty();
        let revision = ours.header.as_ref().map_or(0, |header| header.revision);
        let history_end = *self.history_end.get_or_insert(revision);
        self.has_all_keys |= !has_more_keys;
        self.has_all_history |= !(1..=history_end).contains(&ours.history_next);
        let is_clean = self.has_all_keys && self.has_all_history && self.has_all_rows && !self.has_differed;
        if is_clean || self.has_differed {
            *self = Pass::default();
        }
        is_clean
    }
}

/// The hash of a member, or the reason with which it has failed.
type HashResult = Result<HashResponse, Option<Reason>>;

/// The hashes of one range at one log index.
struct Comparison {
    ours: HashResponse,
    /// This member and each other voter.
    members: Vec<MemberHash>,
}

struct MemberHash {
    is_voter: bool,
    /// `None` if the call has failed.
    hash: Option<HashResponse>,
}

impl Comparison {
    /// `results` has the result of this member, followed by those of the other voters. Returns `None` if this
    /// member has no hash, or if too many members had already passed the log index.
    fn new(is_voter: bool, results: &[HashResult]) -> Option<Self> {
        let members = results.iter().enumerate();
        let members = members
            .map(|(at, hash)| MemberHash {
                is_voter: at > 0 || is_voter,
                hash: hash.clone().ok(),
            })
            .collect();
        let comparison = Self {
            ours: results[0].clone().ok()?,
            members,
        };
        let is_too_early = results.contains(&Err(Some(Reason::InvalidState)));
        (!is_too_early || comparison.majority().is_some()).then_some(comparison)
    }

    fn voter_hashes(&self) -> impl Iterator<Item = Option<&HashResponse>> {
        let voters = self.members.iter().filter(|member| member.is_voter);
        voters.map(|voter| voter.hash.as_ref())
    }

    fn majority(&self) -> Option<&Bytes> {
        majority_hash(self.voter_hashes())
    }

    fn has_all_voters(&self) -> bool {
        self.voter_hashes().all(|hash| hash.is_some())
    }

    /// Returns the hashes that differ from ours; only those of the majority if there is one.
    fn opponents(&self) -> impl Iterator<Item = &HashResponse> {
        let majority = self.majority();
        let hashes = self.members.iter().filter_map(|member| member.hash.as_ref());
        hashes.filter(move |other| {
            other.hash != self.ours.hash && majority.is_none_or(|hash| other.hash == hash)
        })
    }

    /// Returns how this member compares in this range; `None` if the hashes add nothing to what is known.
    fn verdict(&self) -> Option<Agreement> {
        let majority = self.majority();
        // If each member differs in another range, each is outvoted, but none is correct.
        let has_unmarked_opponent = self
            .opponents()
            .any(|other| other.agreement() == Agreement::Unspecified);
        if majority == Some(&self.ours.hash) {
            Some(Agreement::Unspecified)
        } else if majority.is_some() && has_unmarked_opponent {
            Some(Agreement::Minority)
        } else if self.ours.agreement() == Agreement::Minority {
            // The earlier verdict stands while a correct member may exist.
            (self.has_all_voters() && !has_unmarked_opponent).then_some(Agreement::Disputed)
        } else {
            // A member that is known to be wrong casts no doubt on this one, unless it is part of a majority.
            let mut opponents = self.opponents();
            let is_disputed =
                majority.is_some() || opponents.any(|other| other.agreement() != Agreement::Minority);
            is_disputed.then_some(Agreement::Disputed)
        }
    }

    fn difference(&self, is_minority: bool) -> Difference {
        let names = Difference::list(self.opponents().map(|other| other.name.as_str()));
        let consequence = if is_minority {
            "they are the majority, so this member serves no reads. Next: if `kvctl status` shows that they \
             are healthy, replace this member, see docs/operating/recovery.md"
        } else {
            "no majority shows which are correct. Next: keep all data directories, start all members, and \
             run `kvctl check replicas`"
        };
        let index = self.ours.applied_index;
        Difference {
            is_minority,
            is_checked: false,
            description: format!(
                "keys, history, leases, alarms or users differ from those of {names} at log index {index}; \
                 {consequence}"
            ),
        }
    }
}

impl ReplicaCheck {
    /// Creates the check for `node`. `dialer` connects to peer ports.
    pub fn new(node: &NodeState, own_hash: OwnHash, dialer: Dialer) -> Self {
        Self {
            node_id: node.node_id,
            raft: node.raft.monitor().clone(),
            store: node.store.reader().clone(),
            readiness: node.readiness.clone(),
            own_hash,
            dialer,
            pass: Pass::default(),
        }
    }

    /// Compares one range after another until the node stops.
    pub async fn run(mut self) {
        self.pass.start = self.store.marks().comparison_start();
        let mut has_agreed = true;
        let mut saved = Instant::now();
        loop {
            if has_agreed && self.store.marks().difference().is_some() {
                sleep(CLEARING_INTERVAL).await;
            } else {
                sleep(INTERVAL.mul_f64(rand::random_range(0.8..1.2))).await;
            }
            if self.readiness.is_ready() {
                has_agreed = self.check_range().await;
            }
            if saved.elapsed() >= SAVE_INTERVAL {
                saved = Instant::now();
                let store = self.store.clone();
                let start = self.pass.start.clone();
                let save = move || store.marks().set_comparison_start(&start);
                // Fails only while the process is exiting.
                let _ = self.store.executor().spawn_blocking(save).await;
            }
        }
    }

    /// Compares the next range, and updates the mark. Returns whether the range agrees with the majority.
    async fn check_range(&mut self) -> bool {
        let store = self.store.clone();
        if store.marks().difference().is_some_and(|known| known.is_checked) {
            return false;
        }
        let number = store.super_version().number();
        let Some(comparison) = self.compare().await else {
            return false;
        };
        let Some(verdict) = comparison.verdict() else {
            return false;
        };
        let agrees = verdict == Agreement::Unspecified;
        self.pass.has_differed |= !agrees;
        let is_certain = !agrees || self.pass.advance(&comparison.ours);
        if is_certain && verdict != comparison.ours.agreement() {
            let difference = (!agrees).then(|| comparison.difference(verdict == Agreement::Minority));
            match &difference {
                Some(difference) => tracing::error!("{}", difference.description),
                None => tracing::info!("keys agree with those of the majority again"),
            }
            let executor = store.executor().clone();
            let marking = executor.spawn_blocking(move || store.set_difference(number, difference));
            // Fails only while the process is exiting.
            let _ = marking.await;
        }
        agrees
    }

    /// Returns the hashes of the current range; `None` if the members have reached no common log index.
    async fn compare(&self) -> Option<Comparison> {
        let range = HashRequest {
            start: self.pass.start.clone(),
            keys_only: true,
            limit_keys: RANGE_KEYS,
            history_start: self.pass.history_start.max(1),
            system_start: Some(self.pass.system_start.clone()),
            ..HashRequest::default()
        };
        let results = hash_at_common_index(self, &range).await;
        Comparison::new(self.is_voter(), &results)
    }

    fn is_voter(&self) -> bool {
        let members = self.raft.metrics().members;
        members
            .iter()
            .any(|member| member.voter && member.id == self.node_id)
    }

    async fn hash_of(&self, member: &MemberInfo, request: HashRequest) -> HashResult {
        let timing = self.raft.timing();
        let connecting = member_client::connect(&self.dialer, &self.raft, member);
        let Ok(Ok(mut client)) = timeout(timing.outage(), connecting).await else {
            return Err(None);
        };
        let response = timeout(timing.attempt_timeout(), client.hash(request))
            .await
            .or(Err(None))?;
        Ok(response
            .map_err(|status| ApiError::from_status(&status).reason)?
            .into_inner())
    }
}

impl Replicas for ReplicaCheck {
    type Error = Option<Reason>;

    /// Allows the chosen log index to be up to a second ahead, which is enough to connect to a distant
    /// member.
    const INDEX_TIMEOUT: Duration = Duration::from_secs(2);

    async fn applied_index(&self) -> u64 {
        self.raft.metrics().committed
    }

    async fn hash_each(&self, request: HashRequest) -> Vec<HashResult> {
        let members = self.raft.metrics().members;
        let others = members
            .iter()
            .filter(|member| member.voter && member.id != self.node_id);
        let theirs = join_all(others.map(|member| self.hash_of(member, request.clone())));
        let ours = (self.own_hash)(request.clone(), self.raft.timing().attempt_timeout());
        let (ours, mut results) = tokio::join!(ours, theirs);
        results.insert(0, ours.map_err(|error| error.reason));
        if !self.is_final(&results) {
            sleep(RETRY_DELAY).await;
        }
        results
    }

    fn is_final(&self, results: &[HashResult]) -> bool {
        let comparison = Comparison::new(self.is_voter(), results);
        comparison.is_some_and(|found| found.majority().is_some() || found.has_all_voters())
    }
}

#[cfg(test)]
mod tests {
    use nezha_api::v1::ResponseHeader;

    use super::*;

    /// Returns the verdict of the first member. Each word is a hash, with `!` for the minority and `?` for a
    /// dispute; `-` is a voter without a hash, and `l` marks a learner.
    fn verdict(members: &str) -> Option<Agreement> {
        let member = |word: &str| {
            let agreement = match &word[1..] {
                "!" => Agreement::Minority,
                "?" => Agreement::Disputed,
                _ => Agreement::Unspecified,
            };
            let hash = HashResponse {
                hash: Bytes::copy_from_slice(&word.as_bytes()[..1]),
                agreement: agreement.into(),
                ..HashResponse::default()
            };
            MemberHash {
                is_voter: !word.ends_with('l'),
                hash: Some(hash).filter(|_| word != "-"),
            }
        };
        let members: Vec<_> = members.split(' ').map(member).collect();
        let ours = members[0].hash.clone().unwrap();
        Comparison { ours, members }.verdict()
    }

    #[test]
    fn only_a_majority_of_all_voters_decides() {
        let cases: [(Option<Agreement>, &[&str]); 4] = [
            (
                Some(Agreement::Unspecified),
                &["a", "a a b", "a! a -", "a a b bl bl", "al a a b"],
            ),
            (
                Some(Agreement::Minority),
                &["a b b", "a? b? b", "al b b a", "a a b b b"],
            ),
            (
                Some(Agreement::Disputed),
                &[
                    "a b",
                    "a b c",
                    "a b -",
                    "a b b - -",
                    "a b! b!",
                    "a! b! b?",
                    "a! b? c?",
                ],
            ),
            (None, &["a - -", "a b! -", "a! b -", "a! b! -", "a a - - -"]),
        ];
        for (expected, cases) in cases {
            for members in cases {
                assert_eq!(verdict(members), expected, "{members}");
            }
        }
    }

    #[test]
    fn a_pass_is_clean_only_with_all_keys_changes_and_rows() {
        let range = |keys, history_next| HashResponse {
            header: Some(ResponseHeader {
                revision: 100,
                ..ResponseHeader::default()
            }),
            keys,
            history_next,
            ..HashResponse::default()
        };
        let mut pass = Pass::default();
        assert!(!pass.advance(&range(1, 50)), "more history");
        assert!(pass.advance(&range(RANGE_KEYS, 101)));
        assert!(!pass.advance(&range(RANGE_KEYS, 0)), "more keys");
        pass.has_differed = true;
        assert!(
            !pass.advance(&range(1, 0)),
            "the difference may be in another range now"
        );
        assert!(pass.advance(&range(1, 0)));
        let mut more_rows = range(1, 0);
        more_rows.system_next = "row".into();
        assert!(!pass.advance(&more_rows));
        assert_eq!(pass.system_start, "row");
        assert!(pass.advance(&range(1, 0)));
    }
}
