//! Formats ids, sizes and corrupt files.

use nezha_api::v1::CorruptFile;

/// Formats a cluster id as hexadecimal digits.
pub fn cluster_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Describes a corrupt file, and the next step.
pub fn corruption(found: &CorruptFile) -> String {
    let mut text = format!("{} offset {}: {}", found.file, found.offset, found.reason);
    if found.count > 1 {
        text += &format!(" ({} times)", found.count);
    }
    for key in &found.missing_keys {
        text += &format!(", key \"{}\"", key.escape_ascii());
    }
    if !found.advice.is_empty() {
        text += &format!(". {}", found.advice);
    }
    text
}

/// Formats a size with a binary unit: `17B`, `64MiB`, `1.5GiB`.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes}B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let rounded = format!("{value:.1}");
    let text = rounded.strip_suffix(".0").unwrap_or(&rounded);
    format!("{text}{}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        let cases = [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1KiB"),
            (1536, "1.5KiB"),
            (64 << 20, "64MiB"),
            ((1 << 20) - 1, "1MiB"),
            (3 << 40, "3TiB"),
            (u64::MAX, "16EiB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(format_bytes(bytes), text);
        }
    }
}
