use futures::future::join_all;
use std::time::{Duration, SystemTime};

use clap::Args;
use nezha_api::client::{Client, ClientError};
use nezha_api::v1::{Member, ResponseHeader, Role, StatusResponse};
use serde::Serialize;

use super::scrub::corruption;
use crate::args::Format;
use crate::clocks::{ClockOffset, differing_clocks};
use crate::context::Context;
use crate::error::{CliError, Exit, cause, check_access};
use crate::output::{cluster_id, format_bytes, format_table, print, print_json, print_json_list};

const EXAMPLES: &str = "\
Examples:
  kvctl status
  kvctl status -w json
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 status

Shows all members, and not only --endpoints. The cluster is healthy if all members are reachable, also
from the leader, and have no errors, a majority confirms the leader, the leader accepts writes, and no
write has waited for its commit for more than 5 s. Otherwise the first line names the reason, and the
slow or absent member. The column ERRORS also shows warnings, such as a certificate that expires within
30 days, or a clock that differs from the others by more than a second. They do not make the cluster
unhealthy.
Exits with 0 if the cluster is healthy, 6 if not, 9 if replicas are inconsistent, 3 if no member is
reachable, 14 if the members require a user or reject the login.
JSON keys: healthy, available, summary, slow_commit (null, or the oldest log entry that waits for its commit
and the members that lack it), cluster_id, leader_id, term, members; of a member: id, name,
endpoint, reachable, role, voter, ready, term, last_log_index, committed_index, applied_index, flushed_index,
purged_index, snapshot_index, lag, keys, live_bytes, disk_bytes, disk_free_bytes, index_cache_bytes,
index_cache_used_bytes, index_hit_rate, uptime_ms, version, feature_level (of the cluster), \
feature_level_max (of
this member), clock_difference_ms (null unless the clock differs), errors, warnings. index_hit_rate is the \
share of reads
that found their key in the index cache.
jsonl prints one member per line.";

/// Timeout for one member, which then counts as unreachable.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `kvctl status`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct StatusArgs {}

/// Status of one endpoint.
struct EndpointStatus {
    endpoint: String,
    result: Result<(ResponseHeader, StatusResponse), ClientError>,
    clock: Option<ClockOffset>,
}

/// Requests the status of all members and prints it.
pub async fn run(context: &Context, _args: StatusArgs) -> Result<(), CliError> {
    // The second half is for members that only the others know.
    let client = context.client_with_timeout((context.timeout / 2).min(MEMBER_TIMEOUT))?;
    let (members, statuses) = fetch(&client, &context.endpoints).await;
    check_access(statuses.iter().map(|status| &status.result))?;
    let report = Report::new(&members, statuses);
    let format = context.table_format();
    match format {
        Format::Json => print_json(format, &report)?,
        Format::Jsonl => print_json_list(format, &report.members)?,
        Format::Simple | Format::Table => print(report.text(format, context.color).as_bytes())?,
    }
    match report.exit() {
        Exit::Ok => Ok(()),
        exit => Err(CliError::Reported(exit)),
    }
}

/// Requests the status of `endpoints` and of all other members that they know.
async fn fetch(client: &Client, endpoints: &[String]) -> (Vec<Member>, Vec<EndpointStatus>) {
    let lists = join_all(endpoints.iter().map(|endpoint| client.member_list_from(endpoint)));
    let (lists, mut statuses) = tokio::join!(lists, fetch_statuses(client, endpoints));
    // The member that has applied most has the newest list.
    let newest = lists
        .into_iter()
        .flatten()
        .max_by_key(|(header, _)| (header.term, header.revision));
    let members = newest.map(|(_, members)| members).unwrap_or_default();
    let is_known = |member: &Member| {
        statuses.iter().any(|status| {
            let id = status.result.as_ref().ok().map(|(header, _)| header.node_id);
            status.endpoint == member.client_endpoint || id == Some(member.id)
        })
    };
    let others: Vec<String> = members
        .iter()
        .filter(|member| !is_known(member))
        .map(|member| member.client_endpoint.clone())
        .collect();
    statuses.extend(fetch_statuses(client, &others).await);
    (members, statuses)
}

