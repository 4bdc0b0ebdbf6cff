//! `kvctl lease` and `kvctl ttl`

use std::time::{Duration, Instant};

use clap::Subcommand;
use nezha_client::ClientError;
use serde::Serialize;

use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{KeyJson, end_if_stdout_closed, lease_id, show, show_list};

/// `kvctl lease ...`
#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Grant a lease and print its id
    #[command(after_help = GRANT_EXAMPLES)]
    Grant {
        /// Time to live, in seconds or with a unit, such as 90s or 5m
        #[arg(value_parser = parse_ttl)]
        ttl: i64,
    },
    /// Revoke a lease and delete its keys
    #[command(after_help = "Example:\n  kvctl lease revoke 694d77aa9e38260f\n\nJSON keys: id.")]
    Revoke {
        /// Lease id
        #[arg(value_parser = parse_id)]
        id: i64,
    },
    /// Keep renewing a lease until it is gone or the command is interrupted
    #[command(after_help = KEEP_ALIVE_EXAMPLES)]
    KeepAlive {
        /// Lease id
        #[arg(value_parser = parse_id)]
        id: i64,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
    /// List all lease ids in order of expiry
    #[command(after_help = "Examples:\n  kvctl lease list\n  kvctl lease list -w jsonl\n\nJSON keys: id.")]
    List,
    /// Show how long a lease has left
    #[command(after_help = TIME_TO_LIVE_EXAMPLES, aliases = ["timetolive", "ttl"])]
    TimeToLive {
        /// Lease id
        #[arg(value_parser = parse_id)]
        id: i64,
        /// Also list the keys attached to the lease
        #[arg(long)]
        keys: bool,
    },
}

const GRANT_EXAMPLES: &str = "\
Examples:
  kvctl lease grant 30s
  lease=$(kvctl lease grant 60) && kvctl put session/7 alice --lease $lease

The lease expires if it goes this long without a keep-alive. The server may grant a longer TTL than you
ask for.
JSON keys: id, ttl (granted seconds).";

const KEEP_ALIVE_EXAMPLES: &str = "\
Examples:
  kvctl lease keep-alive 694d77aa9e38260f
  kvctl lease keep-alive 694d77aa9e38260f --once

Renews the lease three times per TTL and prints a line for each renewal. Exits with 4 once the lease has
expired or been revoked, and with 5 after --timeout. Stopping the command does not revoke the lease.
JSON keys: id, ttl (seconds). jsonl prints one line per renewal.";

const TIME_TO_LIVE_EXAMPLES: &str = "\
Examples:
  kvctl lease time-to-live 694d77aa9e38260f
  kvctl lease time-to-live 694d77aa9e38260f --keys

JSON keys: id, ttl (remaining seconds), granted_ttl, keys (with --keys; each has key and key_encoding).";

/// Pause after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Default, Serialize)]
struct LeaseJson {
    id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    granted_ttl: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<KeyJson>>,
}

impl LeaseJson {
    fn new(id: i64, ttl: Option<i64>) -> LeaseJson {
        LeaseJson {
            id: lease_id(id),
            ttl,
            ..LeaseJson::default()
        }
    }
}

impl LeaseCommand {
    /// Whether an interrupted request may still take effect. An interrupt is the usual end of a keep-alive.
    pub fn writes(&self) -> bool {
        matches!(self, LeaseCommand::Grant { .. } | LeaseCommand::Revoke { .. })
    }
}

/// Runs one of the lease commands.
pub async fn run(context: &Context, command: LeaseCommand) -> Result<(), CliError> {
    match command {
        LeaseCommand::Grant { ttl } => {
            let granted = context.client.lease_grant(ttl, 0).await?;
            let lease = LeaseJson::new(granted.id, Some(granted.ttl));
            show(context, &lease, &lease.id)
        }
        LeaseCommand::Revoke { id } => {
            context.client.lease_revoke(id).await?;
            let lease = LeaseJson::new(id, None);
            show(context, &lease, &format!("lease {} is revoked", lease.id))
        }
        LeaseCommand::KeepAlive { id, once } => keep_alive(context, id, once).await,
        LeaseCommand::List => {
            let leases = context.client.leases().await?;
            show_list(context, "LEASE", "id", leases.into_iter().map(lease_id))
        }
        LeaseCommand::TimeToLive { id, keys } => time_to_live(context, id, keys).await,
    }
}

