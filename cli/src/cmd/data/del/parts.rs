//! Deletes a range in parts when it contains too many keys for one request.

use std::time::{Duration, Instant};

use nezha_api::errors::Reason;
use nezha_api::etcd::{DeleteRangeRequest, DeleteRangeResponse};
use nezha_api::v1::ScanRequest;
use nezha_client::{Client, ClientError};
use nezha_support::errln;
use prost::bytes::Bytes;

use super::range::scan_request;
use super::tally::Tally;
use crate::context::{Context, TIMEOUT};
use crate::error::CliError;

/// Keys per part: few enough to delay other writes only briefly, and to fit the limit even with the largest
/// keys.
const PART_KEYS: u64 = 10_000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Remarks on the number of deleted keys, for a delete that ends between two parts or during one.
const BETWEEN_PARTS: &str = "; repeat the command to delete the rest";
const DURING_A_PART: &str = "\
, and one more part has an unknown outcome; repeat the command to delete the rest. If that part has deleted \
keys, `kvctl history KEY` shows the revision that `kvctl undelete` needs for them";

/// Deletes a range, atomically if possible. Returns the response to the last request.
pub(super) async fn delete(
    context: &Context,
    request: DeleteRangeRequest,
    tally: &mut Tally,
) -> Result<DeleteRangeResponse, CliError> {
    let in_flight = context.progress.delay_exit().await;
    match context.client.delete_range(request.clone()).await {
        Ok(response) => {
            count(context, tally, &response).await;
            Ok(response)
        }
        // A delete that returns no values can exceed only the limit on its keys.
        Err(error) if error.reason() == Some(Reason::LimitExceeded) => {
            tally.report(context, BETWEEN_PARTS);
            drop(in_flight);
            errln!("warning: too many keys for one request; deleting in parts, which is not atomic");
            let result = delete_in_parts(context, request, tally).await;
            result.map_err(|error| error.with_progress(&context.progress.text().unwrap_or_default()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Passes over the range once, in ascending order. Keys that other clients write into a finished part stay.
async fn delete_in_parts(
    context: &Context,
    mut rest: DeleteRangeRequest,
    tally: &mut Tally,
) -> Result<DeleteRangeResponse, CliError> {
    // --timeout must not cut a part off, because the undo needs its revision.
    let options = context.options_without_deadline(context.timeout.max(TIMEOUT));
    let client = Client::connect(&context.endpoints, options)?;
    let mut report_at = Instant::now();
    loop {
        let next = start_of_next_part(context, &rest).await?;
        let part = DeleteRangeRequest {
            range_end: next.as_ref().unwrap_or(&rest.range_end).clone(),
            ..rest.clone()
        };
        let in_flight = context.progress.delay_exit().await;
        tally.report(context, DURING_A_PART);
        let response = client.delete_range(part).await.inspect_err(|error| {
            if !matches!(error, ClientError::OutcomeUnknown { .. }) {
                tally.report(context, BETWEEN_PARTS);
            }
        })?;
        count(context, tally, &response).await;
        let Some(next) = next else {
            return Ok(response);
        };
        tally.report(context, BETWEEN_PARTS);
        drop(in_flight);
        rest.key = next;
        if Instant::now() >= report_at {
            errln!("deleted {} keys so far", tally.keys);
            report_at = Instant::now() + PROGRESS_INTERVAL;
        }
    }
}

/// Returns the key that follows the first [`PART_KEYS`] keys of `range`, if there is one.
async fn start_of_next_part(
    context: &Context,
    range: &DeleteRangeRequest,
) -> Result<Option<Bytes>, ClientError> {
    let mut scan = context.client.scan(ScanRequest {
        keys_only: true,
        limit_rows: PART_KEYS + 1,
        ..scan_request(range)
    });
    while scan.next().await?.is_some() {}
    let position = scan.position();
    Ok((position.rows > PART_KEYS).then(|| position.resume_key.clone()))
}

async fn count(context: &Context, tally: &mut Tally, response: &DeleteRangeResponse) {
    let revision = response.header.unwrap_or_default().revision.cast_unsigned();
    tally
        .add(context, response.deleted.cast_unsigned(), revision)
        .await;
}
