//! A driver for tests: one shared map, with injected faults.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    driver::{Driver, ScannedRecord},
    errors::OpError,
};

/// Faults that are injected into the next puts; each number counts puts.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// Puts that are applied, and then fail with OUTCOME_UNKNOWN.
    pub(crate) unknown: AtomicU64,
    /// Puts that never end.
    pub(crate) silent: AtomicU64,
}

fn take(fault: &AtomicU64) -> bool {
    fault
        .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
        .is_ok()
}

/// A store that keeps its rows in memory.
#[derive(Debug, Default)]
pub(crate) struct Fake {
    pub(crate) rows: Mutex<BTreeMap<Bytes, Bytes>>,
    pub(crate) faults: Faults,
    /// Number of calls so far.
    pub(crate) served: AtomicU64,
}

impl Fake {
    pub(crate) fn new() -> Arc<Fake> {
        Arc::default()
    }

    /// Counts a call, and lets the other clients run, as a network would.
    async fn receive(&self) {
        self.served.fetch_add(1, Ordering::SeqCst);
        tokio::task::yield_now().await;
    }
}

impl Driver for Arc<Fake> {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OpError> {
        self.receive().await;
        if take(&self.faults.silent) {
            std::future::pending::<()>().await;
        }
        self.rows.lock().insert(key, value);
        if take(&self.faults.unknown) {
            return Err(OpError {
                kind: "OUTCOME_UNKNOWN".to_owned(),
                unknown: true,
                message: "injected".to_owned(),
            });
        }
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, OpError> {
        self.receive().await;
        Ok(self.rows.lock().get(&key).cloned())
    }

    async fn keys(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<Vec<Bytes>, OpError> {
        let rows = self.scan(start, end, limit).await?;
        Ok(rows.into_iter().map(|(key, _)| key).collect())
    }

    async fn delete_range(&mut self, start: Bytes, end: Bytes) -> Result<(), OpError> {
        self.rows.lock().retain(|key, _| *key < start || *key >= end);
        Ok(())
    }

    async fn scan(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<Vec<ScannedRecord>, OpError> {
        self.receive().await;
        let rows = self.rows.lock();
        let found = rows.range(start..end).take(limit as usize);
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}
