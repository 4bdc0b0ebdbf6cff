//! Turns the TTLs of requests into deadlines, and tells clients the time.

use nezha_api::errors::{self, CallError};
use nezha_api::log;
use nezha_api::v1::{GetTimeRequest, GetTimeResponse, PutRequest, put_request, set_deadline_request};
use nezha_raft::TimeBounds;
use nezha_store::index::feature_level::V0_6;
use nezha_store::txn::Refusal;

use super::KvHandler;
use crate::gate::call_context::CallContext;
use crate::gate::refusal::refusal_error;
use crate::tasks::lease_expiry::TTL_MAX;

/// The longest TTL is that of a lease, 285 years.
const TTL_MS_MAX: u64 = TTL_MAX.cast_unsigned() * 1000;
/// A deadline outside of the years 2001 to 2603 is most likely in seconds or in microseconds.
const DEADLINE_MS_MIN: u64 = 1_000_000_000_000;
const DEADLINE_MS_MAX: u64 = 20_000_000_000_000;
/// What a call waits for until this member knows the time.
const CLOCKS: &str = "the clocks of a majority of the voters";

impl KvHandler {
    /// Serves `GetTime`.
    pub async fn get_time(&self, _: GetTimeRequest, call: CallContext) -> Result<GetTimeResponse, CallError> {
        let feature_level = self.feature_level(&call).await?;
        let mut time_ms = 0;
        if feature_level >= V0_6 {
            time_ms = self.wait_for_time(&call).await?.earliest_ms;
        }
        Ok(GetTimeResponse {
            header: Some(self.responder.local_header()),
            feature_level,
            time_ms,
        })
    }

    /// Fails unless all members support deadlines. This must precede forwarding, because a leader of version
    /// 0.5 would ignore a TTL.
    pub(crate) async fn require_deadlines(&self, call: &CallContext) -> Result<(), CallError> {
        if self.feature_level(call).await? < V0_6 {
            return Err(refusal_error(Refusal::FeatureLevel(V0_6)));
        }
        Ok(())
    }

    /// Whether this member has applied the feature level of deadlines.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.proposer.feature_level() >= V0_6
    }

    /// Returns the feature level of the cluster, even if this member has just started or lags.
    async fn feature_level(&self, call: &CallContext) -> Result<u32, CallError> {
        if !self.has_deadlines() {
            // Boxed, so that the future of a put stays small.
            Box::pin(self.readiness.read_point(false, call)).await?;
            return Ok(self.store.index().state().feature_level);
        }
        Ok(self.proposer.feature_level())
    }

    /// Waits until this member knows the time. Errors: TIMED_OUT.
    pub(crate) async fn wait_for_time(&self, call: &CallContext) -> Result<TimeBounds, CallError> {
        match self.clock.now() {
            Some(time) => Ok(time),
            None => Box::pin(call.wait_for(CLOCKS, self.clock.wait_known())).await,
        }
    }

    /// Whether the command of `put` must follow [`KvHandler::wait_for_time`].
    pub(crate) fn lacks_time_for(&self, put: &PutRequest) -> bool {
        matches!(put.expiry, Some(put_request::Expiry::TtlMs(_))) && self.clock.now().is_none()
    }

    /// Validates the lease and the expiry of a put, and returns them in the form of the log. A TTL starts
    /// at `now`.
    pub(crate) fn put_options(
        &self,
        put: &PutRequest,
        now: Option<TimeBounds>,
    ) -> Result<log::Put, CallError> {
        let mut options = log::Put {
            lease: put.lease,
            ..log::Put::default()
        };
        match put.expiry {
            None => {}
            Some(_) if put.lease != 0 => {
                return Err(errors::invalid_request(
                    "lease",
                    "cannot be combined with `ttl_ms`, `deadline_ms` or `keep_deadline`",
                ));
            }
            Some(put_request::Expiry::TtlMs(ttl_ms)) => {
                options.deadline_ms = self.deadline_after(ttl_ms, now)?
            }
            Some(put_request::Expiry::DeadlineMs(ms)) => options.deadline_ms = check_deadline(ms)?,
            Some(put_request::Expiry::KeepDeadline(true)) => options.keep_deadline = true,
            Some(put_request::Expiry::KeepDeadline(false)) => {
                return Err(errors::invalid_request(
                    "keep_deadline",
                    "must be true; omit it to remove the deadline",
                ));
            }
        }
        Ok(options)
    }

    /// Validates the expiry of a `SetDeadline`, and returns its deadline; 0: none.
    pub(crate) fn deadline_of(
        &self,
        expiry: Option<set_deadline_request::Expiry>,
        now: Option<TimeBounds>,
    ) -> Result<u64, CallError> {
        match expiry {
            None => Ok(0),
            Some(set_deadline_request::Expiry::TtlMs(ttl_ms)) => self.deadline_after(ttl_ms, now),
            Some(set_deadline_request::Expiry::DeadlineMs(ms)) => check_deadline(ms),
        }
    }

    fn deadline_after(&self, ttl_ms: u64, now: Option<TimeBounds>) -> Result<u64, CallError> {
        if !(1..=TTL_MS_MAX).contains(&ttl_ms) {
            let text =
                format!("is {ttl_ms}, but must be 1 to {TTL_MS_MAX}; omit it if the key shall not expire");
            return Err(errors::invalid_request("ttl_ms", &text));
        }
        let now = now.ok_or_else(|| errors::timed_out(&self.responder.name, CLOCKS))?;
        Ok(now.latest_ms + ttl_ms)
    }
}

fn check_deadline(deadline_ms: u64) -> Result<u64, CallError> {
    if !(DEADLINE_MS_MIN..=DEADLINE_MS_MAX).contains(&deadline_ms) {
        let text =
            format!("is {deadline_ms}, but must be a time from 2001 to 2603, in milliseconds since 1970");
        return Err(errors::invalid_request("deadline_ms", &text));
    }
    Ok(deadline_ms)
}
