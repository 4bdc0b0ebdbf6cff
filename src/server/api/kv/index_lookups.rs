//! Looks up keys whose part of the index is not in memory.
//!
//! Starting a thread for each key would cost more than reading a block from the page cache, so concurrent
//! lookups from all connections share one blocking thread and one view. When the disk is slow, the
//! batches shrink, so that more reads run in parallel.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use nezha_store::index::{IndexEntry, IndexError};
use nezha_store::{StoreReader, SuperVersion};

/// Target duration of a batch, in nanoseconds.
const BATCH_NANOS: u64 = 1_000_000;
/// Maximum number of keys in one batch.
const BATCH_KEYS_MAX: u64 = 256;

/// Maximum number of threads that look up keys. Value reads have threads of their own: lookups would wait too
/// long in their queue.
const THREADS_MAX: usize = 64;

/// What the index has for a key.
pub struct Lookup {
    /// Keeps the file with the value.
    pub super_version: Arc<SuperVersion>,
    /// The revision of the store.
    pub revision: u64,
    /// `None` if the key does not exist.
    pub entry: Option<IndexEntry>,
}

type LookupResult = Result<Lookup, IndexError>;

struct QueuedLookup {
    key: Bytes,
    result: oneshot::Sender<LookupResult>,
}

/// Passes the lookups of all connections to blocking threads, in batches.
pub struct IndexLookups {
    queue: mpsc::UnboundedSender<QueuedLookup>,
}

impl IndexLookups {
    /// Starts the task that distributes lookups to threads. It ends when the queue is dropped.
    pub fn spawn(store: Arc<StoreReader>) -> IndexLookups {
        let (queue, waiting) = mpsc::unbounded_channel();
        tokio::spawn(distribute(store, waiting));
        IndexLookups { queue }
    }

    /// Looks up `key`. The receiver fails only if the node is stopping.
    pub fn get(&self, key: Bytes) -> oneshot::Receiver<LookupResult> {
        let (result, receiver) = oneshot::channel();
        let _ = self.queue.send(QueuedLookup { key, result });
        receiver
    }
}

async fn distribute(store: Arc<StoreReader>, mut waiting: mpsc::UnboundedReceiver<QueuedLookup>) {
    let threads = Arc::new(Semaphore::new(THREADS_MAX));
    let nanos_per_key = Arc::new(AtomicU64::new(BATCH_NANOS / BATCH_KEYS_MAX));
    while let Ok(thread) = threads.clone().acquire_owned().await {
        let keys = BATCH_NANOS / nanos_per_key.load(Ordering::Relaxed).max(1);
        let mut batch = Vec::new();
        if waiting
            .recv_many(&mut batch, keys.clamp(1, BATCH_KEYS_MAX) as usize)
            .await
            == 0
        {
            return;
        }
        let store = store.clone();
        let nanos_per_key = nanos_per_key.clone();
        let executor = store.executor().clone();
        // The thread sends each result to the caller, so its join handle is not needed.
        drop(executor.spawn_blocking(move || {
            let _thread = thread;
            // Skip lookups whose callers have timed out.
            batch.retain(|lookup| !lookup.result.is_closed());
            let start = Instant::now();
            let keys = batch.len() as u64;
            if keys == 0 {
                return;
            }
            look_up(&store.super_version(), batch);
            let nanos = u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX);
            nanos_per_key.store(nanos / keys, Ordering::Relaxed);
        }));
    }
}

/// Blocking: may read from the disk for each key.
fn look_up(super_version: &Arc<SuperVersion>, batch: Vec<QueuedLookup>) {
    let mut shared_view = None;
    let mut get = |key: &[u8]| {
        let view = match &mut shared_view {
            Some(view) => view,
            none => none.insert(super_version.index().view()?),
        };
        Ok(Lookup {
            super_version: super_version.clone(),
            revision: view.state().revision,
            entry: view.get(key)?,
        })
    };
    for lookup in batch {
        let _ = lookup.result.send(get(&lookup.key));
    }
}
