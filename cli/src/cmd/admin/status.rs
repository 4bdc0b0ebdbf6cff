use clap::Args;
use nezha_api::v1::StatusResponse;
use nezha_status::{MemberFault, MemberReport, ProblemKind, Report};
use nezha_support::console::escape_controls;
use serde_json::{Value, json};

use super::statuses::fetch_report;
use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{cluster_id, format_bytes, format_table, print_json, print_json_list};
use crate::stdout::print_raw;
use crate::terminal::wrap;

const EXAMPLES: &str = "\
Examples:
  kvctl status
  kvctl status -w json
  kvctl --endpoints 10.0.0.1:7379,10.0.0.2:7379 status

Shows whether the cluster is healthy, followed by a row for every member (not just --endpoints) and advice
on what to do next. Each member also serves a status page at http://ENDPOINT/ui.

A cluster is healthy when every member is free of errors and reachable, both from here and from the
leader; a majority confirms the leader; the leader accepts writes; and no write has waited more than 5 s
to commit. Otherwise the first line gives the reason and names the slow or missing member.

ORIGINAL is the size of the current keys and values as clients wrote them, and LIVE is their size after
compression. ON DISK also includes the history, the garbage and the index.

The ERRORS column also shows warnings, which do not make the cluster unhealthy: a disk more than 85% full,
a stopped backup, a history shortened to save space, a certificate that expires within 30 days, a clock
more than a second off from the others, or the progress and remaining time of a member that is catching
up.

Exits with 0 if the cluster is healthy, 6 if not, 9 if replicas are inconsistent, 3 if no member is
reachable, and 14 if the members require a user or reject the login.

