use std::time::{Duration, Instant};

use clap::Args;
use nezha_api::v1::{HashRequest, HashResponse, Member};
use nezha_client::ClientError;
use nezha_status::replicas::{
    Addressee, Comparer, HashComparison, HashResult, compare_hashes, majority_hash,
};
use nezha_support::errln;
use serde::Serialize;
use tonic::Code;

use super::bisect::{DifferingKey, first_inconsistency};
use super::marks::{self, Majority};
use super::parts::{Parts, add_part};
use crate::args::Format;
use crate::cmd::admin::members::members;
use crate::cmd::backup::progress::ByteProgress;
use crate::context::Context;
use crate::error::{CliError, Exit, cause, check_access};
use crate::output::{format_bytes, format_table, print, print_json, print_json_list};
use crate::terminal::wrap;

/// Shown by `kvctl check replicas --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl check replicas
  kvctl check replicas --prefix user/ --keys-only
  kvctl check replicas -w json

Verifies that all members store the same data by comparing their hashes, and finds the first differing key
if they do not. Writes can continue meanwhile. Without --prefix, the hashes also cover the history, leases
and alarms.

A member that differs from a majority of the voters is marked, and serves no reads. The mark stays until
the member is replaced or receives a snapshot, or until a check without --prefix and --keys-only finds
that it agrees with the majority.

Each member reads and verifies all of its values, so the check can take a long time. It reports progress
on stderr and has no time limit unless you set --timeout. --keys-only is much faster, but misses a value
that differs while its revision and length match.

A large or slow store is compared in parts, each at its own log index. In that case HASH is only
comparable within one run, and KEYS and BYTES may be too high for inconsistent replicas. RESULT is equal,
majority, differs, corrupt or unavailable. If no majority of all voters agrees, every replica shows
differs.

Exits with 0 if all replicas are equal; 9 if two are inconsistent; 8 if one member has corrupt values and
the others are equal; 10 if a member does not respond or shares no log index with the others; and 3, 4 or
5 if the member list is unavailable, or a mark cannot be cleared.
JSON keys: result (equal, inconsistent, inconclusive), summary, keys_only, replicas (id, name,
endpoint, result, applied_index, keys, bytes, hash, error), first_difference (null, or key,
key_encoding, present_on, missing_on). jsonl prints one replica per line.";

/// Timeout of requests that read no data.
const QUICK_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one hash. Larger parts shrink first, so only the smallest (one key and one history revision)
/// can hit it.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to retry a part on a member that hashed the earlier ones, since it may just be restarting.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Hexadecimal digits of a hash in the table; JSON has all of them.
const HASH_DIGITS: usize = 16;

/// Arguments of `kvctl check replicas`.
#[derive(Debug, Args)]
pub struct ReplicasArgs {
    /// Compare only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// Compare keys, revisions and value sizes without reading the values
    #[arg(long)]
    keys_only: bool,
}

/// Compares the replicas and prints the result.
pub async fn run(context: &Context, args: ReplicasArgs) -> Result<(), CliError> {
    let range = HashRequest {
        prefix: context.key(args.prefix.as_deref().unwrap_or_default())?.into(),
        keys_only: args.keys_only,
        history_start: args.prefix.is_none().into(),
        system_start: args.prefix.is_none().then(Default::default),
        ..HashRequest::default()
    };
    let timeout = context.time_left(Duration::MAX);
    let compared = tokio::time::timeout(timeout, compare(context, &range)).await;
    let report = compared.map_err(|_| CliError::Member {
        exit: Exit::Timeout,
        text: format!(
            "replicas not compared within {}",
            humantime::format_duration(Duration::from_secs(timeout.as_secs_f64().round() as u64))
        ),
    })??;
    let mut failed_update = None;
    if let Some(hash) = report.majority() {
        let is_complete = args.prefix.is_none() && !args.keys_only && !report.has_ended_early;
        let majority = Majority { hash, is_complete };
        failed_update = marks::update(&context.client, &report.replicas, &report.routes, majority).await;
    }
    let format = context.table_format();
    match format {
        Format::Json => print_json(format, &report.json(context))?,
        Format::Jsonl => print_json_list(format, &report.json(context).replicas)?,
        Format::Simple | Format::Table => print(report.text(context, format).as_bytes())?,
    }
    match (report.exit(), failed_update) {
        (Exit::Ok, None) => Ok(()),
        (Exit::Ok, Some(exit)) | (exit, _) => Err(CliError::Reported(exit)),
    }
}

