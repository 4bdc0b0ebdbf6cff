//! Reads event values, and encodes each event once no matter how many watches receive it.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

use bytes::{BufMut, Bytes};
use nezha_api::codec::field_len;
use nezha_api::etcd::event::EventType;
use nezha_api::etcd::{self, KeyValue};
use prost::Message;
use prost::encoding::{self, WireType};
use tokio::sync::Semaphore;

use crate::metrics::WATCH_EVENTS;
use nezha_store::index::{IndexEntry, IndexError};
use nezha_store::{Change, JoinError, StoreError, StoreReader, SuperVersion};

/// Size of the events that a watch reads at a time, in bytes. A single event may be larger.
pub(super) const PIECE_BYTES: usize = 64 << 10;
/// Number of shares into which the reading threads are divided. With more watcher groups than this, groups
/// double up.
const GROUPS: usize = 256;

// Numbers of fields: `events` of `WatchResponse`, and `kv` and `prev_kv` of `Event`. Their tags have one
// byte.
const EVENTS_FIELD: u32 = 11;
const KV_FIELDS: [u32; 2] = [2, 3];

/// Why events cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The history has the new location.
    #[error("gc has moved the value of an event")]
    Moved,
    /// A file is corrupt, or the disk has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The process is ending.
    #[error(transparent)]
    Thread(#[from] JoinError),
}

impl From<IndexError> for ReadError {
    fn from(error: IndexError) -> Self {
        Self::Store(error.into())
    }
}

/// The SuperVersion in which the value locations of an event are valid. It is not pinned: a slow client would
/// keep obsolete files.
#[derive(Clone)]
pub(super) struct EventFiles {
    super_version: Weak<SuperVersion>,
    store_number: u64,
}

impl EventFiles {
    pub(super) fn of(super_version: &Arc<SuperVersion>) -> Self {
        Self {
            super_version: Arc::downgrade(super_version),
            store_number: super_version.number(),
        }
    }

    fn is(&self, super_version: &SuperVersion) -> bool {
        std::ptr::eq(self.super_version.as_ptr(), super_version)
    }
}

/// A change, as watches receive it.
pub(super) struct Event {
    pub(super) change: Change,
    files: EventFiles,
    /// Whether `parts` keeps the encoding for other watches.
    is_shared: bool,
    /// The encoded fields `type` and `kv`, and the encoded field `prev_kv`.
    parts: [OnceLock<Bytes>; 2],
}

impl Event {
    pub(super) fn new(change: Change, files: &EventFiles, is_shared: bool) -> Self {
        Self {
            change,
            files: files.clone(),
            is_shared,
            parts: Default::default(),
        }
    }

    pub(super) fn revision(&self) -> u64 {
        self.change.revision
    }

