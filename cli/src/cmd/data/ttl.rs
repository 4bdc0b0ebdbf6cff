//! `kvctl ttl`: shows or changes when keys expire.

use std::time::Duration;

use clap::Args;
use nezha_api::v1::{Consistency, KeyMetadata, KeyRange};
use nezha_client::Expiry;
use serde::Serialize;
use serde_json::json;

use super::lease::{self, format_remaining};
use crate::context::Context;
use crate::error::CliError;
use crate::output::{deadline, lease_id, show};

const EXAMPLES: &str = "\
Examples:
  kvctl put session/7 alice --ttl 30s
  kvctl ttl session/7
  kvctl ttl session/7 --set 1h
  kvctl ttl session/ --prefix --remove

A change keeps the value and the revisions, so watches do not see it, and it cannot be undone. It is atomic,
for up to a million keys, and is refused if one of them has a lease. Exits with 1 if there is no such key.
JSON keys: ttl (remaining seconds), and either deadline, or lease and granted_ttl; the others are null. After
a change: keys.";

/// Arguments of `kvctl ttl`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct TtlArgs {
    /// Key to look up or to change
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// Make the key expire after this time from now, such as 30s or 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, group = "change")]
    set: Option<Duration>,
    /// Make the key permanent
    #[arg(long, group = "change")]
    remove: bool,
    /// Change all keys that start with KEY, which must not be empty
    #[arg(long, requires = "change")]
    prefix: bool,
}

impl TtlArgs {
    /// Whether the command changes deadlines.
    pub fn writes(&self) -> bool {
        self.set.is_some() || self.remove
    }
}

#[derive(Default, Serialize)]
struct TtlJson {
    lease: Option<String>,
    ttl: Option<i64>,
    granted_ttl: Option<i64>,
    deadline: Option<String>,
}

/// Parses a time to live, and rounds it up to seconds like that of a lease.
pub fn parse_ttl(text: &str) -> Result<Duration, &'static str> {
    lease::parse_ttl(text).map(|seconds| Duration::from_secs(seconds.cast_unsigned()))
}

/// Shows how long a key has left, or changes it.
pub async fn run(context: &Context, args: TtlArgs) -> Result<(), CliError> {
    let key = context.key(&args.key)?;
    if !args.writes() {
        return show_ttl(context, key).await;
    }
    let expiry = args.set.map_or(Expiry::Never, Expiry::After);
    let keys = if !args.prefix {
        context.client.set_expiry(key, expiry).await?.into()
    } else if key.is_empty() {
        // A variable of a script may be empty by mistake.
        return Err(CliError::Usage(
            "the prefix is empty, and would select all keys".into(),
        ));
    } else {
        context
            .client
            .set_range_expiry(KeyRange::prefix(key), expiry)
            .await?
    };
    if keys == 0 {
        return Err(not_found());
    }
    show(context, &json!({ "keys": keys }), &format!("changed: {keys}"))
}

async fn show_ttl(context: &Context, key: Vec<u8>) -> Result<(), CliError> {
    let mut ended = None;
    loop {
        let read = context
            .client
            .get_metadata(key.clone(), Consistency::Linearizable);
        let metadata = read.await?.found.ok_or_else(not_found)?.metadata;
        let id = metadata.lease;
        if id == 0 {
            return show_deadline(context, &metadata).await;
        }
        let lease = context.client.lease_time_to_live(id, false).await?;
        if lease.ttl < 0 && ended != Some(id) {
            // Since the read, the key may have been deleted, or attached to another lease.
            ended = Some(id);
            continue;
        }
        let ttl = lease.ttl.max(0);
        let json = TtlJson {
            lease: Some(lease_id(id)),
            ttl: Some(ttl),
            granted_ttl: Some(lease.granted_ttl),
            deadline: None,
        };
        return show(context, &json, &format_remaining(ttl, lease.granted_ttl));
    }
}

async fn show_deadline(context: &Context, metadata: &KeyMetadata) -> Result<(), CliError> {
    let Some(deadline) = deadline(metadata) else {
        return show(context, &TtlJson::default(), "the key does not expire");
    };
    // A cluster that stores deadlines also reports its time.
    let now_ms = context.client.cluster_time_ms().await?.unwrap_or_default();
    let ttl = (metadata.deadline_ms.saturating_sub(now_ms) / 1000).cast_signed();
    let text = format!("{ttl} s remain, until {deadline}");
    let json = TtlJson {
        ttl: Some(ttl),
        deadline: Some(deadline),
        ..TtlJson::default()
    };
    show(context, &json, &text)
}

fn not_found() -> CliError {
    CliError::ConditionNotMet("key not found".into())
}
