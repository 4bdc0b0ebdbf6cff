//! History options. The compaction options are named as in etcd.

use std::time::Duration;

use clap::{Args, ValueEnum};
use nezha_gc::policy::{HISTORY_BYTES_MIN, HistoryLimit};

use super::error::ConfigError;

const HOUR: Duration = Duration::from_secs(3600);

/// Options of the history.
#[derive(Debug, Clone, PartialEq, Args)]
#[command(next_help_heading = "History (the leader's options apply; use the same on all members)")]
pub(super) struct HistoryOptions {
    /// Whether the cluster keeps past revisions
    #[arg(long, value_name = "MODE", default_value = "on")]
    history: HistoryMode,
    /// Maximum size of the history, beyond which the oldest revisions are compacted [default: 1GiB, or about
    /// a quarter of the current keys and values if that is more, plus the largest amount by which they have
    /// shrunk within an hour; less when disk space is low]
    #[arg(long, value_name = "BYTES", value_parser = |text: &str| parse_size::parse_size(text))]
    history_bytes_max: Option<u64>,
    /// Whether --auto-compaction-retention is a time or a number of revisions
    #[arg(long, value_name = "MODE", default_value = "periodic")]
    auto_compaction_mode: CompactionMode,
    /// How much history to keep: a time such as 30m (a bare number means hours), or in revision mode a number
    /// of revisions, which you must then set. 0 keeps as much as --history-bytes-max allows
    #[arg(long, value_name = "AMOUNT", default_value = "1h")]
    auto_compaction_retention: String,
}

/// Whether the cluster keeps past revisions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum HistoryMode {
    /// Keep past revisions, starting with the first write
    #[default]
    On,
    /// Keep none, and drop the existing history
    Off,
}

/// Unit of `--auto-compaction-retention`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CompactionMode {
    /// A time; compact once per retention period, and at least hourly
    Periodic,
    /// A number of revisions; compact every five minutes
    Revision,
}

/// How much history automatic compaction keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Retention {
    /// As much as the limit in bytes allows.
    #[default]
    Unlimited,
    /// The revisions of this period.
    Period(Duration),
    /// This number of revisions before the current one.
    Revisions(u64),
}

/// Settings of the history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryConfig {
    /// Whether the history is on.
    pub mode: HistoryMode,
    /// Limit in bytes; `None`: it depends on the live bytes.
    pub bytes_max: Option<u64>,
    /// How much of it automatic compaction keeps.
    pub retention: Retention,
}

impl HistoryConfig {
    /// Returns the limit on large disks.
    pub fn limit(&self) -> HistoryLimit {
        match self.mode {
            HistoryMode::On => self.bytes_max.map_or(HistoryLimit::Relative, HistoryLimit::Fixed),
            HistoryMode::Off => HistoryLimit::Fixed(0),
        }
    }
}

impl HistoryOptions {
    pub(super) fn check(&self) -> Result<HistoryConfig, ConfigError> {
        if let Some(bytes) = self
            .history_bytes_max
            .filter(|bytes| !(HISTORY_BYTES_MIN..=1 << 50).contains(bytes))
        {
            let reason = "must be 1MiB to 1PiB; to keep no history, use --history off";
            return Err(ConfigError::invalid("history-bytes-max", bytes, reason));
        }
        let text = &self.auto_compaction_retention;
        let invalid = |reason| ConfigError::invalid("auto-compaction-retention", text, reason);
        let retention = match (self.auto_compaction_mode, text.parse::<u32>()) {
            (_, Ok(0)) => Retention::Unlimited,
            (CompactionMode::Revision, Ok(revisions)) => Retention::Revisions(revisions.into()),
            (CompactionMode::Revision, Err(_)) => {
                return Err(invalid(
                    "must be a number below 2^32 with --auto-compaction-mode revision",
                ));
            }
            (_, Ok(hours)) => Retention::Period(HOUR * hours),
            (_, Err(_)) => match humantime::parse_duration(text) {
                Ok(Duration::ZERO) => Retention::Unlimited,
                Ok(period) => Retention::Period(period),
                Err(_) => return Err(invalid("must be a time such as 30m, or a number of hours")),
            },
        };
        Ok(HistoryConfig {
            mode: self.history,
            bytes_max: self.history_bytes_max,
            retention,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::resolve;

    #[test]
    fn the_retention_has_the_syntax_of_etcd() {
        let parse = |args: &[&str]| resolve(args).ok().map(|config| config.history.retention);
        assert_eq!(parse(&[]), Some(Retention::Period(HOUR)));
        for (mode, text, expected) in [
            ("periodic", "8", Some(Retention::Period(8 * HOUR))),
            ("periodic", "1h30m", Some(Retention::Period(3 * HOUR / 2))),
            ("periodic", "0", Some(Retention::Unlimited)),
            ("periodic", "-1", None),
            ("revision", "1000", Some(Retention::Revisions(1000))),
            ("revision", "5m", None),
        ] {
            let mode = format!("--auto-compaction-mode={mode}");
            let retention = format!("--auto-compaction-retention={text}");
            assert_eq!(parse(&[&mode, &retention]), expected, "{text}");
        }
    }
}