    /// Returns the most memory that the event can use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let values = if self.is_shared {
            self.encoded_len_max(true)
        } else {
            0
        };
        size_of::<Self>() + self.change.key.len() + values
    }

    /// Returns an upper bound of the encoded size, which is faster to compute than the size.
    pub(super) fn encoded_len_max(&self, prev_kv: bool) -> usize {
        const METADATA_BYTES_MAX: usize = 64;
        let pair = |entry: Option<&IndexEntry>| {
            METADATA_BYTES_MAX + self.change.key.len() + entry.map_or(0, IndexEntry::original_len)
        };
        self.entries(prev_kv).map(pair).sum()
    }

    /// Returns the index entry of each part that a watch receives; `None` for the first part of a delete.
    fn entries(&self, prev_kv: bool) -> impl Iterator<Item = Option<&IndexEntry>> {
        let old = self.change.old.as_ref().filter(|_| prev_kv);
        [self.change.new.as_ref()].into_iter().chain(old.map(Some))
    }

    fn key_value(&self, entry: Option<&IndexEntry>, value: Bytes) -> KeyValue {
        let key = self.change.key.clone();
        match entry {
            Some(entry) => entry.key_value(key, value),
            None => KeyValue {
                key,
                mod_revision: self.revision().cast_signed(),
                ..KeyValue::default()
            },
        }
    }

    /// Returns [`EncodedEvent::field_len`] without reading a value.
    fn field_len(&self, prev_kv: bool) -> usize {
        let part_len = |(entry, part): (Option<&IndexEntry>, &OnceLock<Bytes>)| {
            if let Some(part) = part.get() {
                return part.len();
            }
            match entry {
                Some(entry) => field_len(entry.key_value_len(&self.change.key, entry.original_len())),
                None => 2 + field_len(self.key_value(None, Bytes::new()).encoded_len()),
            }
        };
        field_len(self.entries(prev_kv).zip(&self.parts).map(part_len).sum())
    }

    /// Encodes the event. `value` reads a value; if it returns `None`, so does this.
    fn encode(
        &self,
        prev_kv: bool,
        value: impl Fn(&IndexEntry) -> Result<Option<Bytes>, ReadError>,
    ) -> Result<Option<EncodedEvent>, ReadError> {
        let mut encoded = EncodedEvent::default();
        for (part, entry) in self.entries(prev_kv).enumerate() {
            if let Some(shared) = self.parts[part].get() {
                encoded.parts[part] = shared.clone();
                continue;
            }
            let Some(value) = entry.map_or(Ok(Some(Bytes::new())), &value)? else {
                return Ok(None);
            };
            let pair = self.key_value(entry, value);
            let mut bytes = Vec::with_capacity(2 + field_len(pair.encoded_len()));
            if entry.is_none() {
                encoding::int32::encode(1, &EventType::Delete.into(), &mut bytes);
            }
            encoding::message::encode(KV_FIELDS[part], &pair, &mut bytes);
            encoded.parts[part] = if self.is_shared {
                self.parts[part].get_or_init(|| bytes.into()).clone()
            } else {
                bytes.into()
            };
        }
        Ok(Some(encoded))
    }
}

/// An item of the field `events` of a `WatchResponse`: its prefix, followed by its parts.
#[derive(Default)]
pub struct EncodedEvent {
    /// The fields of the message `Event`. Watches share their memory.
    pub parts: [Bytes; 2],
}

impl EncodedEvent {
    fn message_len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Returns the size with the prefix, in bytes.
    pub fn field_len(&self) -> usize {
        field_len(self.message_len())
    }

    /// Appends the prefix: the number and the length of the field.
    pub fn put_prefix(&self, to: &mut impl BufMut) {
        encoding::encode_key(EVENTS_FIELD, WireType::LengthDelimited, to);
        encoding::encode_varint(self.message_len() as u64, to);
    }

    /// Decodes the parts to etcd's message `Event`. Copies the keys and values.
    pub fn decode(&self) -> etcd::Event {
        etcd::Event::decode(&self.parts.concat()[..]).expect("this module has encoded it")
    }
}

/// Runs one kind of blocking reads for all watches. A group of watchers gets at most half of the threads, so
/// that its reads do not block those of other groups.
#[derive(Clone)]
pub(super) struct WatchReaders {
    store: Arc<StoreReader>,
    slots: Arc<Semaphore>,
    group_slots: Arc<[Semaphore; GROUPS]>,
    group: usize,
}

impl WatchReaders {
    pub(super) fn new(store: Arc<StoreReader>, threads: usize) -> Self {
        Self {
            store,
            slots: Arc::new(Semaphore::new(threads)),
            group_slots: Arc::new(std::array::from_fn(|_| Semaphore::new(threads / 2))),
            group: 0,
        }
    }

    pub(super) fn for_group(&self, group: u64) -> Arc<Self> {
        let group = group as usize % GROUPS;
        Arc::new(Self {
            group,
            ..self.clone()
        })
    }

