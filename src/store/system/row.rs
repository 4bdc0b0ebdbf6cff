//! Typed access to the rows of the system table.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::index::{Index, IndexError, IndexView, PackedList};

/// The value of a row, as a protobuf message. Hashes compare its encoding, so it must not contain a hash map.
/// A new table or field needs a new feature level.
pub(crate) trait SystemRow: Message + Default + fmt::Debug {
    /// Id of the table.
    const TABLE: u8;
    /// Name of the table, for `kvd check` and `kvd dump`.
    const NAME: &str;

    /// Returns the text of a key for `kvd dump`; `None` if the key is invalid.
    fn describe_key(key: &[u8]) -> Option<String>;
}

/// A row as text.
#[derive(Debug, serde::Serialize)]
pub struct RowText {
    /// Name of the table.
    pub table: &'static str,
    /// The key within the table; empty if the table has only one row.
    pub key: String,
    /// The decoded row in its `Debug` format.
    pub value: String,
}

impl fmt::Display for RowText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let space = if self.key.is_empty() { "" } else { " " };
        write!(f, "{}{space}{}: {}", self.table, self.key, self.value)
    }
}

pub(super) fn describe<R: SystemRow>(key: &[u8], value: &[u8]) -> Option<RowText> {
    // The decoder skips unknown fields, which then makes the row shorter.
    let row = R::decode(value)
        .ok()
        .filter(|row| row.encoded_len() == value.len())?;
    Some(RowText {
        table: R::NAME,
        key: R::describe_key(key)?,
        value: format!("{row:?}"),
    })
}

pub(super) fn invalid_row(key: &[u8]) -> IndexError {
    let key = key.escape_ascii().to_string();
    IndexError::InvalidRow { key }
}

fn full_key<R: SystemRow>(key: &[u8]) -> Vec<u8> {
    [&[R::TABLE], key].concat()
}

fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    nezha_api::prefix_range(prefix).1.into()
}

pub(super) fn decode<R: SystemRow>(key: &[u8], value: &[u8]) -> Result<R, IndexError> {
    R::decode(value).map_err(|_| invalid_row(key))
}

/// Returns the row with `key`. `read` is `system_row` of an index or of a view.
pub(super) fn get<R: SystemRow>(
    key: &[u8],
    read: impl FnOnce(&[u8]) -> Result<Option<Bytes>, IndexError>,
) -> Result<Option<R>, IndexError> {
    let key = full_key::<R>(key);
    read(&key)?.map(|value| decode(&key, &value)).transpose()
}

/// Returns the rows whose keys start with `prefix`, in ascending order. `convert` receives the rest of each
/// key, and returns `None` if it is invalid.
pub(super) fn list<R: SystemRow, T>(
    view: &dyn IndexView,
    prefix: &[u8],
    convert: impl Fn(&[u8], R) -> Option<T>,
) -> Result<Vec<T>, IndexError> {
    let mut rows = Vec::new();
    scan(view, prefix, |key, row| {
        rows.push(convert(key, row)?);
        Some(ControlFlow::Continue(()))
    })?;
    Ok(rows)
}

/// Visits the rows that [`list`] returns, until `visit` breaks, or returns `None` for an invalid key.
pub(super) fn scan<R: SystemRow>(
    view: &dyn IndexView,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], R) -> Option<ControlFlow<()>>,
) -> Result<(), IndexError> {
    let start = full_key::<R>(prefix);
    // An exact end, so that the scan does not step over the deleted rows after the prefix.
    let end = prefix_end(&start);
    let mut result = Ok(());
    view.scan_system(&start, &end, &mut |key, value| {
        let row = R::decode(value).ok();
        let flow = row.and_then(|row| visit(&key[start.len()..], row));
        flow.unwrap_or_else(|| {
            result = Err(invalid_row(key));
            ControlFlow::Break(())
        })
    })?;
    result
}

