//! Draws the levels of gc on one scale, with their live and garbage bytes.

use maud::{Markup, html};
use nezha_api::v1::GcStatusResponse;

use super::widgets::{bar, fact, number, size};
use crate::metrics::{PUT_BYTES, active_segment_bytes, written_bytes};

/// Name and content of each level.
const LEVELS: [(&str, &str); 4] = [
    ("Raft log", "in the order of arrival"),
    ("Sorted runs", "gc sorts the live values"),
    ("Bottom run", "gc merges the runs"),
    ("Old values", "gc moves them out of the log"),
];
/// With fewer bytes, a ratio would show only the fixed costs of an empty store.
const RATIO_BYTES_MIN: u64 = 1 << 20;

fn ratio(label: &str, bytes: u64, base: u64, detail: &str) -> Markup {
    let value = html! {
        @if bytes.min(base) < RATIO_BYTES_MIN { "–" }
        @else { (format!("{:.2}", bytes as f64 / base as f64)) }
        small { (size(bytes)) " for " (size(base)) " " (detail) }
    };
    fact(label, value)
}

pub(super) fn render(gc: &GcStatusResponse) -> Markup {
    let active = [active_segment_bytes(gc), 0, 0, 0];
    let levels = || gc.levels.iter().zip(active);
    let scale = levels().map(|(level, active)| level.bytes + active).max();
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
    let label = "Bytes written per byte put";
    let written = match written_bytes() {
        Some(bytes @ 1..) => ratio(
            label,
            bytes,
            PUT_BYTES.get(),
            "since the start, with gc, index and snapshots",
        ),
        _ => fact(label, "Unknown"),
    };
    html! {
        svg.patterns aria-hidden="true" {
            pattern id="hatch" width="6" height="6"
                patternUnits="userSpaceOnUse" patternTransform="rotate(45)" {
                rect width="2.5" height="6" {}
            }
        }
        ol {
            @for ((level, active), (name, content)) in levels().zip(LEVELS) {
                @let parts =
                    [("live", level.live_bytes), ("garbage", level.garbage_bytes), ("active", active)];
                li {
                    span.level { "L" (level.level) }
                    h3 { (name) " " small { (content) } }
                    (bar(&parts, scale.unwrap_or(0)))
                    p.legend {
                        @for (class, bytes) in parts.into_iter().filter(|part| part.1 > 0) {
                            span {
                                (bar(&[(class, 1)], 1)) b { (size(bytes)) } " " (class)
                                @if class == "active" { " segment" }
                            }
                        }
                        @match level.files + u64::from(active > 0) {
                            0 => span { "empty" },
                            1 => span { "1 file" },
                            files => span { (number(files)) " files" },
                        }
                    }
                }
            }
        }
        dl {
            (written)
            (ratio("Bytes stored per live byte", gc.file_bytes, gc.live_bytes, "in these levels"))
            (fact("Key index", html! { (size(gc.index_bytes)) small { "with small values" } }))
            @if let Some(history) = gc.history.filter(|history| history.bytes_max > 0) {
                (fact("History", html! {
                    (size(history.bytes))
                    small { "from revision " (number(history.oldest_revision)) ", in levels and index" }
                }))
            }
            (fact("State of gc", html! {
                (state) small { (size(gc.bytes_copied)) " copied · jobs: " (number(gc.jobs_finished)) }
                @if !gc.last_error.is_empty() { small { b { "The last job failed: " } (gc.last_error) } }
            }))
        }
    }
}
