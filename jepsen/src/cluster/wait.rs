//! Waits of tests for a condition.

use std::time::{Duration, Instant};

/// Time limit until a cluster serves requests. Only matters for a failing test.
pub const SERVING_PATIENCE: Duration = Duration::from_secs(60);

/// Runs an async test body on a new runtime.
pub fn block_on<T>(body: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts")
        .block_on(body)
}

/// Repeats `probe` until it succeeds. The timeout `patience` is generous, because it only matters for a
/// failing test.
///
/// Panics with `what` and the last error after the timeout.
pub async fn eventually<T, F>(what: &str, patience: Duration, mut probe: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let started = Instant::now();
    loop {
        match probe().await {
            Ok(answer) => return answer,
            Err(last) if started.elapsed() > patience => panic!("timeout after {patience:?}: {what}: {last}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Repeats a call until it succeeds, at most for [`SERVING_PATIENCE`].
pub async fn retry<T, F>(what: &str, call: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, tonic::Status>>,
{
    let attempt = || async { call().await.map_err(|status| status.to_string()) };
    eventually(what, SERVING_PATIENCE, attempt).await
}
