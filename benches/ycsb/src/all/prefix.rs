//! Keeps `all` away from the user's keys: checks that the run's prefix is unused, and empties it afterwards.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use nezha_support::shell;

use crate::{
    Benchmark,
    driver::Driver,
    errors::{OpError, error_of_run},
    workload::record::Layout,
};

/// Limits for one delete, because a large one delays other clients' writes and can drop the whole history.
const DELETE_KEYS_MAX: u64 = 10_000;
const DELETE_BYTES_MAX: u64 = 16 << 20;

/// The key range of a table in the store.
pub(super) struct Prefix<'l, D> {
    driver: D,
    layout: &'l Layout,
    timeout: Duration,
}

impl<'l, D: Driver> Prefix<'l, D> {
    /// The range of `layout`. The timeout applies to each request.
    pub(super) fn new(driver: D, layout: &'l Layout, timeout_seconds: f64) -> Self {
        Prefix {
            driver,
            layout,
            timeout: Duration::from_secs_f64(timeout_seconds),
        }
    }

    /// Fails if the range contains a key, or cannot be read.
    pub(super) async fn check_empty(&mut self) -> anyhow::Result<()> {
        let table = &self.layout.table;
        let request = self.driver.keys(self.layout.start(), self.layout.end(), 1);
        let keys = call(self.timeout, request).await;
        let keys = keys.with_context(|| format!("cannot read the table {table}"))?;
        ensure!(
            keys.is_empty(),
            "the table {table} is in use; run the command again"
        );
        Ok(())
    }

    /// Deletes all keys of the range, in batches.
    pub(super) async fn delete(&mut self) -> anyhow::Result<()> {
        let limit = (DELETE_BYTES_MAX / self.layout.record_bytes_max().max(1)).clamp(1, DELETE_KEYS_MAX);
        let mut start = self.layout.start();
        loop {
            let request = self.driver.keys(start.clone(), self.layout.end(), limit);
            let Some(last) = call(self.timeout, request).await?.pop() else {
                return Ok(());
            };
            let end = Bytes::from([&last[..], b"\0"].concat());
            call(self.timeout, self.driver.delete_range(start, end.clone())).await?;
            start = end;
        }
    }

    /// Returns the shell command that deletes the range in the cluster of `benchmark`.
    pub(super) fn delete_command(&self, benchmark: &Benchmark) -> String {
        let endpoints = shell::option("endpoints", &shell::quote(&benchmark.endpoints.join(",")));
        let prefix = shell::quote(&format!("{}:", self.layout.table));
        let options = format!(" {endpoints}{}", benchmark.access_args);
        shell::command("kvctl del --prefix", &prefix, &options)
    }
}

async fn call<T>(timeout: Duration, request: impl Future<Output = Result<T, OpError>>) -> anyhow::Result<T> {
    let response = tokio::time::timeout(timeout, request).await;
    response
        .with_context(|| format!("no response within {timeout:?} (--op-timeout)"))?
        .map_err(|error| error_of_run([error.kind.as_str()], error.message))
}
