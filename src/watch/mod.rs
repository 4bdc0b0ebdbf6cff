//! Watches: reports each change of a key once and in order. Every member serves them from the entries that it
//! applies itself.
//!
//! Apply publishes its changes to the [`Hub`]. The hub keeps the recent events in a cache, and records for
//! each watch which revisions it has not read yet. A [`Watcher`] reads these revisions at the speed of its
//! client: from the cache, or else from the history. No watch has a queue of events, so a slow client cannot
//! overflow one (I12, I16).
//!
//! `server/api/watch/` translates between watchers and the messages of clients. `server/api/lock.rs` builds
//! locks and elections on them.

mod cache;
mod event;
mod history;
mod hub;
mod range_index;
#[cfg(test)]
mod watch_test;
mod watcher;

pub use event::{EncodedEvent, EventReader, ReadError};
pub use hub::Hub;
pub use range_index::KeyRange;
pub use watcher::{Update, Watch, Watcher};

/// Identifies a watch among those of its watcher.
pub type WatchId = i64;