async fn fetch_statuses(client: &Client, endpoints: &[String]) -> Vec<EndpointStatus> {
    let fetch = |endpoint: &String| {
        let endpoint = endpoint.clone();
        async move {
            let sent = SystemTime::now();
            let result = client.service_status(&endpoint).await;
            let clock = result
                .as_ref()
                .ok()
                .map(|(_, status)| ClockOffset::new(sent, status.clock_ms, SystemTime::now()));
            EndpointStatus {
                endpoint,
                result,
                clock,
            }
        }
    };
    join_all(endpoints.iter().map(fetch)).await
}

/// State of the cluster.
#[derive(Serialize)]
struct Report {
    healthy: bool,
    available: bool,
    summary: String,
    slow_commit: Option<String>,
    cluster_id: Option<String>,
    leader_id: u64,
    term: u64,
    members: Vec<MemberReport>,
}

#[derive(Serialize, Default)]
struct MemberReport {
    id: u64,
    name: String,
    endpoint: String,
    reachable: bool,
    role: &'static str,
    voter: Option<bool>,
    ready: bool,
    term: u64,
    last_log_index: u64,
    committed_index: u64,
    applied_index: u64,
    flushed_index: u64,
    purged_index: u64,
    snapshot_index: u64,
    lag: Option<u64>,
    keys: u64,
    live_bytes: u64,
    disk_bytes: u64,
    disk_free_bytes: u64,
    index_cache_bytes: u64,
    index_cache_used_bytes: u64,
    /// `None` before the first read.
    index_hit_rate: Option<f64>,
    uptime_ms: u64,
    version: String,
    feature_level: u32,
    feature_level_max: u32,
    /// How far the clock is ahead of the others; `None` if it agrees with them.
    clock_difference_ms: Option<i64>,
    #[serde(skip)]
    clock: Option<ClockOffset>,
    errors: Vec<String>,
    /// Problems that need action before they interrupt service.
    warnings: Vec<String>,
    /// Why a linearizable read, and why a write, would fail through this member.
    #[serde(skip)]
    read_error: String,
    #[serde(skip)]
    write_error: String,
    /// Oldest entry that has waited too long for its commit.
    #[serde(skip)]
    slow_commit: String,
    #[serde(skip)]
    inconsistent: bool,
}

impl Report {
    fn new(members: &[Member], statuses: Vec<EndpointStatus>) -> Report {
        let clusters: Vec<u64> = statuses
            .iter()
            .filter_map(|status| Some(status.result.as_ref().ok()?.0.cluster_id))
            .collect();
        let cluster = clusters.first().copied();
        let mut reports: Vec<MemberReport> = Vec::new();
        for status in statuses {
            let report = MemberReport::new(status, members, cluster);
            // Two endpoints may belong to one member.
            if !reports
                .iter()
                .any(|known| known.reachable && report.reachable && known.id == report.id)
            {
                reports.push(report);
            }
        }
        reports.sort_by_key(|report| (report.id == 0, report.id));
        for (at, difference_ms, warning) in
            differing_clocks(&Vec::from_iter(reports.iter().map(|report| report.clock)))
        {
            reports[at].clock_difference_ms = Some(difference_ms);
            reports[at].warnings.push(warning);
        }
        let leader = reports
            .iter()
            .filter(|report| report.role == "leader")
            .max_by_key(|report| report.term);
        let leader =
            leader.map(|leader| (leader.id, leader.name.clone(), leader.term, leader.last_log_index));
        let newest = reports
            .iter()
            .map(|report| report.last_log_index)
            .max()
            .unwrap_or(0);
        let last_log_index = leader.as_ref().map_or(newest, |leader| leader.3.max(newest));
        for report in reports.iter_mut().filter(|report| report.reachable) {
            report.lag = Some(last_log_index.saturating_sub(report.applied_index));
        }
        let health = Health::new(
            &reports,
            members,
            leader.as_ref(),
            clusters.iter().any(|id| Some(*id) != cluster),
        );
        Report {
            healthy: health.healthy,
            available: health.available,
            summary: health.summary,
            slow_commit: slow_commit(&reports).map(str::to_owned),
            cluster_id: cluster.map(cluster_id),
            leader_id: leader.as_ref().map_or(0, |leader| leader.0),
            term: reports.iter().map(|report| report.term).max().unwrap_or(0),
            members: reports,
        }
    }

    fn exit(&self) -> Exit {
        if self.members.iter().all(|member| !member.reachable) {
            Exit::Unreachable
        } else if self.members.iter().any(|member| member.inconsistent) {
            Exit::Inconsistent
        } else if self.healthy {
            Exit::Ok
        } else {
            Exit::Unhealthy
        }
    }

