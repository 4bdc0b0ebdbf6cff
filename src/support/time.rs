//! The format of times in options and messages.

use std::time::{Duration, SystemTime};

/// Formats milliseconds since 1970 as a time that [`parse_time`] accepts.
pub fn format_time(time_ms: u64) -> String {
    // The end of the year 9999. Later times have no such format.
    let time_ms = time_ms.min(253_402_300_799_999);
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)).to_string()
}

/// Parses a time into milliseconds since 1970. Refuses a time without a zone, because the user may mean the
/// local one.
pub fn parse_time(text: &str) -> Result<u64, &'static str> {
    parse_time_at(text, SystemTime::now())
}

fn parse_time_at(text: &str, now: SystemTime) -> Result<u64, &'static str> {
    let time = match text.trim().strip_suffix("ago") {
        Some(ago) => humantime::parse_duration(ago.trim())
            .ok()
            .and_then(|ago| now.checked_sub(ago)),
        None => parse_rfc3339(text.trim()),
    };
    let since_1970 = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    since_1970
        .map(|time| time.as_millis() as u64)
        .ok_or("expected a time such as '10 minutes ago', 2026-12-24T18:30:00Z or 2026-12-24T19:30:00+01:00")
}

/// Parses a time in UTC or with an offset. humantime accepts only UTC.
fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(text).ok();
    }
    let (local, offset) = text.split_at_checked(text.len().checked_sub("+01:00".len())?)?;
    let utc = |text: &str| humantime::parse_rfc3339(&format!("{text}Z")).ok();
    let (sign, offset) = offset.split_at_checked(1)?;
    let offset = utc(&format!("1970-01-01T{offset}:00"))?.duration_since(SystemTime::UNIX_EPOCH);
    match sign {
        "+" => utc(local)?.checked_sub(offset.ok()?),
        "-" => utc(local)?.checked_add(offset.ok()?),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_relative_or_have_a_zone() {
        let parse = |text| parse_time_at(text, SystemTime::UNIX_EPOCH + Duration::from_secs(7200));
        assert_eq!(parse("10 minutes ago"), Ok(6_600_000));
        assert_eq!(parse("1h 30m ago"), Ok(1_800_000));
        assert_eq!(parse("1970-01-01T00:00:01.234Z"), Ok(1234));
        assert_eq!(parse("1970-01-01T05:30:01.234+05:30"), Ok(1234));
        assert_eq!(parse("1970-01-01T00:00:01-01:00"), Ok(3_601_000));
        assert!(parse("1970-01-01T00:00:01-25:00").is_err() && parse("1970-01-01T00:00:01").is_err());
        assert_eq!(format_time(1234), "1970-01-01T00:00:01.234Z");
        for text in ["", "ago", "10 minutes", "3 hours ago", "1970-01-01 00:00:01"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
