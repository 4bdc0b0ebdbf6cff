//! The planted bugs that apply entries too early, or acknowledge lost ones.

use std::io;

use nezha_store::txn::{CommandResult, OperationResult, TxnResult};
use nezha_store::{ApplyResult, StoreReader, apply_entries};
use nezha_vlog as vlog;
use nezha_vlog::{Command, Payload, RecordRef, SegmentId, ValueRef};
use openraft::storage::ApplyResponder;

use super::types::codec::{invalid_data, log_id_from_vlog, max_node_id};
use super::types::errors::WriteError;
use super::types::{SnapshotMeta, TypeConfig};

/// Converts an entry that may not be durable yet for apply, with all values inline.
fn with_inline_values(mut entry: vlog::Entry) -> vlog::Entry {
    let inline = |record: vlog::Record| RecordRef {
        key: record.key,
        is_delete: record.is_delete,
        value_ref: ValueRef {
            segment: SegmentId::new(1),
            offset: 0,
            stored_len: 0,
            original_len: 0,
        },
        inline: Some(
            record
                .value
                .into_original()
                .expect("the leader has compressed it"),
        ),
    };
    if let Payload::Command(command) = &mut entry.payload {
        *command = Command::WithoutValues {
            request: command.request().to_vec().into(),
            records: command.records().map(inline).collect(),
        };
    }
    entry
}

/// `flush-without-log`: entries for apply, without waiting for the log.
pub(crate) fn undurable_entries(
    log: &vlog::Log,
    range: std::ops::Range<u64>,
) -> io::Result<Vec<vlog::Entry>> {
    let entries = log.entries(range, u64::MAX).map_err(invalid_data)?;
    Ok(entries.into_iter().map(with_inline_values).collect())
}

/// `apply-before-commit`: applies entries that are being appended.
pub(crate) fn apply_now(store: Option<&StoreReader>, entries: &[vlog::Entry]) -> io::Result<()> {
    let Some(store) = store else { return Ok(()) };
    let index = store.index();
    let applied = index.state().applied.map_or(0, |id| id.index);
    // One at a time, because some requests need their own batch.
    for entry in entries.iter().filter(|entry| entry.log_id.index > applied) {
        let batch = vec![with_inline_values(entry.clone())];
        apply_entries(index.as_ref(), batch, &max_node_id).map_err(invalid_data)?;
    }
    Ok(())
}

/// `apply-before-commit`: removes the entries that are already applied, and responds to their clients.
pub(crate) fn respond_to_applied(
    store: &StoreReader,
    entries: &mut Vec<vlog::Entry>,
    responders: &mut Vec<Option<ApplyResponder<TypeConfig>>>,
) {
    let applied = store.index().state().applied.map_or(0, |id| id.index);
    let split = entries.partition_point(|entry| entry.log_id.index <= applied);
    for (entry, responder) in entries.drain(..split).zip(responders.drain(..split)) {
        if let Some(responder) = responder {
            responder.send(written_at(store.index().revision(), entry.log_id.index));
        }
    }
}

/// `apply-before-commit`: ends a snapshot at the committed entry. openraft applies nothing more once a
/// snapshot is ahead of it, and a cluster that stands still would hide the bug.
pub(crate) fn committed_only(log: &vlog::Log, meta: SnapshotMeta) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: meta.last_log_id.min(log.committed().map(log_id_from_vlog)),
        ..meta
    }
}

/// `write-lost-on-transfer`: reports a write whose entry was discarded as applied with the next revision.
pub(crate) fn hide_loss(
    store: &StoreReader,
    result: Result<ApplyResult, WriteError>,
) -> Result<ApplyResult, WriteError> {
    match (result, store.log().last_log_id()) {
        (Err(WriteError::Unknown { .. }), Some(last)) if !store.log().is_poisoned() => {
            Ok(written_at(store.index().revision() + 1, last.index + 1))
        }
        (result, _) => result,
    }
}

/// Returns the result of a successful put.
fn written_at(revision: u64, log_index: u64) -> ApplyResult {
    let previous = None;
    Ok(CommandResult {
        revision,
        log_index,
        txn: TxnResult {
            succeeded: true,
            operations: vec![OperationResult::Put { revision, previous }],
        },
        lease: None,
        super_version: None,
        view: None,
    })
}
