//! Selects the member from which a backup reads.

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::v1::{
    Agreement, GetPositionRequest, HashRequest, LogPosition, ReadLogRequest, ReadLogResponse,
    ReadSnapshotRequest, RecordBackupRequest,
};
use nezha_backup::IndexHash;
use nezha_client::{Client, ClientError, ClientOptions, EndpointFailure, FailureKind};
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;

/// Pause after an error.
pub const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of a call with a small response.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a call that may return the largest value. Pings detect a lost member much sooner.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(5);
/// Timeout of the hash of all keys: the longest time for which a member serves a call.
const HASH_TIMEOUT: Duration = Duration::from_hours(1);
/// How long to wait for one member before also asking the next.
const NEXT_MEMBER_DELAY: Duration = Duration::from_millis(200);
/// Interval at which the list of members is read again.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a member aborts a snapshot without requests.
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
/// Pause between the requests that keep a snapshot alive.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Repeats `call` for up to `time` while members are unavailable. A copy passes the time that it would lose
/// by starting again at another member.
pub async fn retry<T>(
    time: Duration,
    mut call: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let deadline = Instant::now() + time.min(RETRY_TIME_MAX);
    loop {
        match call().await {
            Err(ClientError::Unavailable { .. }) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

/// A connection to one member.
#[derive(Clone)]
pub struct MemberConnection {
    /// For the calls that any member may serve.
    client: Client,
    /// For the reads of a backup. Those of a [`Candidate`] stay with its member, also behind a balancer.
    pub reader: Client,
    pub endpoint: String,
    /// The cluster that has advertised the address; `None` for an address of --endpoints. On this machine,
    /// an advertised address may lead to another cluster.
    advertised_by: Option<u64>,
}

/// The response of a member to [`BackupSource::select`].
pub struct Candidate {
    pub member: MemberConnection,
    pub is_leader: bool,
    pub position: LogPosition,
    /// Size of the log after the requested position; `None` if the member lacks a part of it.
    pub log_bytes: Option<u64>,
}

impl Candidate {
    /// Reads log entries from `first_index` on, at most up to the position. `spent` is the time that starting
    /// again at another member would lose.
    pub async fn read_log(&self, first_index: u64, spent: Duration) -> Result<ReadLogResponse, ClientError> {
        let member = &self.member;
        let request = ReadLogRequest {
            first_index,
            last_index: self.position.index,
        };
        let call = async || member.reader.read_log(&member.endpoint, &request).await;
        let (responder, response) = retry(spent + 2 * RETRY_DELAY, call).await?;
        member.check_cluster(responder.cluster_id, self.position.cluster_id)?;
        Ok(response)
    }
}

impl MemberConnection {
    fn unavailable(&self, kind: FailureKind, cause: String) -> ClientError {
        let endpoint = self.endpoint.clone();
        let failures = vec![EndpointFailure {
            endpoint,
            kind,
            reason: None,
            cause,
        }];
        ClientError::Unavailable { failures }
    }

    async fn in_time<T>(&self, call: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
        let late = |_| self.unavailable(FailureKind::TimedOut, format!("no response in {CALL_TIMEOUT:?}"));
        timeout(CALL_TIMEOUT, call).await.map_err(late)?
    }

    /// Checks that a response is from the expected cluster. A new connection may lead to another one.
    pub fn check_cluster(&self, found: u64, expected: u64) -> Result<(), ClientError> {
        if found == expected {
            return Ok(());
        }
        let cause = format!("belongs to cluster {found:016x}, expected {expected:016x}");
        Err(self.unavailable(FailureKind::NotServing, cause))
    }

    async fn candidate(mut self, after: Option<LogPosition>) -> Result<Candidate, ClientError> {
        let request = GetPositionRequest { after };
        let (header, response) = match self
            .in_time(self.reader.get_position(&self.endpoint, &request))
            .await
        {
            Err(ClientError::Refused { error, .. }) if self.advertised_by.is_some() => {
                return Err(self.unavailable(FailureKind::NotServing, error.message));
            }
            response => response?,
        };
        self.check_cluster(header.cluster_id, self.advertised_by.unwrap_or(header.cluster_id))?;
        self.reader = self.client.for_member(header.cluster_id, header.node_id, None);
        Ok(Candidate {
            member: self,
            is_leader: header.node_id == header.leader_id,
            position: response.position.unwrap_or_default(),
            log_bytes: response.log_bytes,
        })
    }

    /// Hashes the current state of the member, without reading values.
    pub async fn hash(&self, cluster_id: u64) -> Result<IndexHash, ClientError> {
        let request = HashRequest {
            keys_only: true,
            history_start: 1,
            system_start: Some(Default::default()),
            ..HashRequest::default()
        };
        let (header, response) = self.reader.hash(&self.endpoint, request).await?;
        self.check_cluster(header.cluster_id, cluster_id)?;
        if response.agreement() != Agreement::Unspecified {
            return Err(self.unavailable(FailureKind::NotServing, "differs from other members".to_owned()));
        }
        Ok(IndexHash {
            applied_index: response.applied_index,
            hash: response.hash,
        })
    }

    /// Keeps the member from aborting a snapshot while this process waits for the target. Never returns.
    pub async fn keep_alive(self, transfer_id: u64) {
        // Members of 0.5.0 refuse this offset, but also count the request as a sign of life.
        let request = ReadSnapshotRequest {
            transfer_id,
            offset: u64::MAX,
        };
        loop {
            sleep(KEEP_ALIVE_INTERVAL).await;
            // The next read of a chunk reports any problem.
            let _ = self
                .in_time(self.reader.read_snapshot(&self.endpoint, &request))
                .await;
        }
    }

    /// Records the progress of a backup in the cluster.
    pub async fn record(&self, request: RecordBackupRequest) -> Result<(), ClientError> {
        self.in_time(self.client.record_backup(&self.endpoint, &request))
            .await
            .map(drop)
    }
}

/// The members of a cluster.
#[derive(Clone)]
pub struct BackupSource {
    options: ClientOptions,
    /// The last selected one is first.
    members: Vec<MemberConnection>,
    /// All members again, through an endpoint that has responded. Their own addresses may be unreachable.
    relayed: Vec<MemberConnection>,
    /// Id of the last selected member.
    selected_id: Option<u64>,
    /// The last choice of the next selection. The order of `members` does not affect the relayed members.
    skipped_id: Option<u64>,
    next_discovery: Instant,
}

impl BackupSource {
    /// Starts with the members of --endpoints.
    pub fn new(context: &Context) -> Result<BackupSource, ClientError> {
        let mut source = BackupSource {
            options: ClientOptions {
                // Each client has only one of the members.
                on_unreachable: |_| {},
                ..context.options_without_deadline(TRANSFER_TIMEOUT)
            },
            members: Vec::new(),
            relayed: Vec::new(),
            selected_id: None,
            skipped_id: None,
            next_discovery: Instant::now(),
        };
        for endpoint in &context.endpoints {
            source.add(endpoint, None)?;
        }
        Ok(source)
    }

    /// Returns a source with the same members for [`MemberConnection::hash`], whose time grows with the
    /// number of keys.
    pub fn for_hashes(&self) -> Result<BackupSource, ClientError> {
        let mut source = BackupSource {
            members: Vec::new(),
            relayed: Vec::new(),
            next_discovery: Instant::now(),
            ..self.clone()
        };
        source.options.timeout = HASH_TIMEOUT;
        for member in &self.members {
            source.add(&member.endpoint, member.advertised_by)?;
        }
        Ok(source)
    }

    fn add(&mut self, endpoint: &str, advertised_by: Option<u64>) -> Result<(), ClientError> {
        if self.members.iter().all(|member| member.endpoint != endpoint) {
            let client = Client::connect([endpoint], self.options.clone())?;
            self.members.push(MemberConnection {
                reader: client.clone(),
                client,
                endpoint: endpoint.to_owned(),
                advertised_by,
            });
        }
        Ok(())
    }

    /// Makes the last selected member the last choice. Its files may be corrupt.
    pub fn skip_member(&mut self) {
        self.members.rotate_left(1);
        self.skipped_id = self.selected_id;
    }

    /// Returns a member that has all acknowledged writes; if possible, one that `is_preferred`.
    pub async fn select(
        &mut self,
        after: Option<LogPosition>,
        is_preferred: fn(&Candidate) -> bool,
    ) -> Result<Candidate, ClientError> {
        let mut selected = self.ask_members(after, is_preferred).await;
        // A lagging member has no position, but it knows the other members.
        let asked = selected
            .as_ref()
            .map_or(&self.members[0], |found| &found.member)
            .clone();
        if self.next_discovery <= Instant::now() && self.discover(&asked, selected.is_ok()).await.is_ok() {
            selected = self.ask_members(after, is_preferred).await;
        }
        let selected = selected.inspect_err(|_| self.skip_member())?;
        self.selected_id = selected.member.reader.member_id();
        self.skipped_id = None;
        self.members
            .sort_by_key(|member| member.endpoint != selected.member.endpoint);
        Ok(selected)
    }

    async fn ask_members(
        &self,
        after: Option<LogPosition>,
        is_preferred: fn(&Candidate) -> bool,
    ) -> Result<Candidate, ClientError> {
        let members = self.members.iter().chain(&self.relayed).cloned();
        let requests = (0..).zip(members).map(|(rank, member)| async move {
            sleep(NEXT_MEMBER_DELAY * rank).await;
            member.candidate(after).await
        });
        let mut responses = FuturesUnordered::from_iter(requests);
        let mut fallback = None;
        let mut refusal = None;
        let mut failures = Vec::new();
        let mut skipped = None;
        while let Some(response) = responses.next().await {
            match response {
                Ok(candidate) if is_preferred(&candidate) => {
                    if candidate.member.reader.member_id() != self.skipped_id {
                        return Ok(candidate);
                    }
                    skipped = skipped.or(Some(candidate));
                }
                Ok(candidate) => fallback = fallback.or(Some(candidate)),
                Err(ClientError::Unavailable { failures: more }) => failures.extend(more),
                Err(error) => refusal = Some(error),
            }
        }
        // The relayed calls repeat the failure of their endpoint.
        let mut endpoints = HashSet::new();
        failures.retain(|failure| endpoints.insert(failure.endpoint.clone()));
        skipped
            .or(fallback)
            .ok_or(refusal.unwrap_or(ClientError::Unavailable { failures }))
    }

    /// Adds the advertised addresses that `member` knows. Forgets the others only if it `is_current`, because
    /// the list of a member that lags or is cut off may lack newer members.
    async fn discover(&mut self, member: &MemberConnection, is_current: bool) -> Result<(), ClientError> {
        let (header, listed) = member
            .in_time(member.client.member_list_from(&member.endpoint))
            .await?;
        self.next_discovery = Instant::now() + DISCOVERY_INTERVAL;
        self.members.retain(|known| {
            let is_listed = listed.iter().any(|other| other.client_endpoint == known.endpoint);
            known
                .advertised_by
                .is_none_or(|cluster_id| !is_current || is_listed && cluster_id == header.cluster_id)
        });
        let others = listed.iter().filter(|other| other.id != header.node_id);
        self.relayed = Vec::from_iter(others.map(|other| MemberConnection {
            reader: member.client.for_member(header.cluster_id, other.id, None),
            advertised_by: Some(header.cluster_id),
            ..member.clone()
        }));
        for other in listed {
            // A recovered member has no address at first.
            let _ = self.add(&other.client_endpoint, Some(header.cluster_id));
        }
        Ok(())
    }
}