/// The rows that a batch of log entries has read or written. Reads see the earlier writes of the batch.
pub struct SystemBatch<'a> {
    index: &'a dyn Index,
    view: Option<Arc<dyn IndexView + 'a>>,
    slots: BTreeMap<Vec<u8>, CachedRow>,
    /// Writes that reads do not see.
    uncached: PackedList<(Bytes, Option<Bytes>)>,
}

struct CachedRow {
    value: Option<Bytes>,
    is_changed: bool,
}

impl<'a> SystemBatch<'a> {
    /// Creates an empty batch.
    pub fn new(index: &'a dyn Index) -> SystemBatch<'a> {
        SystemBatch {
            index,
            view: None,
            slots: BTreeMap::new(),
            uncached: PackedList::default(),
        }
    }

    /// Returns the view that this batch reads from now on.
    pub fn view(&mut self) -> Result<Arc<dyn IndexView + 'a>, IndexError> {
        Ok(match &mut self.view {
            Some(view) => view.clone(),
            empty => empty.insert(self.index.view()?.into()).clone(),
        })
    }

    /// Returns a row. Reads it from the index at most once.
    pub(super) fn get<R: SystemRow>(&mut self, key: &[u8]) -> Result<Option<R>, IndexError> {
        get(key, |key| {
            if !self.slots.contains_key(key) {
                let value = self
                    .view
                    .as_ref()
                    .map_or_else(|| self.index.system_row(key), |view| view.system_row(key));
                let value = value?;
                let is_changed = false;
                self.slots.insert(key.to_vec(), CachedRow { value, is_changed });
            }
            Ok(self.slots[key].value.clone())
        })
    }

    /// Returns the first key that follows `prefix`, from `start` up to but excluding `end`.
    pub(super) fn first_key<R: SystemRow>(
        &mut self,
        prefix: &[u8],
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<Option<Bytes>, IndexError> {
        let prefix = full_key::<R>(prefix);
        let start = [&prefix, start].concat();
        let end = end.map_or_else(|| prefix_end(&prefix), |end| [&prefix, end].concat());
        let mut slots = self.slots.range::<Vec<u8>, _>(&start..&end);
        let mut first = slots.find_map(|(key, slot)| slot.value.as_ref().map(|_| key.clone()));
        let view = self.view()?;
        view.scan_system(&start, &first.clone().unwrap_or(end), &mut |key, _| {
            // The batch has deleted this row.
            if self.slots.contains_key(key) {
                return ControlFlow::Continue(());
            }
            first = Some(key.to_vec());
            ControlFlow::Break(())
        })?;
        Ok(first.map(|key| Bytes::from(key).slice(prefix.len()..)))
    }

    /// Writes a row; `None` deletes it.
    pub(super) fn set<R: SystemRow>(&mut self, key: &[u8], row: Option<R>) {
        let value = row.map(|row| row.encode_to_vec().into());
        let is_changed = true;
        self.slots
            .insert(full_key::<R>(key), CachedRow { value, is_changed });
    }

    /// Deletes a row that the batch neither reads nor writes otherwise, with little memory.
    pub(super) fn delete_uncached<R: SystemRow>(&mut self, key: &[u8]) {
        self.write_uncached(full_key::<R>(key).into(), None);
    }

    /// Like [`SystemBatch::delete_uncached`], for any write. `key` starts with the id of the table.
    pub(super) fn write_uncached(&mut self, key: Bytes, value: Option<Bytes>) {
        self.uncached.push((key, value));
    }

    /// Returns the changed rows, for [`crate::index::WriteSet`].
    pub(crate) fn into_writes(self) -> PackedList<(Bytes, Option<Bytes>)> {
        let changed = self.slots.into_iter().filter(|(_, slot)| slot.is_changed);
        let mut writes = self.uncached;
        writes.extend(changed.map(|(key, slot)| (key.into(), slot.value)));
        writes
    }
}
