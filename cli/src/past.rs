//! Options that select a past revision, and the format of times.

use std::time::{Duration, SystemTime};

use clap::Args;

use crate::context::Context;
use crate::error::CliError;

/// The revision of a read.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub struct PastArgs {
    /// Read the state at this revision
    #[arg(long, visible_alias = "rev", value_name = "N")]
    revision: Option<u64>,
    /// Read the state at this time, to within a second: '10 minutes ago', or 2026-12-24T18:30:00Z
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, SystemTime::now()))]
    at: Option<u64>,
}

impl PastArgs {
    /// Returns the revision to read; 0: the current one.
    pub async fn revision(&self, context: &Context) -> Result<u64, CliError> {
        match self.at {
            Some(time_ms) => Ok(context.client.revision_at(time_ms).await?),
            None => Ok(self.revision.unwrap_or(0)),
        }
    }
}

/// Formats milliseconds since 1970 as a time that `--at` accepts.
pub fn format_time(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)).to_string()
}

/// Returns milliseconds since 1970. Refuses a time without a zone, because the user may mean the local one.
fn parse_time(text: &str, now: SystemTime) -> Result<u64, &'static str> {
    let time = match text.trim().strip_suffix("ago") {
        Some(ago) => humantime::parse_duration(ago.trim())
            .ok()
            .and_then(|ago| now.checked_sub(ago)),
        None => humantime::parse_rfc3339(text.trim()).ok(),
    };
    let since_1970 = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    since_1970
        .map(|time| time.as_millis() as u64)
        .ok_or("expected a time such as '10 minutes ago', or in UTC, such as 2026-12-24T18:30:00Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_relative_or_in_utc() {
        let parse = |text| parse_time(text, SystemTime::UNIX_EPOCH + Duration::from_secs(7200));
        assert_eq!(parse("10 minutes ago"), Ok(6_600_000));
        assert_eq!(parse("1h 30m ago"), Ok(1_800_000));
        assert_eq!(parse("1970-01-01T00:00:01.234Z"), Ok(1234));
        assert_eq!(format_time(1234), "1970-01-01T00:00:01.234Z");
        for text in ["", "ago", "10 minutes", "3 hours ago", "1970-01-01 00:00:01"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