    /// Runs `read` on a blocking thread, when a slot is free.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Arc<SuperVersion>) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let _group_slot = self.group_slots[self.group].acquire().await;
        let slot = self.slots.clone().acquire_owned().await;
        let store = self.store.clone();
        let read = self.store.executor().spawn_blocking(move || {
            let _slot = slot;
            read(&store.super_version())
        });
        read.await?
    }

    /// Encodes events if their values are small and in memory.
    fn try_encode(
        &self,
        events: &[Arc<Event>],
        prev_kv: bool,
    ) -> Result<Option<Vec<EncodedEvent>>, ReadError> {
        let super_version = LazyCell::new(|| self.store.super_version());
        let encode = |event: &Arc<Event>| {
            event.encode(prev_kv, |entry| {
                if entry.original_len() > PIECE_BYTES || !event.files.is(&super_version) {
                    return Ok(None);
                }
                Ok(super_version.try_read(entry, &event.change.key)?)
            })
        };
        events.iter().map(encode).collect()
    }

    async fn encode(&self, events: Vec<Arc<Event>>, prev_kv: bool) -> Result<Vec<EncodedEvent>, ReadError> {
        if let Some(encoded) = self.try_encode(&events, prev_kv)? {
            return Ok(encoded);
        }
        self.run(move |super_version| {
            // The pinned SuperVersion keeps each segment that still has live bytes (I5).
            let live_bytes = LazyCell::new(|| super_version.index().live_bytes());
            let exists = |files: &EventFiles, segment| {
                files.is(super_version)
                    || files.store_number == super_version.number() && live_bytes.contains_key(&segment)
            };
            let encode = |event: &Arc<Event>| {
                let value = |entry: &IndexEntry| match entry.segment() {
                    Some(segment) if !exists(&event.files, segment) => Ok(None),
                    _ => Ok(Some(super_version.read(entry, &event.change.key)?)),
                };
                event.encode(prev_kv, value)?.ok_or(ReadError::Moved)
            };
            events.iter().map(encode).collect()
        })
        .await
    }
}

/// All events that a watch receives for one or more revisions. It reads their values piece by piece, because
/// one revision may be larger than the memory.
pub struct EventReader {
    pub(super) first_revision: u64,
    /// Revision of the last event.
    pub revision: u64,
    /// Sum of [`EncodedEvent::field_len`] of all events.
    pub encoded_len: usize,
    /// Upper bound of the memory that the reader and its watcher keep until the last piece was sent, in
    /// bytes.
    pub memory_bytes: usize,
    /// Whether the events come from the cache. All watches of their revision then share this memory.
    pub is_cached: bool,
    readers: Arc<WatchReaders>,
    prev_kv: bool,
    first: Vec<EncodedEvent>,
    rest: VecDeque<Arc<Event>>,
}

impl EventReader {
    /// Reads the first piece of `events`, which are not empty. A large event from the history is read later,
    /// when the caller has memory for it.
    pub(super) async fn open(
        readers: &Arc<WatchReaders>,
        events: Vec<Arc<Event>>,
        prev_kv: bool,
        is_cached: bool,
    ) -> Result<Self, ReadError> {
        let largest = events.iter().map(|event| event.encoded_len_max(prev_kv)).max();
        let mut reader = Self {
            revision: events.last().map_or(0, |last| last.revision()),
            first_revision: events[0].revision(),
            encoded_len: 0,
            memory_bytes: events.iter().map(|event| event.bytes()).sum::<usize>() + largest.unwrap_or(0),
            is_cached,
            readers: readers.clone(),
            prev_kv,
            first: Vec::new(),
            rest: events.into(),
        };
        if is_cached || reader.rest[0].encoded_len_max(prev_kv) <= PIECE_BYTES {
            reader.first = reader.read_piece().await?;
        }
        let rest = reader.rest.iter().map(|event| event.field_len(prev_kv));
        reader.encoded_len = reader.first.iter().map(EncodedEvent::field_len).chain(rest).sum();
        Ok(reader)
    }

    /// Returns the memory of its list of events, in bytes. Watches do not share it.
    pub fn list_bytes(&self) -> usize {
        self.rest.capacity() * size_of::<Arc<Event>>()
    }

    /// Whether all events were returned.
    pub fn is_done(&self) -> bool {
        self.first.is_empty() && self.rest.is_empty()
    }

    /// Returns the next events. After an error, the client must watch again from its last complete revision.
    pub async fn next_piece(&mut self) -> Result<Vec<EncodedEvent>, ReadError> {
        if self.first.is_empty() {
            self.first = self.read_piece().await?;
        }
        WATCH_EVENTS.inc_by(self.first.len() as u64);
        Ok(std::mem::take(&mut self.first))
    }

    async fn read_piece(&mut self) -> Result<Vec<EncodedEvent>, ReadError> {
        let mut piece = Vec::new();
        let mut bytes = 0;
        while let Some(event) = self.rest.pop_front_if(|event| {
            bytes += event.encoded_len_max(self.prev_kv);
            bytes <= PIECE_BYTES || piece.is_empty()
        }) {
            piece.push(event);
        }
        self.readers.encode(piece, self.prev_kv).await
    }
}
