//! Draws GC's levels to a common scale, so that one can watch values move from the log into sorted runs.

use maud::{Markup, html};
use nezha_api::v1::{GcLevel, GcStatusResponse};

use super::widgets::{RATIO_BYTES_MIN, bar, fact, number, ratio, size};

/// The name and a short description of each level.
const LEVELS: [(&str, &str); 4] = [
    ("Raft log", "in arrival order"),
    ("Sorted runs", "sorted by GC"),
    ("Merged runs", "made from the sorted runs"),
    ("Old values", "kept for the history"),
];

pub(super) fn render(gc: &GcStatusResponse) -> Markup {
    // A level's own figures cover only its finished files.
    let active = |level: &GcLevel| if level.level == 0 { gc.active_bytes() } else { 0 };
    let incoming = |level: &GcLevel| gc.incoming_bytes(level.level);
    let widths = gc
        .levels
        .iter()
        .map(|level| level.bytes + active(level) + incoming(level));
    let scale = widths.max().unwrap_or(0);
    let state = match &gc.job {
        _ if gc.paused => "Paused".to_owned(),
        Some(job) => {
            let percent =
                (job.read_bytes + job.copied_bytes) * 100 / (job.input_bytes + job.copy_bytes).max(1);
            format!("Writing L{}: {}%", job.output_level, percent.min(100))
        }
        None if gc.automatic => "Idle".to_owned(),
        None => "Manual".to_owned(),
    };
    let space_amplification = html! {
        @if gc.live_bytes < RATIO_BYTES_MIN { "–" } @else { (ratio(gc.file_bytes, gc.live_bytes)) }
        small {
            (size(gc.file_bytes)) " stored for " (size(gc.current_bytes())) " live"
            @if gc.history_bytes() > 0 { " and " (size(gc.history_bytes())) " of history" }
        }
    };
    html! {
        svg.patterns aria-hidden="true" {
            pattern id="hatch" width="6" height="6"
                patternUnits="userSpaceOnUse" patternTransform="rotate(45)" {
                rect width="2.5" height="6" {}
            }
        }
        ol {
            @for (level, (name, content)) in gc.levels.iter().zip(LEVELS) {
                @let parts = [
                    ("live", level.current_bytes()),
                    ("history", level.history_bytes),
                    ("garbage", level.garbage_bytes),
                    ("active", active(level)),
                    ("incoming", incoming(level)),
                ];
                li {
                    span.level { "L" (level.level) }
                    h3 { (name) " " small { (content) } }
                    (bar(&parts, scale))
                    p.legend {
                        @for (class, bytes) in parts.into_iter().filter(|part| part.1 > 0) {
                            span {
                                (bar(&[(class, 1)], 1)) b { (size(bytes)) } " " (class)
                                @if class == "active" { " segment" }
                                @if class == "incoming" { " from the running job" }
                            }
                        }
                        @match level.files + u64::from(active(level) > 0) {
                            0 => @if incoming(level) == 0 { span { "empty" } },
                            1 => span { "1 file" },
                            files => span { (number(files)) " files" },
                        }
                    }
                }
            }
        }
        dl {
            (fact("Space amplification", space_amplification))
            (fact("Key index", html! { (size(gc.index_bytes)) small { "includes small values" } }))
            @if let Some(history) = gc.history.filter(|history| history.bytes_max > 0) {
                (fact("History", html! {
                    (size(history.bytes))
                    small { "from revision " (number(history.oldest_revision)) ", in levels and index" }
                }))
            }
            (fact("GC", html! {
                (state) small { (size(gc.bytes_copied)) " copied · jobs: " (number(gc.jobs_finished)) }
                @if !gc.last_error.is_empty() { small { b { "The last job failed: " } (gc.last_error) } }
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use nezha_api::v1::{GcJob, HistoryStatus};

    use super::*;

    /// Regression: the page called the history live, and kvctl did not.
    #[test]
    fn the_history_is_not_called_live() {
        let gc = GcStatusResponse {
            levels: vec![GcLevel {
                live_bytes: 400 << 20,
                history_bytes: 250 << 20,
                ..GcLevel::default()
            }],
            live_bytes: 400 << 20,
            history: Some(HistoryStatus {
                value_bytes: 250 << 20,
                ..HistoryStatus::default()
            }),
            ..GcStatusResponse::default()
        };
        let page = render(&gc).into_string().replace('\u{a0}', " ");
        for text in [
            "150 MiB</b> live",
            "250 MiB</b> history",
            "150 MiB live and 250 MiB of history",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
    }

    /// Regression: the output was drawn as the active segment, so the Raft log seemed to double.
    #[test]
    fn the_output_of_a_running_job_is_drawn_in_its_level() {
        let level = |level| GcLevel {
            level,
            ..GcLevel::default()
        };
        let gc = GcStatusResponse {
            levels: (0..4).map(level).collect(),
            file_bytes: (600 << 20) + 252,
            active_bytes: Some(252),
            job: Some(GcJob {
                output_level: 2,
                ..GcJob::default()
            }),
            ..GcStatusResponse::default()
        };
        let page = render(&gc).into_string();
        let levels = Vec::from_iter(page.split("<li>").skip(1));
        assert!(levels[0].contains("252\u{a0}B</b> active segment"), "{page}");
        assert!(levels[2].contains("600\u{a0}MiB</b> incoming"), "{page}");
        assert!(
            levels[1].contains("empty") && !levels[2].contains("empty"),
            "{page}"
        );
    }
}