async fn compare(context: &Context, range: &HashRequest) -> Result<ReplicasReport, CliError> {
    let client = context.client_with_timeout(context.timeout.min(QUICK_TIMEOUT))?;
    let (mut replicas, routes) = members(context, &client).await?;
    for (replica, route) in replicas.iter_mut().zip(&routes) {
        replica.client_endpoint.clone_from(&route.endpoint);
    }
    let mut comparer = Comparer {
        hash_client: context.client_with_timeout(HASH_TIMEOUT)?,
        client,
        members: routes.clone(),
    };
    let mut totals: Vec<HashResult> = replicas.iter().map(|_| Ok(HashResponse::default())).collect();
    let mut progress = ByteProgress::new(context, "compared", estimate_bytes(&comparer, range).await);
    let mut parts = Parts::new(range);
    let mut part_count = 0;
    let mut inconsistency = None;
    // Continues after a difference, because the members of the majority may differ in a later part.
    let has_ended_early = loop {
        let retry_period = if part_count == 0 {
            Duration::ZERO
        } else {
            RETRY_PERIOD
        };
        let results = hash_part(&mut parts, &comparer, retry_period).await?;
        if compare_hashes(&totals) == HashComparison::Inconsistent && results.iter().any(Result::is_err) {
            // The total of the failed member may be the only evidence of the difference.
            errln!("warning: a member has failed, so the remaining data is not compared");
            break true;
        }
        part_count += 1;
        let differs = compare_hashes(&results) == HashComparison::Inconsistent;
        let hashes: Vec<HashResponse> = results.iter().flatten().cloned().collect();
        add_results(&mut totals, results);

        let available = replicas.iter().zip(&totals).filter(|(_, total)| total.is_ok());
        let available: Vec<&Member> = available.map(|(replica, _)| replica).collect();
        let remaining = routes.iter().zip(&totals).filter(|(_, total)| total.is_ok());
        comparer.members = remaining.map(|(route, _)| route.clone()).collect();
        if differs && inconsistency.is_none() {
            let keys = hashes.iter().map(|hash| hash.keys).max().unwrap_or(0);
            inconsistency = first_inconsistency(&comparer, &available, &parts.request, keys).await;
        }
        if !parts.advance(&hashes) {
            break false;
        }
        let compared_bytes = totals.iter().flatten().map(|total| total.bytes).max();
        progress.set(compared_bytes.unwrap_or(0));
    };
    let comparison = compare_hashes(&totals);
    Ok(ReplicasReport {
        replicas: replicas.into_iter().zip(totals).collect(),
        routes,
        part_count,
        has_ended_early,
        keys_only: range.keys_only,
        comparison,
        inconsistency,
    })
}

/// Returns the size of the keys and values in `range`; 0 if unknown. Members report only their total size.
async fn estimate_bytes(comparer: &Comparer, range: &HashRequest) -> u64 {
    if !range.prefix.is_empty() {
        return 0;
    }
    for member in &comparer.members {
        if let Ok((_, status)) = member.client(&comparer.client).status(&member.endpoint).await {
            return status.original_bytes;
        }
    }
    0
}

