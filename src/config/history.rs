//! Options of the history. Those for compaction have the names that they have in etcd.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::ConfigError;

/// Lowest limit of the history, in bytes.
pub const HISTORY_BYTES_MIN: u64 = 1 << 20;
/// Default limit of the history of a small store, in bytes.
const HISTORY_BYTES_DEFAULT: u64 = 1 << 30;
const HOUR: Duration = Duration::from_secs(3600);

/// History options of one source.
#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "History (the leader's options apply; use the same on all members)")]
pub struct HistoryOptions {
    /// Whether the cluster keeps past revisions [default: on]
    #[arg(long, value_name = "MODE")]
    pub history: Option<HistoryMode>,
    /// Limit on the size of the history; above it, the oldest revisions are compacted [default: 1GiB, or about a quarter of the
    /// current keys and values if that is more; less if disk space is short]
    #[arg(long, value_name = "BYTES", value_parser = |text: &str| parse_size::parse_size(text))]
    pub history_bytes_max: Option<u64>,
    /// Unit of --auto-compaction-retention, and when to compact [default: periodic]
    #[arg(long, value_name = "MODE")]
    pub auto_compaction_mode: Option<CompactionMode>,
    /// History to keep: a time such as 30m (hours without a unit), or a number of revisions; 0: as much as --history-bytes-max
    /// allows [default: 1h; required in mode revision]
    #[arg(long, value_name = "AMOUNT")]
    pub auto_compaction_retention: Option<String>,
}

/// Whether the cluster keeps past revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HistoryMode {
    /// Keep them, from the first write on
    On,
    /// Keep none, and drop the existing history
    Off,
}

/// Unit of `--auto-compaction-retention`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CompactionMode {
    /// Time; compact once per retention, and at least once an hour
    Periodic,
    /// Revisions; compact every five minutes
    Revision,
}

/// How much history automatic compaction keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// As much as the limit in bytes allows.
    Unlimited,
    /// The revisions of this period.
    Period(Duration),
    /// This number of revisions before the current one.
    Revisions(u64),
}

/// Settings of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryConfig {
    /// Default on.
    pub mode: HistoryMode,
    /// Limit in bytes; `None`: it depends on the live bytes.
    pub bytes_max: Option<u64>,
    /// Default one hour.
    pub retention: Retention,
}

impl HistoryConfig {
    /// Returns the limit in bytes for a store with `live_bytes` on large disks; 0: the history is off.
    pub fn limit(&self, live_bytes: u64) -> u64 {
        // The default grows in steps, so that it seldom changes.
        let quarter_of_live = live_bytes / HISTORY_BYTES_DEFAULT * (HISTORY_BYTES_DEFAULT / 4);
        match self.mode {
            HistoryMode::On => self
                .bytes_max
                .unwrap_or(quarter_of_live.max(HISTORY_BYTES_DEFAULT)),
            HistoryMode::Off => 0,
        }
    }
}

impl HistoryOptions {
    /// Takes each option that is not set here from `lower`.
    pub(super) fn over(self, lower: Self) -> Self {
        Self {
            history: self.history.or(lower.history),
            history_bytes_max: self.history_bytes_max.or(lower.history_bytes_max),
            auto_compaction_mode: self.auto_compaction_mode.or(lower.auto_compaction_mode),
            auto_compaction_retention: self.auto_compaction_retention.or(lower.auto_compaction_retention),
        }
    }

    /// Fills in defaults and validates the result.
    pub(super) fn check(self) -> Result<HistoryConfig, ConfigError> {
        if let Some(bytes) = self
            .history_bytes_max
            .filter(|bytes| !(HISTORY_BYTES_MIN..=1 << 50).contains(bytes))
        {
            return Err(ConfigError::Invalid {
                option: "history-bytes-max",
                value: bytes.to_string(),
                reason: "must be 1MiB to 1PiB; to keep no history, use --history off".to_owned(),
            });
        }
        let text = self.auto_compaction_retention.unwrap_or_else(|| "1h".to_owned());
        let invalid = |reason: &str| ConfigError::Invalid {
            option: "auto-compaction-retention",
            value: text.clone(),
            reason: reason.to_owned(),
        };
        let retention = match (self.auto_compaction_mode, text.parse::<u32>()) {
            (_, Ok(0)) => Retention::Unlimited,
            (Some(CompactionMode::Revision), Ok(revisions)) => Retention::Revisions(revisions.into()),
            (Some(CompactionMode::Revision), Err(_)) => {
                return Err(invalid(
                    "must be a number below 2^32 with --auto-compaction-mode revision",
                ));
            }
            (_, Ok(hours)) => Retention::Period(HOUR * hours),
            (_, Err(_)) => match humantime::parse_duration(&text) {
                Ok(Duration::ZERO) => Retention::Unlimited,
                Ok(period) => Retention::Period(period),
                Err(_) => return Err(invalid("must be a time such as 30m, or a number of hours")),
            },
        };
        Ok(HistoryConfig {
            mode: self.history.unwrap_or(HistoryMode::On),
            bytes_max: self.history_bytes_max,
            retention,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retention_has_the_syntax_of_etcd() {
        let parse = |mode, text: Option<&str>| {
            let options = HistoryOptions {
                auto_compaction_mode: mode,
                auto_compaction_retention: text.map(str::to_owned),
                ..HistoryOptions::default()
            };
            options.check().ok().map(|config| config.retention)
        };
        let by_revision = Some(CompactionMode::Revision);
        assert_eq!(parse(None, None), Some(Retention::Period(HOUR)));
        assert_eq!(parse(None, Some("8")), Some(Retention::Period(8 * HOUR)));
        assert_eq!(parse(None, Some("1h30m")), Some(Retention::Period(3 * HOUR / 2)));
        assert_eq!(parse(None, Some("0")), Some(Retention::Unlimited));
        assert_eq!(parse(by_revision, Some("1000")), Some(Retention::Revisions(1000)));
        assert_eq!(parse(by_revision, Some("5m")), None);
        assert_eq!(parse(None, Some("-1")), None);
    }
}