async fn keep_alive(context: &Context, id: i64, once: bool) -> Result<(), CliError> {
    // Time and TTL of the last renewal.
    let mut renewed: Option<(Instant, Duration)> = None;
    loop {
        let sent_at = Instant::now();
        let ttl = match context.client.lease_keep_alive(id).await {
            Ok(response) if response.ttl > 0 => response.ttl,
            Ok(_) => return Err(not_found(id)),
            // The lease survives an outage that is shorter than its TTL.
            Err(error @ ClientError::Unavailable { .. })
                if renewed.is_some_and(|(at, ttl)| at.elapsed() < ttl) =>
            {
                nezha_support::errln!("lease not renewed, retrying: {error}");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let lease = LeaseJson::new(id, Some(ttl));
        show(
            context,
            &lease,
            &format!("lease {} is renewed for {ttl} s", lease.id),
        )?;
        if once {
            return Ok(());
        }
        end_if_stdout_closed()?;
        context.progress.set(format!(
            "lease {} is no longer renewed, and ends {ttl} s after its last renewal",
            lease.id
        ));
        let ttl = Duration::from_secs(ttl.cast_unsigned());
        renewed = Some((sent_at, ttl));
        tokio::time::sleep(ttl / 3).await;
    }
}

async fn time_to_live(context: &Context, id: i64, keys: bool) -> Result<(), CliError> {
    let found = context.client.lease_time_to_live(id, keys).await?;
    if found.ttl < 0 {
        return Err(not_found(id));
    }
    let mut text = format_remaining(found.ttl, found.granted_ttl);
    for key in &found.keys {
        text.push('\n');
        text.push_str(&context.encoding.encode(key));
    }
    let lease = LeaseJson {
        granted_ttl: Some(found.granted_ttl),
        keys: keys.then(|| {
            let keys = found.keys.iter();
            keys.map(|key| KeyJson::new(context.encoding, key)).collect()
        }),
        ..LeaseJson::new(id, Some(found.ttl))
    };
    show(context, &lease, &text)
}

/// Formats the remaining and the granted seconds of a lease.
pub fn format_remaining(ttl: i64, granted_ttl: i64) -> String {
    format!("{ttl} s of {granted_ttl} s remain")
}

fn not_found(id: i64) -> CliError {
    let id = lease_id(id);
    CliError::Member {
        exit: Exit::Refused,
        text: format!("lease {id} not found: it has expired, or was revoked; grant a new one"),
    }
}

/// Parses the id of a lease.
pub fn parse_id(text: &str) -> Result<i64, &'static str> {
    let id = u64::from_str_radix(text, 16).map_err(|_| "expected 1 to 16 hexadecimal digits")?;
    Ok(id.cast_signed())
}

/// Parses a time to live, and rounds it up to seconds.
pub fn parse_ttl(text: &str) -> Result<i64, &'static str> {
    let with_unit = || {
        let ttl = humantime::parse_duration(text).ok()?;
        Some(ttl.as_secs().saturating_add((ttl.subsec_nanos() > 0).into()))
    };
    let seconds = text.parse::<u64>().ok().or_else(with_unit);
    let ttl = seconds.and_then(|seconds| i64::try_from(seconds).ok());
    ttl.filter(|ttl| *ttl > 0)
        .ok_or("expected a time above 0, such as 30, 90s or 5m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_hexadecimal() {
        assert_eq!(parse_id("694d77aa9e38260f"), Ok(0x694d_77aa_9e38_260f));
        assert_eq!(parse_id("ffffffffffffffff"), Ok(-1));
        assert_eq!(lease_id(-1), "ffffffffffffffff");
        for text in ["", "x", "10000000000000000"] {
            assert!(parse_id(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times_are_rounded_up_to_seconds() {
        for (text, ttl) in [("30", 30), ("30s", 30), ("5m", 300), ("1500ms", 2)] {
            assert_eq!(parse_ttl(text), Ok(ttl), "{text}");
        }
        for text in ["", "0", "0s", "-1", "soon", "9223372036854775808"] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
    }
}
