//! A scan, which Python reads one chunk at a time.

use std::time::Duration;

use nezha_client::{ClientError, KeyRange, v1};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::time::Instant;

use crate::arguments::{Data, Revision};
use crate::call::{Call, Effect};
use crate::calls::{Calls, key_range};
use crate::failure::{Class, Failure};
use crate::handle::{Handle, Inbox};
use crate::rows::Row;

#[pyclass(frozen)]
pub(crate) struct Scan {
    handle: Handle<State>,
    /// Applies to each wait for rows.
    timeout: Duration,
}

struct State {
    scan: tokio::sync::Mutex<nezha_client::Scan>,
    inbox: Mutex<Inbox<Row>>,
    keys_only: bool,
}

#[pymethods]
impl Scan {
    #[new]
    fn new(
        calls: &Calls,
        range: (Option<Data>, Option<Data>, Option<Data>),
        reverse: bool,
        limit: Option<i64>,
        keys_only: bool,
        revision: Revision,
    ) -> PyResult<Scan> {
        if let Some(limit @ ..1) = limit {
            return Err(PyValueError::new_err(format!(
                "limit must be at least 1, not {limit}"
            )));
        }
        let KeyRange { prefix, start, end } = key_range(range.0, range.1, range.2);
        let request = v1::ScanRequest {
            prefix,
            start,
            end,
            reverse,
            limit_rows: limit.unwrap_or(0).cast_unsigned(),
            keys_only,
            revision: revision.0,
            ..v1::ScanRequest::default()
        };
        // A member that stops sending must leave time to continue on another one.
        let scan = calls.client.with_timeout(calls.timeout / 2, None).scan(request);
        let state = State {
            scan: scan.into(),
            inbox: Inbox::new(),
            keys_only,
        };
        Ok(Scan {
            handle: Handle::new(&calls.scope, "scan", state),
            timeout: calls.timeout,
        })
    }

    /// Waits until there are rows to take, or none are left. Returns whether more may follow.
    fn receive(&self) -> Result<Call, Failure> {
        let deadline = Instant::now() + self.timeout;
        let receive = |state: std::sync::Arc<State>| async move { state.receive_until(deadline).await };
        self.handle.call(Effect::Read, deadline, receive)
    }

    fn take(&self) -> Result<(Vec<Row>, u64), Failure> {
        Ok(self.handle.state()?.inbox.lock().take())
    }

    fn close(&self) {
        self.handle.close();
    }
}

impl State {
    async fn receive_until(&self, deadline: Instant) -> Result<bool, Failure> {
        let mut last = Effect::Read.timed_out();
        while let Ok(received) = tokio::time::timeout_at(deadline, self.receive()).await {
            match received.map_err(Failure::from) {
                Err(failure) if failure.class == Class::Unavailable => last = failure,
                result => return result,
            }
            // With a tiny timeout, the Rust client fails without ever waiting.
            tokio::task::yield_now().await;
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(last)
    }

    async fn receive(&self) -> Result<bool, ClientError> {
        let mut scan = self.scan.lock().await;
        scan.resume();
        while (scan.buffered() > 0 || self.inbox.lock().items.is_empty())
            && let Some(row) = scan.next().await?
        {
            self.inbox.lock().items.push(Row::new(row, self.keys_only));
        }
        self.inbox.lock().revision = scan.position().revision;
        Ok(scan.more().is_none())
    }
}
