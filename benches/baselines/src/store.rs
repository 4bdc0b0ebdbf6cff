//! The storage of a node (log, index and value segments) without Raft.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use nezha::NodeParts;
use nezha_gc::plan::{Limits, plan};
use nezha_store::data_dir::DataDir;
use nezha_store::gc::rewrite;
use nezha_store::index::{ScanItem, ScanRange};
use nezha_store::{ApplyContext, Store, StoreError, StoreOptions, ValueReader};
use nezha_vlog::{Command, Entry, LogId, Payload, Writer};
use std::ops::{Bound, ControlFlow};

use crate::data::DataSet;
use crate::sink::Sink;

/// Entries that are written, synced and applied together, as with many concurrent clients.
const GROUP_ENTRIES: usize = 256;
/// Length of the values that fill up the last segment of the log.
const FILLER_BYTES: usize = 1 << 20;
/// Sorts after every key of a data set.
const FILLER_KEY: &[u8] = b"zzz/filler";

/// The storage of one node.
pub struct NodeStore {
    store: Store,
    writer: Writer,
}

impl NodeStore {
    /// Opens or creates the store in `dir` with the settings of a node.
    pub fn open(dir: &Path, cache_bytes: usize) -> anyhow::Result<NodeStore> {
        NodeStore::with(
            dir,
            NodeParts::new(cache_bytes as u64),
            nezha_vlog::Options::default(),
        )
    }

    /// Opens or creates the store in `dir` with other parts, and replays the log.
    pub fn with(dir: &Path, parts: NodeParts, log: nezha_vlog::Options) -> anyhow::Result<NodeStore> {
        fs::create_dir_all(dir)?;
        let data = DataDir::open_on(parts.fs, dir)?;
        let options = StoreOptions {
            inline_value_max: parts.inline_value_max,
            log,
            ..StoreOptions::default()
        };
        let (store, writer, _) = Store::open(Arc::new(data), parts.engine, options)
            .with_context(|| format!("cannot open the store in {}", dir.display()))?;
        let opened = NodeStore { store, writer };
        opened.apply()?;
        Ok(opened)
    }

    /// The store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Writes `data` in random order, then seals the last segment with values of a key that is deleted again.
    pub fn fill(&mut self, data: &DataSet) -> anyhow::Result<()> {
        for group in data.write_order().chunks(GROUP_ENTRIES) {
            let commands = group
                .iter()
                .map(|&number| Command::put(&data.key(number), &data.value(number)));
            self.write(commands.collect())?;
        }
        let segments = self.store.log().segments().len();
        while self.store.log().segments().len() == segments {
            self.write(vec![Command::put(FILLER_KEY, &[0; FILLER_BYTES])])?;
        }
        self.write(vec![Command::delete(FILLER_KEY)])?;
        self.store.flush()?;
        let keys = self.store.index().state().keys;
        ensure!(keys == data.keys, "{keys} keys were written, not {}", data.keys);
        Ok(())
    }

    /// Appends, syncs and applies one group.
    pub fn write(&mut self, commands: Vec<Command>) -> anyhow::Result<()> {
        let first = self.store.log().last_log_id().map_or(1, |last| last.index + 1);
        let entries: Vec<Entry> = (first..)
            .zip(commands)
            .map(|(index, command)| Entry {
                log_id: LogId {
                    term: 1,
                    node: 1,
                    index,
                },
                payload: Payload::Command(command.seal(index)),
            })
            .collect();
        self.store.log().append(entries, Box::new(|_| {}))?;
        while self.writer.step()?.is_some() {}
        self.apply()
    }

    /// Applies all entries of the log that are not applied yet.
    fn apply(&self) -> anyhow::Result<()> {
        let inline_max = self.store.options().inline_value_max;
        loop {
            let next = self
                .store
                .index()
                .state()
                .applied
                .map_or(0, |applied| applied.index + 1);
            let heads = self
                .store
                .log()
                .entries_without_values(next..u64::MAX, inline_max)?;
            if heads.is_empty() {
                return Ok(());
            }
            self.store.apply(heads, &ApplyContext::default())?;
        }
    }

    /// Runs gc until no record in the log is live. The last segment must not have one, as after [`NodeStore::fill`].
    pub fn collect(&mut self) -> anyhow::Result<()> {
        self.purge_and_collect()?;
        let left = self.store.index().live_bytes();
        match left.keys().find(|segment| segment.is_log()) {
            Some(segment) => bail!("live records are left in {segment}"),
            None => Ok(()),
        }
    }

    /// Purges the log and runs gc to its end, as `kvctl gc run` does.
    pub fn purge_and_collect(&mut self) -> anyhow::Result<()> {
        let applied = self.store.flush()?.context("nothing was written")?;
        self.store.log().purge(applied, Box::new(|_| {}))?;
        while self.writer.step()?.is_some() {}
        let limits = Limits::default().manual();
        loop {
            let found = self.store.segment_stats(applied.index)?;
            let Some(job) = plan(&found.segments, found.usage, &limits) else {
                break;
            };
            let done = rewrite(&self.store, &job, found.store, &mut |_| ControlFlow::Continue(()))?;
            ensure!(done.finished, "a collection did not finish: {done:?}");
            self.store.delete_obsolete_files()?;
        }
        Ok(())
    }

    /// Passes up to `limit` rows from `start` on to `sink`, read as by the scans of a server.
    pub fn scan(&self, start: Option<&Bytes>, limit: u64, sink: &mut Sink) -> anyhow::Result<()> {
        let range = ScanRange {
            start: start.map_or(Bound::Unbounded, |key| Bound::Included(key.clone())),
            ..ScanRange::all()
        };
        let super_version = self.store.super_version();
        let mut reader = ValueReader::new(Arc::clone(&super_version));
        let mut left = limit;
        let mut failed = None;
        super_version.index().scan(&range, &mut |item| {
            let ScanItem::Row { key, entry } = item else {
                return ControlFlow::Continue(());
            };
            reader.push(key, entry);
            left -= 1;
            match drain(&mut reader, sink) {
                Ok(()) if left > 0 => ControlFlow::Continue(()),
                Ok(()) => ControlFlow::Break(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            }
        })?;
        reader.submit();
        failed.map_or(Ok(()), Err)?;
        Ok(drain(&mut reader, sink)?)
    }
}

fn drain(reader: &mut ValueReader, sink: &mut Sink) -> Result<(), StoreError> {
    while let Some(row) = reader.pop()? {
        let value = row.value();
        sink.row(row.key, value);
    }
    Ok(())
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
