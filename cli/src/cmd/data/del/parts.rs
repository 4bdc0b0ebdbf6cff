//! Deletes a range in parts when it contains too many keys for one request.

use std::time::{Duration, Instant};

use nezha_api::errors::Reason;
use nezha_api::etcd::{DeleteRangeRequest, DeleteRangeResponse};
use nezha_api::v1::ScanRequest;
use nezha_client::ClientError;
use nezha_support::errln;
use prost::bytes::Bytes;

use crate::context::Context;

/// Keys per part: few enough to delay other writes only briefly, and to fit the limit even with the largest
/// keys.
const PART_KEYS: u64 = 10_000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The result of deleting a range in one or more parts.
pub(super) struct DeletedRange {
    /// The response to the last part, with the number of keys that all parts have deleted.
    pub(super) response: DeleteRangeResponse,
    /// The revision in the response to the first part.
    pub(super) first_revision: u64,
}

/// Deletes a range, atomically if possible.
pub(super) async fn delete(
    context: &Context,
    request: DeleteRangeRequest,
) -> Result<DeletedRange, ClientError> {
    match context.client.delete_range(request.clone()).await {
        Ok(response) => Ok(DeletedRange {
            first_revision: revision_of(&response),
            response,
        }),
        // A delete that returns no values can exceed only the limit on its keys.
        Err(error) if error.reason() == Some(Reason::LimitExceeded) => {
            errln!("warning: too many keys for one request; deleting in parts, which is not atomic");
            let result = delete_in_parts(context, request).await;
            result.inspect_err(|_| errln!("{}", context.progress.text().unwrap_or_default()))
        }
        Err(error) => Err(error),
    }
}

/// Passes over the range once, in ascending order. Keys that other clients write into a finished part stay.
async fn delete_in_parts(
    context: &Context,
    mut rest: DeleteRangeRequest,
) -> Result<DeletedRange, ClientError> {
    let mut deleted = 0;
    let mut first_revision = u64::MAX;
    let mut report_at = Instant::now();
    context.progress.set("no key was deleted".to_owned());
    loop {
        let next = start_of_next_part(context, &rest).await?;
        let progress = format!("at least {deleted} keys were deleted; repeat the command to delete the rest");
        context.progress.set(progress);
        let part = DeleteRangeRequest {
            range_end: next.as_ref().unwrap_or(&rest.range_end).clone(),
            ..rest.clone()
        };
        let response = context.client.delete_range(part).await?;
        deleted += response.deleted;
        first_revision = first_revision.min(revision_of(&response));
        let Some(next) = next else {
            return Ok(DeletedRange {
                response: DeleteRangeResponse { deleted, ..response },
                first_revision,
            });
        };
        rest.key = next;
        if Instant::now() >= report_at {
            errln!("deleted {deleted} keys so far");
            report_at = Instant::now() + PROGRESS_INTERVAL;
        }
    }
}

/// Returns the key that follows the first [`PART_KEYS`] keys of `range`, if there is one.
async fn start_of_next_part(
    context: &Context,
    range: &DeleteRangeRequest,
) -> Result<Option<Bytes>, ClientError> {
    let is_open = range.range_end[..] == [0];
    let mut scan = context.client.scan(ScanRequest {
        start: range.key.clone(),
        end: if is_open {
            Bytes::new()
        } else {
            range.range_end.clone()
        },
        keys_only: true,
        limit_rows: PART_KEYS + 1,
        ..ScanRequest::default()
    });
    while scan.next().await?.is_some() {}
    let position = scan.position();
    Ok((position.rows > PART_KEYS).then(|| position.resume_key.clone()))
}

fn revision_of(response: &DeleteRangeResponse) -> u64 {
    response
        .header
        .map_or(0, |header| header.revision.cast_unsigned())
}
