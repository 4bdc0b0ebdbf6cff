//! The options that start a new cluster from a backup.

use clap::{ArgAction, Args};
use nezha_backup::RestorePoint;
use nezha_support::time::{format_time, parse_time};

use super::error::ConfigError;
use super::membership::Bootstrap;

/// The backup to restore, and its state.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct RestoreOptions {
    /// Create the cluster from this backup: a file, a folder, or s3://BUCKET/PATH. Set it on all members of
    /// --initial-cluster; the one whose name sorts first reads the backup. A member that has data
    /// restores nothing, and refuses other restore options than those of its first start
    #[arg(long, value_name = "TARGET", help_heading = "Restore")]
    pub restore_from: Option<String>,
    /// Restore the state at this time, such as 2026-12-24T18:30:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = parse_fixed_time, help_heading = "Restore")]
    restore_at: Option<u64>,
    /// Restore the state at this revision
    #[arg(
        long,
        value_name = "N",
        conflicts_with = "restore_at",
        help_heading = "Restore"
    )]
    restore_revision: Option<u64>,
    /// Keep the backup's revision and history. Watches carried over from the old cluster will then silently
    /// miss changes
    #[arg(long, value_name = "BOOL", default_value = "false", help_heading = "Restore")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub restore_keep_revision: bool,
    /// Postpone all deadlines by the age of the restored state, so that each key has the time left that it
    /// had then. Otherwise the keys whose deadline has passed since expire at once
    #[arg(long, value_name = "BOOL", default_value = "false", help_heading = "Restore")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub restore_postpone_deadlines: bool,
}

/// Refuses a relative time, which would move with each restart of an interrupted restore.
fn parse_fixed_time(text: &str) -> Result<u64, &'static str> {
    let time = parse_time(text).ok().filter(|_| !text.contains("ago"));
    time.ok_or("expected a time such as 2026-12-24T18:30:00Z or 2026-12-24T19:30:00+01:00")
}

impl RestoreOptions {
    /// Returns a hash by which members compare these options, except the target; 0 without a restore.
    pub fn hash(&self) -> u32 {
        let text = format!(
            "{:?} {}{}",
            self.point(),
            self.restore_keep_revision,
            self.postpone_text()
        );
        self.restore_from
            .as_ref()
            .map_or(0, |_| crc32fast::hash(text.as_bytes()).max(1))
    }

    /// Describes the options that [`RestoreOptions::hash`] covers.
    pub fn describe(&self) -> String {
        let state = match self.point() {
            _ if self.restore_from.is_none() => return "none".to_owned(),
            RestorePoint::End => "the newest one".to_owned(),
            RestorePoint::Revision(revision) => format!("--restore-revision={revision}"),
            RestorePoint::Time(time_ms) => format!("--restore-at={}", format_time(time_ms)),
        };
        let postpone = self.postpone_text();
        format!(
            "{state}, --restore-keep-revision={}{postpone}",
            self.restore_keep_revision
        )
    }

    fn postpone_text(&self) -> &'static str {
        if self.restore_postpone_deadlines {
            ", --restore-postpone-deadlines"
        } else {
            ""
        }
    }

    /// Returns all of these options as a command line; empty without a restore. Data directories record this
    /// text, so it must stay the same in later releases.
    pub fn command_line(&self) -> String {
        let Some(target) = &self.restore_from else {
            return String::new();
        };
        let options = [
            Some(format!("--restore-from={}", target.trim_end_matches('/'))),
            (self.restore_at).map(|time_ms| format!("--restore-at={}", format_time(time_ms))),
            (self.restore_revision).map(|revision| format!("--restore-revision={revision}")),
            (self.restore_keep_revision).then(|| "--restore-keep-revision".to_owned()),
            (self.restore_postpone_deadlines).then(|| "--restore-postpone-deadlines".to_owned()),
        ];
        Vec::from_iter(options.into_iter().flatten()).join(" ")
    }

    /// Returns the state to restore.
    pub fn point(&self) -> RestorePoint {
        let revision = self.restore_revision.map(RestorePoint::Revision);
        revision
            .or(self.restore_at.map(RestorePoint::Time))
            .unwrap_or(RestorePoint::End)
    }

    pub(super) fn check(&self, bootstrap: &Bootstrap) -> Result<(), ConfigError> {
        match &self.restore_from {
            None if self.point() != RestorePoint::End
                || self.restore_keep_revision
                || self.restore_postpone_deadlines =>
            {
                Err(ConfigError::Missing {
                    option: "restore-from",
                })
            }
            Some(target) if !matches!(bootstrap, Bootstrap::InitialCluster(_)) => {
                let reason =
                    "a restore creates a cluster; set --initial-cluster and --initial-cluster-state new";
                Err(ConfigError::invalid("restore-from", target, reason))
            }
            _ => Ok(()),
        }
    }
}