    fn text(&self, format: Format, color: bool) -> String {
        const HEADER: [&str; 14] = [
            "NODE",
            "ENDPOINT",
            "ROLE",
            "VOTER",
            "TERM",
            "APPLIED",
            "LAG",
            "KEYS",
            "LIVE",
            "ON DISK",
            "FREE",
            "INDEX HITS",
            "VERSION",
            "ERRORS",
        ];
        let rows = self.members.iter().map(MemberReport::row).collect();
        let color = match (color, self.healthy, self.available) {
            (false, ..) => ("", ""),
            (true, true, _) => ("\x1b[32m", "\x1b[0m"),
            (true, false, true) => ("\x1b[33m", "\x1b[0m"),
            (true, false, false) => ("\x1b[31m", "\x1b[0m"),
        };
        format!(
            "{}{}{}\n{}",
            color.0,
            self.summary,
            color.1,
            format_table(format, &HEADER, rows)
        )
    }
}

impl MemberReport {
    fn new(status: EndpointStatus, members: &[Member], cluster: Option<u64>) -> MemberReport {
        let (endpoint, clock) = (status.endpoint, status.clock);
        match status.result {
            Ok((header, mut status)) => {
                let member = members.iter().find(|member| member.id == header.node_id);
                let mut errors: Vec<String> = status.corrupt_files.iter().map(corruption).collect();
                let inconsistent = !status.inconsistency.is_empty();
                if inconsistent {
                    errors.push(status.inconsistency.clone());
                }
                errors.extend(std::mem::take(&mut status.unreachable_members));
                if !status.disk_full.is_empty() {
                    errors.push(format!("waits for disk space: {}", status.disk_full));
                }
                if !status.ready {
                    errors.push("not ready: still replaying the Raft log".into());
                }
                if Some(header.cluster_id) != cluster {
                    errors.push(format!("belongs to cluster {}", cluster_id(header.cluster_id)));
                } else if member.is_none() && !members.is_empty() {
                    errors.push("not a member: removed, or not yet added".into());
                }
                let warnings = std::mem::take(&mut status.warnings);
                MemberReport {
                    id: header.node_id,
                    role: if member.is_some_and(|member| member.read_replica) {
                        "read-replica"
                    } else {
                        role_name(status.role())
                    },
                    name: status.name,
                    endpoint,
                    reachable: true,
                    voter: member.map(|member| member.voter),
                    ready: status.ready,
                    term: header.term,
                    last_log_index: status.last_log_index,
                    committed_index: status.committed_index,
                    applied_index: status.applied_index,
                    flushed_index: status.flushed_index,
                    purged_index: status.purged_index,
                    snapshot_index: status.snapshot_index,
                    lag: None,
                    keys: status.keys,
                    live_bytes: status.live_bytes,
                    disk_bytes: status.disk_bytes,
                    disk_free_bytes: status.disk_free_bytes,
                    index_cache_bytes: status.index_cache_bytes,
                    index_cache_used_bytes: status.index_cache_used_bytes,
                    index_hit_rate: (status.index_reads > 0)
                        .then(|| 1.0 - status.index_misses as f64 / status.index_reads as f64),
                    uptime_ms: status.uptime_ms,
                    version: status.version,
                    feature_level: status.feature_level,
                    feature_level_max: status.feature_level_max,
                    clock_difference_ms: None,
                    clock,
                    errors,
                    warnings,
                    read_error: status.read_error,
                    write_error: status.write_error,
                    slow_commit: status.slow_commit,
                    inconsistent,
                }
            }
            Err(error) => {
                let member = members.iter().find(|member| member.client_endpoint == endpoint);
                MemberReport {
                    id: member.map_or(0, |member| member.id),
                    name: member.map_or_else(|| "?".into(), |member| member.name.clone()),
                    endpoint,
                    role: "unreachable",
                    voter: member.map(|member| member.voter),
                    errors: vec![cause(&error)],
                    ..MemberReport::default()
                }
            }
        }
    }