JSON keys: healthy, available, summary, slow_commit (null, or the oldest uncommitted log entry and the
members that lack it), cluster_id, leader_id, term, members, problems.
For each member: id, name, endpoint, reachable, role, voter, ready, term, last_log_index, committed_index,
applied_index, flushed_index, purged_index, snapshot_index, lag, keys, original_bytes, live_bytes,
disk_bytes, disk_free_bytes, index_cache_bytes, index_cache_used_bytes, index_hit_rate (the fraction of
reads that found their key in the index cache), uptime_ms, version, feature_level (the cluster's),
feature_level_max (this member's), clock_difference_ms (null unless the clock is off), errors, warnings, via
(null, or the endpoint that relayed the status because the member's client address did not respond).
For each problem: kind, member (null for the whole cluster), text, advice.
jsonl prints one member per line.";

/// Arguments of `kvctl status`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct StatusArgs {}

/// Requests the status of all members and prints it.
pub async fn run(context: &Context, _args: StatusArgs) -> Result<(), CliError> {
    let report = fetch_report(context).await?;
    let format = context.table_format();
    match format {
        Format::Json => print_json(format, &report_json(&report))?,
        Format::Jsonl => print_json_list(format, &Vec::from_iter(report.members.iter().map(member_json)))?,
        Format::Simple | Format::Table => print_raw(text(&report, format, context.color).as_bytes())?,
    }
    let is_inconsistent = |member: &MemberReport| member.has(ProblemKind::Fault(MemberFault::Inconsistency));
    if report.healthy {
        Ok(())
    } else if report.members.iter().all(|member| !member.reachable) {
        Err(CliError::Reported(Exit::Unreachable))
    } else if report.members.iter().any(is_inconsistent) {
        Err(CliError::Reported(Exit::Inconsistent))
    } else {
        Err(CliError::Reported(Exit::Unhealthy))
    }
}

fn report_json(report: &Report) -> Value {
    json!({
        "healthy": report.healthy,
        "available": report.available,
        "summary": report.summary,
        "problems": report.problems,
        "slow_commit": report.slow_commit(),
        "cluster_id": report.cluster_id.map(cluster_id),
        "leader_id": report.leader().map_or(0, |leader| leader.id),
        "term": report.members.iter().map(|member| member.term).max().unwrap_or(0),
        "members": Vec::from_iter(report.members.iter().map(member_json)),
    })
}

fn member_json(member: &MemberReport) -> Value {
    let status = &member.status;
    json!({
        "id": member.id,
        "name": member.name,
        "endpoint": member.endpoint,
        "via": member.via,
        "reachable": member.reachable,
        "role": member.role,
        "voter": member.voter,
        "ready": status.ready,
        "term": member.term,
        "last_log_index": status.last_log_index,
        "committed_index": status.committed_index,
        "applied_index": status.applied_index,
        "flushed_index": status.flushed_index,
        "purged_index": status.purged_index,
        "snapshot_index": status.snapshot_index,
        "lag": member.lag,
        "keys": status.keys,
        "original_bytes": status.original_bytes,
        "live_bytes": status.live_bytes,
        "disk_bytes": status.disk_bytes,
        "disk_free_bytes": status.disk_free_bytes,
        "index_cache_bytes": status.index_cache_bytes,
        "index_cache_used_bytes": status.index_cache_used_bytes,
        "index_hit_rate": index_hit_rate(status),
        "uptime_ms": status.uptime_ms,
        "version": status.version,
        "feature_level": status.feature_level,
        "feature_level_max": status.feature_level_max,
        "clock_difference_ms": member.clock_difference_ms,
        "errors": Vec::from_iter(member.errors.iter().map(|(_, text)| text)),
        "warnings": status.warnings,
    })
}

/// Returns `None` before the first read.
fn index_hit_rate(status: &StatusResponse) -> Option<f64> {
    (status.index_reads > 0).then(|| 1.0 - status.index_misses as f64 / status.index_reads as f64)
}

fn text(report: &Report, format: Format, color: bool) -> String {
    const HEADER: [&str; 15] = [
        "NODE",
        "ENDPOINT",
        "ROLE",
        "VOTER",
        "TERM",
        "APPLIED",
        "LAG",
        "KEYS",
        "ORIGINAL",
        "LIVE",
        "ON DISK",
        "FREE",
        "INDEX HITS",
        "VERSION",
        "ERRORS",
    ];
    let (start, end) = match (color, report.healthy, report.available) {
        (false, ..) => ("", ""),
        (true, true, _) => ("\x1b[32m", "\x1b[0m"),
        (true, false, true) => ("\x1b[33m", "\x1b[0m"),
        (true, false, false) => ("\x1b[31m", "\x1b[0m"),
    };
    let table = format_table(format, &HEADER, report.members.iter().map(row).collect());
    let mut lines = vec![table];
    for member in &report.members {
        if let Some(via) = &member.via {
            lines.push(format!(
                "{} was reached through {via}, not at its client address.\n",
                member.name
            ));
        }
    }
    for problem in report
        .problems
        .iter()
        .filter(|problem| !problem.advice.is_empty())
    {
        let subject = problem.member.as_deref().unwrap_or("the cluster");
        lines.push(wrap(&format!("Next step for {subject}: {}", problem.advice)) + "\n");
    }
    lines.dedup();
    let summary = wrap(&escape_controls(&report.summary));
    format!("{start}{summary}{end}\n{}", escape_controls(&lines.concat()))
}

fn row(member: &MemberReport) -> Vec<String> {
    let status = &member.status;
    let errors = member.errors.iter().map(|(_, text)| text);
    let errors = Vec::from_iter(errors.chain(&status.warnings).cloned());
    let shown = |text: String| if member.reachable { text } else { "-".into() };
    vec![
        member.name.clone(),
        member.endpoint.clone(),
        member.role.to_owned(),
        match member.voter {
            Some(true) => "yes".into(),
            Some(false) => "no".into(),
            None => "?".into(),
        },
        shown(member.term.to_string()),
        shown(status.applied_index.to_string()),
        member.lag.map_or_else(|| "-".into(), |lag| lag.to_string()),
        shown(status.keys.to_string()),
        shown(format_bytes(status.original_bytes)),
        shown(format_bytes(status.live_bytes)),
        shown(format_bytes(status.disk_bytes)),
        shown(format_bytes(status.disk_free_bytes)),
        index_hit_rate(status).map_or_else(|| "-".into(), |rate| format!("{:.1}%", rate * 100.0)),
        shown(status.version.clone()),
        if errors.is_empty() {
            "-".into()
        } else {
            errors.join("; ")
        },
    ]
}
