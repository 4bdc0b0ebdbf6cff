//! Makes room for a snapshot that does not fit next to the live store, by discarding that store (I19).
//!
//! `handle/stranded.rs` decides on the leader which member may do this.

use std::io;
use std::sync::Arc;

use nezha_api::peer::SnapshotHeader;
use nezha_store::{Reservation, Store, StoreError};
use tokio::sync::oneshot;

use super::incoming::{IncomingSnapshot, SnapshotRefusal};
use crate::log::writer::to_io;

/// Reserves the disk space for a snapshot: next to the live store if possible, and otherwise in its place.
pub(super) async fn reserve_in_place(
    store: &Arc<Store>,
    incoming: &IncomingSnapshot,
    header: SnapshotHeader,
) -> io::Result<Result<Reservation, SnapshotRefusal>> {
    let incoming = incoming.clone();
    let reserve = move |store: &Store| {
        let budget = store.disk_usage().disk_budget();
        incoming.reserve(budget, header.disk_bytes, store.reader().is_discarded())
    };
    match blocking(store, reserve.clone()).await? {
        Err(SnapshotRefusal::NoSpace { .. }) => {
            make_room(store, header).await?;
            blocking(store, reserve).await
        }
        reserved => Ok(reserved),
    }
}

/// Discards the store if the leader allows it and the snapshot then fits, and deletes its files. Also
/// completes a discard that a crash or a timeout has interrupted.
async fn make_room(store: &Arc<Store>, header: SnapshotHeader) -> io::Result<()> {
    blocking(store, move |store| discard_if_allowed(store, &header)).await?;
    let state = store.reader().index().state();
    let Some(applied) = state.applied.filter(|_| state.is_discarded) else {
        return Ok(());
    };
    // openraft need not know of this purge: a follower reads only the entries that it has not applied.
    let (done, purged) = oneshot::channel();
    let submitted = store
        .log()
        .purge(applied, Box::new(|result| _ = done.send(result)));
    submitted.map_err(to_io)?;
    purged.await.map_err(io::Error::other)?.map_err(to_io)?;
    blocking(store, Store::delete_discarded_files).await
}

fn discard_if_allowed(store: &Store, header: &SnapshotHeader) -> Result<(), StoreError> {
    let would_fit = header.disk_bytes <= store.disk_usage().snapshot_space_bytes();
    if would_fit && !store.reader().is_discarded() && store.discard(header.discard_before)? {
        tracing::warn!(
            applied = store.reader().applied_index(),
            snapshot_bytes = header.disk_bytes,
            "discarded the store to make room for a snapshot; the other voters have all of its writes"
        );
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(
    store: &Arc<Store>,
    work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
) -> io::Result<T> {
    let owned = store.clone();
    let done = store.executor().spawn_blocking(move || work(&owned)).await;
    done.map_err(io::Error::other)?.map_err(io::Error::other)
}