/// Hashes the current part. Repeats it for `retry_period` while a member is unavailable.
async fn hash_part(
    parts: &mut Parts,
    comparer: &Comparer,
    retry_period: Duration,
) -> Result<Vec<HashResult>, CliError> {
    let mut first_failure: Option<Instant> = None;
    loop {
        let results = parts.hash(comparer).await;
        check_access(&results)?;
        let is_final = results
            .iter()
            .all(|result| result.is_ok() || is_corruption(result));
        if is_final || first_failure.get_or_insert_with(Instant::now).elapsed() >= retry_period {
            return Ok(results);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Adds the `results` of a part to the `totals` of the members that have not failed before.
fn add_results(totals: &mut [HashResult], results: Vec<HashResult>) {
    for (total, result) in totals.iter_mut().filter(|total| total.is_ok()).zip(results) {
        if let (Ok(sum), Ok(part)) = (total.as_mut(), result.as_ref()) {
            add_part(sum, part);
        } else {
            *total = result;
        }
    }
}

struct ReplicasReport {
    /// Each member with the total of its parts.
    replicas: Vec<(Member, HashResult)>,
    /// The route to each member, in the same order.
    routes: Vec<Addressee>,
    part_count: u64,
    has_ended_early: bool,
    keys_only: bool,
    comparison: HashComparison,
    inconsistency: Option<DifferingKey>,
}

#[derive(Serialize)]
struct ReportJson<'a> {
    result: &'static str,
    summary: String,
    keys_only: bool,
    replicas: Vec<ReplicaJson<'a>>,
    first_difference: Option<DifferenceJson<'a>>,
}

#[derive(Serialize)]
struct ReplicaJson<'a> {
    id: u64,
    name: &'a str,
    endpoint: &'a str,
    result: &'static str,
    applied_index: Option<u64>,
    keys: Option<u64>,
    bytes: Option<u64>,
    hash: Option<String>,
    error: Option<String>,
}

#[derive(Serialize)]
struct DifferenceJson<'a> {
    key: String,
    key_encoding: &'static str,
    present_on: &'a [String],
    missing_on: &'a [String],
}

impl ReplicasReport {
    fn exit(&self) -> Exit {
        match self.comparison {
            HashComparison::Equal => Exit::Ok,
            HashComparison::Inconsistent => Exit::Inconsistent,
            HashComparison::Inconclusive if self.replicas.iter().any(|(_, result)| is_corruption(result)) => {
                Exit::Corruption
            }
            HashComparison::Inconclusive => Exit::Inconclusive,
        }
    }

    fn majority(&self) -> Option<&[u8]> {
        let voters = self.replicas.iter().filter(|(replica, _)| replica.voter);
        let hash = majority_hash(voters.map(|(_, result)| result.as_ref().ok()));
        hash.map(|hash| &hash[..])
    }

    fn hashes(&self) -> impl Iterator<Item = &HashResponse> {
        self.replicas
            .iter()
            .filter_map(|(_, result)| result.as_ref().ok())
    }