    fn row(&self) -> Vec<String> {
        let shown = |text: String| if self.reachable { text } else { "-".into() };
        vec![
            self.name.clone(),
            self.endpoint.clone(),
            self.role.to_owned(),
            match self.voter {
                Some(true) => "yes".into(),
                Some(false) => "no".into(),
                None => "?".into(),
            },
            shown(self.term.to_string()),
            shown(self.applied_index.to_string()),
            self.lag.map_or_else(|| "-".into(), |lag| lag.to_string()),
            shown(self.keys.to_string()),
            shown(format_bytes(self.live_bytes)),
            shown(format_bytes(self.disk_bytes)),
            shown(format_bytes(self.disk_free_bytes)),
            self.index_hit_rate
                .map_or_else(|| "-".into(), |rate| format!("{:.1}%", rate * 100.0)),
            shown(self.version.clone()),
            if self.errors.is_empty() && self.warnings.is_empty() {
                "-".into()
            } else {
                [&self.errors[..], &self.warnings].concat().join("; ")
            },
        ]
    }
}

/// Returns the entry that waits too long for its commit, from the leader or from a member that has asked it.
fn slow_commit(reports: &[MemberReport]) -> Option<&str> {
    let leader = reports.iter().filter(|report| report.role == "leader");
    let mut texts = leader.chain(reports).map(|report| report.slow_commit.as_str());
    texts.find(|text| !text.is_empty())
}

struct Health {
    healthy: bool,
    available: bool,
    summary: String,
}

impl Health {
    fn new(
        reports: &[MemberReport],
        members: &[Member],
        leader: Option<&(u64, String, u64, u64)>,
        mixed: bool,
    ) -> Health {
        let health = |healthy, available, summary: String| Health {
            healthy,
            available,
            summary,
        };
        let names = |reports: &[&MemberReport]| -> String {
            let names: Vec<&str> = reports
                .iter()
                .map(|report| {
                    if report.id == 0 {
                        report.endpoint.as_str()
                    } else {
                        report.name.as_str()
                    }
                })
                .collect();
            names.join(", ")
        };
        if reports.iter().all(|report| !report.reachable) {
            return health(
                false,
                false,
                "The cluster is unreachable: no response from any endpoint.".into(),
            );
        }
        if mixed {
            return health(false, false, "The endpoints belong to different clusters.".into());
        }
        let voters = members.iter().filter(|member| member.voter).count();
        let up = reports
            .iter()
            .filter(|report| report.reachable && report.voter == Some(true))
            .count();
        let Some((_, name, term, _)) = leader else {
            let text =
                format!("The cluster is not available: no leader; {up} of {voters} voters are reachable.");
            return health(false, false, text);
        };
        if voters > 0 && up * 2 <= voters {
            let text = format!("The cluster is not available: only {up} of {voters} voters are reachable.");
            return health(false, false, text);
        }
        let leader_report = reports
            .iter()
            .find(|report| report.name == *name && report.role == "leader");
        if let Some(leader) = leader_report.filter(|leader| !leader.read_error.is_empty()) {
            let text = format!("The cluster is not available: {}.", leader.read_error);
            return health(false, false, text);
        }
        if let Some(leader) = leader_report.filter(|leader| !leader.write_error.is_empty()) {
            let text = format!(
                "The cluster serves reads, but rejects writes: {}.",
                leader.write_error
            );
            return health(false, false, text);
        }
        if let Some(slow_commit) = slow_commit(reports) {
            let text = format!("The cluster serves reads, but writes wait: {slow_commit}.");
            return health(false, true, text);
        }
        if let Some(report) = reports.iter().find(|report| !report.read_error.is_empty()) {
            let text = format!(
                "The cluster is available, but unhealthy: reads through {} fail: {}.",
                report.name, report.read_error
            );
            return health(false, true, text);
        }
        let unreachable: Vec<&MemberReport> = reports.iter().filter(|report| !report.reachable).collect();
        let with_errors: Vec<&MemberReport> = reports
            .iter()
            .filter(|report| report.reachable && !report.errors.is_empty())
            .collect();
        if !unreachable.is_empty() {
            let text = format!(
                "The cluster is available, but unhealthy: no response from {}.",
                names(&unreachable)
            );
            return health(false, true, text);
        }
        if !with_errors.is_empty() {
            let text = format!(
                "The cluster is available, but unhealthy: see the errors of {}.",
                names(&with_errors)
            );
            return health(false, true, text);
        }
        if members.is_empty() {
            let text = format!("The leader is {name} (term {term}); the list of members is unavailable.");
            return health(false, true, text);
        }
        let text = format!(
            "The cluster is healthy: {up} of {voters} voters are reachable, leader {name} (term {term})."
        );
        health(true, true, text)
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Unspecified => "?",
    }
}
