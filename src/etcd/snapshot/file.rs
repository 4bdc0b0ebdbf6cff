//! Converts one state of the store into an etcd snapshot file. All calls block.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use nezha_api::etcd::UserAddOptions;
use nezha_etcd_snapshot::{Auth, Layout, Lease, Role, Sorter, User, Writer};
use nezha_store::history::HistoryReader;
use nezha_store::index::{IndexEntry, IndexView, ScanRange, decode_entry, put_entry};
use nezha_store::system::auth::AuthState;
use nezha_store::{StoreError, SuperVersion, ValueReader, system};

use super::deadlines::DeadlineLeases;

/// The index entries of a state, in the order of their revisions.
pub(super) struct EtcdFile<'a> {
    view: &'a dyn IndexView,
    /// Each record has the length of a key as u32, the key, its index entry, and the CRC of these.
    sorter: Sorter,
    deadlines: DeadlineLeases,
    /// Length of the longest value.
    pub value_bytes_max: usize,
}

impl<'a> EtcdFile<'a> {
    /// Sorts the index entries of `view`. Calls `before_run` each time before the file of `sorter` grows.
    /// `now_ms` is the time by which deadlines are judged.
    pub fn sort(
        view: &'a dyn IndexView,
        mut sorter: Sorter,
        now_ms: Option<u64>,
        before_run: impl Fn(&Sorter) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut value_bytes_max = 0;
        let mut result = Ok(());
        let mut deadlines = DeadlineLeases::new(now_ms);
        let mut push = |key: Bytes, mut entry: IndexEntry| {
            deadlines.convert(view, &key, &mut entry)?;
            if sorter.is_full() {
                before_run(&sorter)?;
            }
            value_bytes_max = entry.original_len().max(value_bytes_max);
            sorter.push(entry.mod_revision, |record| {
                let start = record.len();
                record.put_u32_le(key.len() as u32);
                record.put_slice(&key);
                put_entry(&entry, record);
                record.put_u32_le(crc32fast::hash(&record[start..]));
            })
        };
        let mut visit = |key, entry| keep_error(&mut result, push(key, entry));
        view.scan_uncached(&ScanRange::all(), &mut visit)
            .map_err(to_io_error)?;
        result.map(|()| Self {
            view,
            sorter,
            deadlines,
            value_bytes_max,
        })
    }

    /// Returns the layout of the file. Reads no values. Fails when `is_canceled` returns true.
    pub fn measure(&mut self, is_canceled: impl Fn() -> bool) -> io::Result<Layout> {
        let mut rows = FilePass::new(self.view, Writer::measure()?);
        self.for_each(|key, entry| {
            if is_canceled() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            rows.put(key, &entry, Bytes::new())
        })?;
        rows.finish(&self.deadlines)
    }

    /// Writes the file. The view must belong to `super_version`.
    pub fn write(
        mut self,
        super_version: Arc<SuperVersion>,
        layout: Layout,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let mut rows = FilePass::new(self.view, Writer::new(out, layout)?);
        let mut values = ValueReader::for_backup(super_version);
        self.for_each(|key, entry| {
            values.push(key, entry);
            rows.put_read_values(&mut values)
        })?;
        values.submit();
        rows.put_read_values(&mut values)?;
        rows.finish(&self.deadlines).map(drop)
    }

    fn for_each(&mut self, mut visit: impl FnMut(Bytes, IndexEntry) -> io::Result<()>) -> io::Result<()> {
        self.sorter.for_each(|record| {
            let (mut record, _) = record
                .split_last_chunk()
                .filter(|(record, crc)| !record.is_empty() && crc32fast::hash(record).to_le_bytes() == **crc)
                .ok_or_else(|| io::Error::other("its temporary file is corrupt; check the disk"))?;
            let key_len = record.get_u32_le() as usize;
            let (key, entry) = record.split_at(key_len);
            visit(
                Bytes::copy_from_slice(key),
                decode_entry(entry).map_err(io::Error::other)?,
            )
        })
    }
}

/// One pass over the rows of the file.
struct FilePass<'a> {
    view: &'a dyn IndexView,
    writer: Writer<'a>,
    deletes_added: bool,
}

impl<'a> FilePass<'a> {
    fn new(view: &'a dyn IndexView, writer: Writer<'a>) -> Self {
        Self {
            view,
            writer,
            deletes_added: false,
        }
    }

    fn put(&mut self, key: Bytes, entry: &IndexEntry, value: Bytes) -> io::Result<()> {
        if entry.mod_revision == self.view.state().revision {
            self.add_deletes()?;
        }
        self.writer.put(entry.key_value(key, value), entry.original_len())
    }

    fn put_read_values(&mut self, values: &mut ValueReader) -> io::Result<()> {
        while let Some((row, value)) = values.pop_value().map_err(to_io_error)? {
            self.put(row.key, &row.entry, value)?;
        }
        Ok(())
    }

    /// Adds the deletes of the last revision, once: etcd accepts a watch from its compacted revision. They
    /// must precede the puts of this revision, which may have the same keys.
    fn add_deletes(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.deletes_added, true) {
            return Ok(());
        }
        let revision = self.view.state().revision;
        for change in HistoryReader::new(self.view).changes(revision..revision + 1) {
            let change = change.map_err(to_io_error)?;
            if change.is_delete {
                self.writer.delete(change.key, revision.cast_signed())?;
            }
        }
        Ok(())
    }

    fn finish(mut self, deadlines: &DeadlineLeases) -> io::Result<Layout> {
        self.add_deletes()?;
        let mut result = Ok(());
        let mut of_deadlines = deadlines.ascending().peekable();
        // The file has the leases in the order of their unsigned ids.
        let mut add = |lease: Lease| {
            let is_earlier = |other: &Lease| other.id.cast_unsigned() < lease.id.cast_unsigned();
            while let Some(earlier) = of_deadlines.next_if(is_earlier) {
                self.writer.lease(earlier)?;
            }
            self.writer.lease(lease)
        };
        let mut visit = |id, lease: system::Lease| keep_error(&mut result, add(Lease { id, ttl: lease.ttl }));
        self.view
            .scan_leases(&mut visit)
            .map_err(to_io_error)
            .and(result)?;
        of_deadlines.try_for_each(|lease| self.writer.lease(lease))?;
        let auth = convert_auth(AuthState::of_view(self.view).map_err(to_io_error)?);
        self.writer
            .finish(self.view.state().revision.cast_signed(), &auth)
    }
}

fn convert_auth(state: AuthState) -> Auth {
    let users = state.users.into_iter().map(|(name, user)| User {
        name,
        options: Some(UserAddOptions {
            no_password: user.password_hash.is_none(),
        }),
        password: user.password_hash.unwrap_or_default().bytes,
        roles: user.roles,
    });
    let roles = state.roles.into_iter().map(|(name, role)| Role {
        name,
        permissions: role.permissions,
    });
    Auth {
        enabled: state.settings.enabled,
        revision: state.settings.revision,
        users: users.collect(),
        roles: roles.collect(),
    }
}

pub(super) fn to_io_error(error: impl Into<StoreError>) -> io::Error {
    io::Error::other(error.into())
}

/// Stores the result of one step of a scan, and stops the scan after an error.
fn keep_error(result: &mut io::Result<()>, step: io::Result<()>) -> ControlFlow<()> {
    *result = step;
    if result.is_ok() {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}
