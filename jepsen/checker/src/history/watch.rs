//! Watches in a history: the request, and all updates that the client has received.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Found, History};

/// A watch from its creation to its end. It includes all streams on which the client has resumed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// Time before the request was sent.
    pub invoked: u64,
    /// Name of the member to which the watch is pinned; empty if none.
    pub endpoint: String,
    /// First watched key.
    pub start: String,
    /// First key after the watched range; empty for the end of the key space.
    pub end: String,
    /// First requested revision. With 0, the events follow the revision of the first update.
    pub start_revision: u64,
    /// Whether the events must contain the previous values.
    pub prev_kv: bool,
    /// The kind of events that the server must leave out.
    pub filter: Option<Filter>,
    /// Updates in the order of arrival.
    pub updates: Vec<Update>,
    /// Why the server has ended the watch; `None` if the client has ended it.
    pub canceled: Option<Canceled>,
}

/// The kind of events that a watch does not receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Filter {
    /// Only deletes are sent.
    NoPut,
    /// Only puts are sent.
    NoDelete,
}

/// Why the server has ended a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Canceled {
    /// The next revision of the watch was compacted.
    Compacted,
    /// Another error, with its text.
    Failed(String),
}

/// A response of a watch. Without events, it is a progress notification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// Time after the response.
    pub received: u64,
    /// The server claims to have sent all events up to this revision.
    pub revision: u64,
    /// Puts and deletes, in the order in which the server has sent them.
    pub events: Vec<Event>,
}

/// A put or a delete of one key. No workload changes a key twice in one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The whole key, as UTF-8 text.
    pub key: String,
    /// Revision of the change.
    pub revision: u64,
    /// The key after the change; `None` for a delete.
    pub put: Option<Found>,
    /// The key before the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Found>,
}

impl History {
    /// Number of events that all watches have received.
    pub fn watch_events(&self) -> usize {
        self.watches.iter().flat_map(Watch::events).count()
    }
}

impl Watch {
    /// All events in the order of arrival.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.updates.iter().flat_map(|update| &update.events)
    }

    /// Whether the watch must receive the puts or the deletes of `key`.
    pub(crate) fn selects(&self, key: &str, is_put: bool) -> bool {
        let excluding = if is_put { Filter::NoPut } else { Filter::NoDelete };
        self.start.as_str() <= key
            && (self.end.is_empty() || key < self.end.as_str())
            && self.filter != Some(excluding)
    }
}

impl fmt::Display for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "watch of [{:?}, {:?})", self.start, self.end)?;
        if self.start_revision > 0 {
            write!(f, " from revision {}", self.start_revision)?;
        }
        if !self.endpoint.is_empty() {
            write!(f, " on {}", self.endpoint)?;
        }
        write!(f, ", created at {} ms", self.invoked / 1_000_000)
    }
}
