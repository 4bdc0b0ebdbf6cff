//! Drops values on blocking threads.

use std::ops::Deref;

use tokio::runtime::Handle;

use nezha_store::Executor;

/// Drops its value on a blocking thread: closing RocksDB waits for the disk, and async workers must not block
/// because they send heartbeats.
pub struct DropOnBlocking<T: Send + 'static> {
    value: Option<T>,
    executor: Executor,
}

impl<T: Send + 'static> DropOnBlocking<T> {
    pub fn new(executor: &Executor, value: T) -> Self {
        Self {
            value: Some(value),
            executor: executor.clone(),
        }
    }

    /// Drops the value and waits until this is done.
    pub async fn close(mut self) {
        let Some(value) = self.value.take() else { return };
        let dropped = self.executor.spawn_blocking(move || drop(value)).await;
        if let Err(error) = dropped {
            tracing::error!(%error, "closing the staged snapshot failed");
        }
    }

    /// Returns the value. The caller must be on a blocking thread.
    pub fn into_inner(mut self) -> T {
        self.value.take().expect("taken by its consumer only")
    }
}

impl<T: Send + 'static> Deref for DropOnBlocking<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("taken by its consumer only")
    }
}

impl<T: Send + 'static> Drop for DropOnBlocking<T> {
    fn drop(&mut self) {
        let Some(value) = self.value.take() else { return };
        match Handle::try_current() {
            Ok(_) => self.executor.spawn_detached(move || drop(value)),
            Err(_) => drop(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, mpsc};
    use std::thread::ThreadId;
    use std::time::Duration;

    use super::*;

    struct ReportsThread(mpsc::Sender<ThreadId>);

    impl Drop for ReportsThread {
        fn drop(&mut self) {
            let _ = self.0.send(std::thread::current().id());
        }
    }

    struct SlowDrop(Arc<AtomicBool>);

    impl Drop for SlowDrop {
        fn drop(&mut self) {
            std::thread::sleep(Duration::from_millis(50));
            self.0.store(true, Ordering::SeqCst);
        }
    }

    /// Regression: the sweep did not delete a staged store that was still being closed.
    #[tokio::test]
    async fn close_returns_after_the_drop() {
        let is_dropped = Arc::new(AtomicBool::new(false));
        DropOnBlocking::new(&Executor::default(), SlowDrop(is_dropped.clone()))
            .close()
            .await;
        assert!(is_dropped.load(Ordering::SeqCst));
    }

    #[tokio::test]
    async fn the_value_is_dropped_on_another_thread() {
        let (tx, rx) = mpsc::channel();
        drop(DropOnBlocking::new(
            &Executor::default(),
            ReportsThread(tx.clone()),
        ));
        let dropped_by = tokio::task::spawn_blocking(move || rx.recv().unwrap())
            .await
            .unwrap();
        assert_ne!(dropped_by, std::thread::current().id());
        let (tx, rx) = mpsc::channel();
        drop(DropOnBlocking::new(&Executor::default(), ReportsThread(tx)).into_inner());
        assert_eq!(rx.recv().unwrap(), std::thread::current().id());
    }
}
