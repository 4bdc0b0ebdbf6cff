//! Elements that several sections use. Sizes are attributes of SVG, because the page forbids inline styles.

use maud::{Markup, Render, html};
use nezha_status::format_bytes;

/// Returns a section with a title.
pub(super) fn card(id: &str, title: &str, subtitle: &str, content: &Markup) -> Markup {
    html! { section.card id=(id) { h2 { (title) " " small { (subtitle) } } (content) } }
}

/// Shows the parts of `text` in backticks as code.
pub(super) fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

pub(super) fn note(text: &str) -> Markup {
    html! { p.note { (prose(text)) } }
}

/// Returns an item of a description list.
pub(super) fn fact(label: &str, value: impl Render) -> Markup {
    html! { div { dt { (label) } dd { (value) } } }
}

/// Returns a bar whose parts have a CSS class and a share of `total`.
pub(super) fn bar(parts: &[(&str, u64)], total: u64) -> Markup {
    let percent = |part: u64| format!("{:.2}%", part as f64 * 100.0 / total.max(1) as f64);
    html! {
        svg.bar aria-hidden="true" {
            @for (at, (class, size)) in parts.iter().enumerate() {
                @let start = parts[..at].iter().map(|part| part.1).sum();
                rect class=(class) x=(percent(start)) width=(percent(*size)) height="100%" {}
            }
        }
    }
}

/// Formats a size with a no-break space before its unit.
pub(super) fn size(bytes: u64) -> String {
    let mut text = format_bytes(bytes);
    text.insert(text.find(char::is_alphabetic).unwrap_or(0), '\u{a0}');
    text
}

/// Formats a number with commas between its thousands.
pub(super) fn number(value: u64) -> String {
    match value {
        0..1000 => value.to_string(),
        _ => format!("{},{:03}", number(value / 1000), value % 1000),
    }
}

/// Formats a duration in one unit, rounded down.
pub(super) fn duration(millis: u64) -> String {
    match millis / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
