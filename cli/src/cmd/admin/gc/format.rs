use nezha_api::v1::{GcDebt, GcJob, GcSpace, GcStatusResponse, HistoryStatus};
use nezha_support::time::format_time;

use crate::output::format_bytes;

/// Formats the running job and the history of a member, with one line for each.
pub fn summary(status: &GcStatusResponse) -> Vec<String> {
    let job = status
        .job
        .iter()
        .map(|job| format!("{}: {}", self::job(job), progress(job)));
    job.chain(status.history.as_ref().map(history)).collect()
}

/// Formats the limits and counters of a member, with one line for each.
pub fn details(status: &GcStatusResponse) -> Vec<String> {
    let stored = format_bytes(status.file_bytes);
    let mut needed = format!("{} live", format_bytes(status.current_bytes()));
    if status.history_bytes() > 0 {
        needed += &format!(" and {} of history", format_bytes(status.history_bytes()));
    }
    let mut parts = vec![match space_amplification(status) {
        Some(ratio) => format!("space amplification {ratio:.2} ({stored} for {needed})"),
        None => format!("{stored} on disk, no live data"),
    }];
    parts.extend(status.space.as_ref().and_then(space));
    // A member of version 0.5 reports no price.
    let priced = status
        .debt
        .filter(|debt| status.automatic && debt.garbage_percent > 0);
    parts.extend(priced.iter().flat_map(debt));
    parts.push(counters(
        status.jobs_finished,
        status.bytes_copied,
        status.files_deleted,
    ));
    parts
}

/// Formats what GC waits for before it copies.
fn debt(debt: &GcDebt) -> [String; 3] {
    [
        format!("collects files that are {}% garbage", debt.garbage_percent),
        format!(
            "{} of log is due for sorting; scans have earned {} towards another {}",
            format_bytes(debt.l0_bytes),
            format_bytes(debt.credit_bytes),
            format_bytes(debt.unpaid_bytes)
        ),
        format!(
            "scans have paid for merging {} with the same keys; a merge needs more than {}",
            count(debt.overlap, "file"),
            debt.overlap_max
        ),
    ]
}

fn history(history: &HistoryStatus) -> String {
    if history.bytes_max == 0 {
        return "history off".to_owned();
    }
    format!(
        "history: revisions {} to {} since {}, {} (limit {})",
        history.oldest_revision,
        history.revision,
        format_time(history.start_ms),
        format_bytes(history.bytes),
        format_bytes(history.bytes_max)
    )
}

/// Formats the space limit and write stalls; `None` if there are none.
fn space(space: &GcSpace) -> Option<String> {
    let mut parts = Vec::new();
    if space.limit_bytes > 0 {
        parts.push(format!(
            "space {}, limit {}",
            space.state,
            format_bytes(space.limit_bytes)
        ));
        if space.pinned_garbage_bytes > 0 {
            parts.push(format!(
                "{} of garbage pinned",
                format_bytes(space.pinned_garbage_bytes)
            ));
        }
    }
    if space.writes_delayed + space.writes_rejected > 0 {
        parts.push(format!(
            "{} delayed, {} rejected",
            count(space.writes_delayed, "write"),
            space.writes_rejected
        ));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Returns the current activity of GC in one word.
pub fn activity(status: &GcStatusResponse) -> &'static str {
    if status.paused {
        "paused"
    } else if status.job.is_some() {
        "running"
    } else if status.requested {
        "requested"
    } else {
        "idle"
    }
}

/// Formats the reason, inputs and output level of a job.
pub fn job(job: &GcJob) -> String {
    format!(
        "{} job, {} into level {}",
        job.reason,
        count(job.inputs, "file"),
        job.output_level
    )
}

/// Formats the progress and average rate of a job.
pub fn progress(job: &GcJob) -> String {
    if job.copy_bytes == 0 {
        return "nothing to copy".into();
    }
    if job.copied_bytes == 0 && job.read_bytes > 0 {
        let read = format_bytes(job.read_bytes);
        let all = format_bytes(job.input_bytes);
        return format!("{read} of {all} read");
    }
    // Rounded down: 100% only if all is copied.
    let percent = (job.copied_bytes.min(job.copy_bytes) as f64 / job.copy_bytes as f64 * 100.0).floor();
    let mut text = format!(
        "{} of {} copied, {percent}%",
        format_bytes(job.copied_bytes),
        format_bytes(job.copy_bytes)
    );
    if job.elapsed_ms > 0 {
        let rate = job.copied_bytes as f64 * 1000.0 / job.elapsed_ms as f64;
        text.push_str(&format!(", {}/s", format_bytes(rate as u64)));
    }
    text
}

/// Formats the work of GC.
pub fn counters(jobs: u64, bytes_copied: u64, files_deleted: u64) -> String {
    format!(
        "{} finished, {} copied, {} deleted",
        count(jobs, "job"),
        format_bytes(bytes_copied),
        count(files_deleted, "file")
    )
}

/// Returns file bytes per live byte; `None` without live bytes.
pub fn space_amplification(status: &GcStatusResponse) -> Option<f64> {
    (status.live_bytes > 0).then(|| status.file_bytes as f64 / status.live_bytes as f64)
}

fn count(number: u64, what: &str) -> String {
    match number {
        1 => format!("1 {what}"),
        _ => format!("{number} {what}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_a_job() {
        let mut job = GcJob {
            reason: "garbage".into(),
            inputs: 3,
            output_level: 1,
            input_bytes: 60 << 20,
            read_bytes: 30 << 20,
            copy_bytes: 40 << 20,
            copied_bytes: 10 << 20,
            elapsed_ms: 2500,
            bytes_per_second: 0,
        };
        assert_eq!(super::job(&job), "garbage job, 3 files into level 1");
        assert_eq!(progress(&job), "10MiB of 40MiB copied, 25%, 4MiB/s");
        job.elapsed_ms = 0;
        job.copied_bytes = job.copy_bytes - 1;
        assert_eq!(progress(&job), "40MiB of 40MiB copied, 99%");
        job.copied_bytes = 50 << 20;
        assert_eq!(progress(&job), "50MiB of 40MiB copied, 100%");
        job.copied_bytes = 0;
        assert_eq!(progress(&job), "30MiB of 60MiB read");
        assert_eq!(progress(&GcJob::default()), "nothing to copy");
    }

    #[test]
    fn details_without_live_data() {
        let status = GcStatusResponse {
            name: "n1".into(),
            file_bytes: 1024,
            ..Default::default()
        };
        let expected = [
            "1KiB on disk, no live data",
            "0 jobs finished, 0B copied, 0 files deleted",
        ];
        assert_eq!(details(&status), expected);
    }
}
