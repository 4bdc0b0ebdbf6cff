//! Renders the verdict, the members, the clients, and the state of undo, backups and scrubs.

use std::cmp::Reverse;

use maud::{Markup, html};
use nezha_api::v1::{ClientsResponse, HistoryStatus, ScrubStatus};
use nezha_status::{MemberReport, Problem, ProblemKind, Report, client_rates};
use nezha_store::StoreReader;

use super::widgets::{bar, duration, fact, note, number, prose, size};

const PROBLEMS_MAX: usize = 12;
const CLIENTS_MAX: usize = 5;
/// When clients are ranked by load, a call weighs as much as this many bytes.
const CALL_BYTES: u64 = 4 << 10;

/// The cluster's health, shown at the top of the page.
pub(super) struct Verdict {
    /// A few words, such as "Healthy". The title of the page repeats them.
    pub headline: &'static str,
    /// The headline, followed by the summary and the problems.
    pub section: Markup,
}

pub(super) fn verdict(report: &Report) -> Verdict {
    let reachable = report.members.iter().filter(|member| member.reachable).count();
    let rejects_writes = |problem: &Problem| problem.kind == ProblemKind::WritesRejected;
    let (class, headline) = match (report.healthy, report.available) {
        _ if report.members.is_empty() => ("unknown", "Joining"),
        (true, _) if report.problems.is_empty() => ("good", "Healthy"),
        (true, _) => ("good", "Healthy, with warnings"),
        (false, true) => ("warning", "Unhealthy"),
        _ if report.problems.iter().any(rejects_writes) => ("bad", "Rejecting writes"),
        // This member may be the one that is cut off, while the others still form a majority.
        (false, false) if reachable == 1 && report.members.len() > 1 => {
            ("bad", "Not available at this member")
        }
        (false, false) => ("bad", "Not available"),
    };
    let section = html! {
        section id="verdict" class=(class) {
            h1 aria-live="polite" { (headline) }
            @if report.members.is_empty() {
                p { "This member has no list of members yet. Open the page of another member." }
            } @else {
                p { (prose(&report.summary)) }
                ul {
                    @for problem in report.problems.iter().take(PROBLEMS_MAX) {
                        li {
                            b { (problem.member.as_deref().unwrap_or("Cluster")) }
                            @if problem.member.is_some() { p { (prose(&problem.text)) } }
                            @if !problem.advice.is_empty() {
                                p { b { "Next step: " } (prose(problem.advice)) }
                            }
                        }
                    }
                }
            }
            @if report.problems.len() > PROBLEMS_MAX { (note("`kvctl status` lists further problems.")) }
        }
    };
    Verdict { headline, section }
}

pub(super) fn members(report: &Report, has_links: bool) -> Markup {
    html! { div.columns { @for each in &report.members { (member(each, report, has_links)) } } }
}

fn member(member: &MemberReport, report: &Report, has_link: bool) -> Markup {
    let status = &member.status;
    let is_unstarted = member.has(ProblemKind::Unstarted);
    let is_waiting = member.has(ProblemKind::Waiting);
    let has_problem = |problem: &&Problem| problem.member.as_ref() == Some(&member.name);
    let (class, state) = match report.problems.iter().find(has_problem) {
        _ if is_unstarted => ("warning", "not started"),
        _ if is_waiting => ("bad", "waiting"),
        _ if !member.reachable => ("bad", "no response"),
        Some(_) => ("warning", "has problems"),
        None => ("good", "responds"),
    };
    let (used, free) = (status.disk_bytes, status.disk_free_bytes);
    html! {
        article.member.(class) {
            h3 title=(state) { (member.name) " " span.role.(member.role) { (member.role) } }
            p.note {
                @if has_link && !is_unstarted {
                    a href={ "//" (member.endpoint) "/ui" } { (member.endpoint) }
                } @else if !is_unstarted {
                    (member.endpoint)
                }
                @if member.reachable { " · version " (status.version) }
            }
            @if let Some(lag) = member.lag {
                dl {
                    (fact("Lag in entries", number(lag)))
                    (fact("Keys", number(status.keys)))
                    (fact("Uptime", duration(status.uptime_ms)))
                }
                p.ends {
                    span { b { (size(status.original_bytes)) } " of data" }
                    span { b { (size(status.live_bytes)) } " compressed" }
                }
                (bar(&[("live", used)], used.saturating_add(free)))
                p.ends { span { b { (size(used)) } " on disk" } span { b { (size(free)) } " free" } }
            } @else if is_unstarted {
                p.absent { "Not started" }
            } @else {
                p.absent { @if is_waiting { "Waiting" } @else { "No response" } }
            }
        }
    }
}