    fn replica_result(&self, result: &HashResult) -> &'static str {
        match result {
            Ok(_) if self.comparison != HashComparison::Inconsistent => "equal",
            Ok(hash) if self.majority() == Some(&hash.hash) => "majority",
            Ok(_) => "differs",
            Err(_) if is_corruption(result) => "corrupt",
            Err(_) => "unavailable",
        }
    }

    /// Returns the names of the replicas that match `filter`.
    fn names(&self, filter: impl Fn(&HashResult) -> bool) -> String {
        let matching = self.replicas.iter().filter(|(_, result)| filter(result));
        let names: Vec<&str> = matching.map(|(replica, _)| replica.name.as_str()).collect();
        names.join(", ")
    }

    fn summary(&self) -> String {
        let Some(first) = self.hashes().next() else {
            return "The replicas could not be compared: no member returned a hash.".into();
        };
        let data = if self.keys_only { "keys" } else { "keys and values" };
        let index = if self.part_count > 1 {
            "log indexes up to"
        } else {
            "log index"
        };
        let state = format!(
            "{index} {}: {} keys, {}",
            first.applied_index,
            first.keys,
            format_bytes(first.bytes)
        );
        match self.comparison {
            HashComparison::Equal => {
                format!(
                    "All {} replicas have the same {data} at {state}.",
                    self.replicas.len()
                )
            }
            HashComparison::Inconclusive => format!(
                "Not all replicas could be compared: no hash from {}. Equal: {} ({data} at {state}).",
                self.names(Result::is_err),
                self.names(Result::is_ok)
            ),
            HashComparison::Inconsistent => match self.majority() {
                Some(majority) => {
                    let others = self.names(|result| result.as_ref().is_ok_and(|hash| hash.hash != majority));
                    format!(
                        "The replicas are inconsistent: {data} of {others} differ from the majority. Replace \
                         {others}: see docs/operating/recovery.md."
                    )
                }
                None => format!(
                    "The replicas are inconsistent: their {data} differ, and no majority shows which are \
                     correct. Keep all data directories."
                ),
            },
        }
    }

    fn text(&self, context: &Context, format: Format) -> String {
        const HEADER: [&str; 8] = [
            "NODE", "ENDPOINT", "APPLIED", "KEYS", "BYTES", "HASH", "RESULT", "ERROR",
        ];
        let row = |(replica, result): &(Member, HashResult)| {
            let mut row = vec![replica.name.clone(), replica.client_endpoint.clone()];
            row.extend(match result {
                Ok(hash) => [
                    hash.applied_index.to_string(),
                    hash.keys.to_string(),
                    format_bytes(hash.bytes),
                    hex(hash).chars().take(HASH_DIGITS).collect(),
                ],
                Err(_) => ["-"; 4].map(String::from),
            });
            row.push(self.replica_result(result).into());
            row.push(result.as_ref().err().map_or_else(|| "-".into(), cause));
            row
        };
        let rows = self.replicas.iter().map(row).collect();
        let mut text = format!(
            "{}\n{}",
            wrap(&self.summary()),
            format_table(format, &HEADER, rows)
        );
        if let Some(found) = &self.inconsistency {
            let difference = if found.missing_on.is_empty() {
                "different revisions or values".into()
            } else {
                format!(
                    "present on {}, missing on {}",
                    found.present_on.join(", "),
                    found.missing_on.join(", ")
                )
            };
            let key = context.encoding.encode(&found.key);
            text.push_str(&format!("First key that differs: {key} ({difference})\n"));
        } else if self.comparison == HashComparison::Inconsistent {
            text.push_str(
                "No key differs now: the history, leases, alarms or users differ, or the data has changed.\n",
            );
        }
        text
    }

    fn json(&self, context: &Context) -> ReportJson<'_> {
        let replicas = self.replicas.iter().map(|(replica, result)| {
            let hash = result.as_ref().ok();
            ReplicaJson {
                id: replica.id,
                name: &replica.name,
                endpoint: &replica.client_endpoint,
                result: self.replica_result(result),
                applied_index: hash.map(|hash| hash.applied_index),
                keys: hash.map(|hash| hash.keys),
                bytes: hash.map(|hash| hash.bytes),
                hash: hash.map(hex),
                error: result.as_ref().err().map(cause),
            }
        });
        ReportJson {
            result: match self.comparison {
                HashComparison::Equal => "equal",
                HashComparison::Inconsistent => "inconsistent",
                HashComparison::Inconclusive => "inconclusive",
            },
            summary: self.summary(),
            keys_only: self.keys_only,
            replicas: replicas.collect(),
            first_difference: self.inconsistency.as_ref().map(|found| {
                let key = context.encoding.json(&found.key);
                DifferenceJson {
                    key: key.text,
                    key_encoding: key.encoding,
                    present_on: &found.present_on,
                    missing_on: &found.missing_on,
                }
            }),
        }
    }
}

fn hex(hash: &HashResponse) -> String {
    hash.hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn is_corruption(result: &HashResult) -> bool {
    let error = result.as_ref().err().and_then(ClientError::api_error);
    error.is_some_and(|error| error.code == Code::DataLoss)
}
