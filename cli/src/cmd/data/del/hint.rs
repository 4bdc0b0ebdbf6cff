//! Tells the user how to undo a delete, or that it is final.

use futures::future::join_all;
use nezha_api::errors::Reason;
use nezha_api::etcd::DeleteRangeRequest;
use nezha_api::prefix_range;
use nezha_api::v1::ScanRequest;
use nezha_client::{Client, ClientError};

use super::range::key_after;
use crate::context::Context;
use crate::encoding::Encoding;

const DELETE_IS_FINAL: &str = "\
warning: this delete is final, and the earlier history of all other keys is gone too: the history is off, or \
the deleted values exceed its size limit (--history-bytes-max of kvd, or less if a disk is low on space)";

/// Returns a line with the command that undoes a delete of `range`, or a warning if the history lacks the
/// values. `revisions` has one revision for each part of the delete, and is not empty.
pub async fn undo_hint(context: &Context, range: &DeleteRangeRequest, revisions: &[u64]) -> String {
    let condition = match probe_revision(&context.client, range, revisions[0] - 1).await {
        Ok(_) => "",
        Err(error) => match error.reason() {
            Some(Reason::RevisionCompacted) => return DELETE_IS_FINAL.to_owned(),
            Some(Reason::PermissionDenied) => " as a user who may read the keys, if the history holds them",
            _ => " if the history holds the keys",
        },
    };
    let command = undelete_command(context, range, revisions);
    format!("to undo this{condition}: {command}")
}

/// Prints the hint for each range that a transaction has deleted at `revision`.
pub async fn print_undo(context: &Context, ranges: &[DeleteRangeRequest], revision: u64) {
    // Concurrent, so that an unavailable cluster costs only one timeout.
    let revisions = [revision];
    let mut hints = join_all(ranges.iter().map(|range| undo_hint(context, range, &revisions))).await;
    hints.dedup();
    for hint in hints {
        nezha_support::errln!("{hint}");
    }
}

/// Checks that `revision` (0: the current one) can be read, and returns it. Reads only the start of `range`,
/// because skipping its deleted keys can take seconds.
pub async fn probe_revision(
    client: &Client,
    range: &DeleteRangeRequest,
    revision: u64,
) -> Result<u64, ClientError> {
    let mut scan = client.scan(ScanRequest {
        revision,
        keys_only: true,
        start: range.key.clone(),
        end: key_after(&range.key),
        ..ScanRequest::default()
    });
    scan.next().await?;
    Ok(scan.position().revision)
}

/// Returns the command that restores the keys in `range` which `revisions` have deleted.
pub fn undelete_command(context: &Context, range: &DeleteRangeRequest, revisions: &[u64]) -> String {
    // On the command line, an empty bound means no limit.
    let [start, end] = [&range.key, &range.range_end].map(|key| if key[..] == [0] { &[] } else { &key[..] });
    let (option, keys) = if range.range_end.is_empty() {
        ("", vec![&range.key[..]])
    } else if prefix_range(start).1 == range.range_end {
        ("--prefix ", vec![start])
    } else {
        ("", vec![start, end])
    };
    let encoding = shared_encoding(context.encoding, &keys);
    let keys = Vec::from_iter(keys.iter().map(|key| encoding.for_shell(key).1)).join(" --range ");
    let revisions = Vec::from_iter(revisions.iter().map(u64::to_string)).join(",");
    let mut command = format!("kvctl undelete {option}{keys} --revisions {revisions}");
    if encoding != Encoding::Auto {
        command += &format!(" --encoding {}", encoding.name());
    }
    command + &context.connection_args
}

/// Returns an encoding that can express all `keys` as arguments. None of them may look like an option,
/// because after `--` the user could not append `--yes`.
fn shared_encoding(preferred: Encoding, keys: &[&[u8]]) -> Encoding {
    let can_express = |encoding: &Encoding| {
        let is_plain = |key| encoding.for_shell(key).0 == *encoding && !encoding.encode(key).starts_with('-');
        keys.iter().copied().all(is_plain)
    };
    let mut candidates = [preferred, Encoding::Escape].into_iter();
    candidates.find(can_express).unwrap_or(Encoding::Hex)
}