/// Lists the connections with the most calls and bytes between two responses.
pub(super) fn clients(before: &ClientsResponse, after: &ClientsResponse) -> Markup {
    let mut clients = client_rates(before, after);
    // The counters of a forwarded connection exist only while one of its calls runs.
    clients.retain(|client| client.forwarded_by == 0);
    clients
        .sort_by_key(|client| Reverse(client.calls * CALL_BYTES + client.sent_bytes + client.received_bytes));
    html! {
        table {
            tr { @for title in ["Client", "Calls/s", "In/s", "Out/s", "Watches"] { th { (title) } } }
            @for client in clients.iter().take(CLIENTS_MAX) {
                tr {
                    td { b { bdi { (format!("{:.64}", client.name)) } } " " (client.address) }
                    td { (number(client.calls)) }
                    td { (size(client.received_bytes)) }
                    td { (size(client.sent_bytes)) }
                    td { (number(client.watches)) }
                }
            }
        }
        p.note {
            "Connections: " (number(clients.len() as u64)) " · memory: " (size(after.memory_bytes))
            " of " (size(after.memory_bytes_max)) " · all members: " code { "kvctl clients" }
        }
    }
}

pub(super) fn backups(
    report: &Report,
    history: Option<HistoryStatus>,
    node_id: u64,
    store: &StoreReader,
) -> Markup {
    let backups = store.system().backups();
    let now_ms = store.executor().clock_ms();
    let newest_ms = backups.continuous_ms.max(backups.single_ms);
    let age = now_ms.saturating_sub(newest_ms);
    let is_current = |member: &MemberReport| {
        member.id == node_id && member.reachable && member.status.read_error.is_empty()
    };
    let may_lag = !report.members.iter().any(is_current);
    let (class, detail) = if may_lag {
        ("unknown", "but this member may lag: run `kvctl backup list`")
    } else if let Some(warning) = backups.warning(now_ms) {
        ("warning", warning)
    } else if newest_ms == 0 {
        ("unknown", "`kvctl backup run TARGET` starts one")
    } else if newest_ms == backups.continuous_ms {
        ("good", "continuous")
    } else {
        ("good", "single")
    };
    let time = if newest_ms == 0 {
        "none".into()
    } else {
        duration(age) + " ago"
    };
    let undo = match history {
        None => ("unknown", "unknown".into()),
        Some(history) if history.bytes_max == 0 => ("unknown", "not possible: the history is off".into()),
        Some(_) if may_lag => ("unknown", "unknown: this member may lag".into()),
        Some(history) if history.oldest_revision >= history.revision => {
            ("unknown", "the history has no earlier revision".into())
        }
        Some(history) => {
            let reach = duration(now_ms.saturating_sub(history.start_ms));
            (
                "good",
                format!("reaches back {reach}, to revision {}", history.oldest_revision),
            )
        }
    };
    let restore = match backups.oldest_restorable_ms(now_ms) {
        _ if may_lag => ("unknown", "unknown: this member may lag".into()),
        Some(oldest_ms) => {
            let reach = duration(now_ms.saturating_sub(oldest_ms));
            (
                class,
                format!("reaches back {reach} without a gap; `kvctl backup list` shows all times"),
            )
        }
        None if newest_ms == 0 => ("unknown", "not possible without a backup".into()),
        None => (
            "unknown",
            "`kvctl backup list TARGET` shows the restorable times".into(),
        ),
    };
    html! {
        dl {
            div class=(undo.0) { dt { "Undo" } dd { (prose(&undo.1)) } }
            div class=(restore.0) { dt { "Restore" } dd { (prose(&restore.1)) } }
            div class=(class) { dt { "Last backup" } dd { (time) ", " (prose(detail)) } }
            @for member in &report.members {
                @let (class, text) = scrub(member.status.scrub.as_ref(), member.status.clock_ms);
                div class=(class) { dt { "Scrub of " (member.name) } dd { (prose(&text)) } }
            }
        }
    }
}

/// Returns the CSS class and the description of the last scrub.
fn scrub(scrub: Option<&ScrubStatus>, now_ms: u64) -> (&'static str, String) {
    let Some(scrub) = scrub else {
        return ("unknown", "unknown".into());
    };
    let age = duration(now_ms.saturating_sub(scrub.last_finished_ms));
    match scrub.last_corrupt_files {
        _ if scrub.running => (
            "unknown",
            format!("running, {} verified", size(scrub.verified_bytes)),
        ),
        _ if !scrub.error.is_empty() => ("warning", format!("failed: {}", scrub.error)),
        _ if scrub.last_finished_ms == 0 => ("unknown", "none yet, `kvctl scrub` starts one".into()),
        0 => ("good", format!("{age} ago, no corruption")),
        files => ("warning", format!("{age} ago, corrupt files found: {files}")),
    }
}
