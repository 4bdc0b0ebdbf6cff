//! Verifies the checksums of the files of an open index.
//!
//! The open index keeps its manifest and many blocks in memory, so it would not notice their corruption on
//! disk until the next start. We therefore read the files through a second, read-only instance without a
//! cache.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use rocksdb::statistics::Ticker;
use rocksdb::{DB, ReadOptions};

use super::errors::engine_error;
use super::{RocksIndex, RocksOptions, read_state};
use crate::data_dir::FileBudget;
use crate::index::{Index, IndexError};

const READAHEAD_BYTES: usize = 512 << 10;
/// Delay before the second read after EIO, which a network disk also returns during a failover.
const EIO_RETRY_DELAY: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });

impl RocksIndex {
    /// Memory: the filters and top-level index blocks of all files. That is about 2 bytes for each short key,
    /// and up to 1/32 of the files for the longest keys.
    pub(super) fn verify_files(
        &self,
        start: &[u8],
        on_read: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), IndexError> {
        retry_after_eio(|| self.read_files(start, on_read))
    }

    fn read_files(&self, start: &[u8], on_read: &mut dyn FnMut(&[u8], u64)) -> Result<(), IndexError> {
        let failed = |error| engine_error("verify", &self.dir, &error);
        let files = self.db.live_files().map_err(failed)?.len();
        if let Some(limit) = FileBudget::of_process().index
            && files > usize::from(limit)
        {
            return Err(IndexError::Engine {
                op: "verify",
                dir: self.dir.clone(),
                detail: format!("too many files to open: {files}, limit {limit}; raise ulimit -n"),
            });
        }
        let uncached = RocksOptions {
            block_cache_bytes: 0,
            ..RocksOptions::default()
        };
        let mut options = uncached.build();
        options.set_max_open_files(-1);
        options.enable_statistics();
        options.set_max_sequential_skip_in_iterations(u64::MAX);
        options.set_max_file_opening_threads(1);
        let flushed = self.flushed().map(|id| id.index);
        // Fails only if the index is read-only. The second instance keeps all its files open.
        let is_writable = self.db.disable_file_deletions().is_ok();
        let mut open = |is_direct| {
            options.set_use_direct_reads(is_direct);
            DB::open_for_read_only(&options, &self.dir, false)
        };
        // Not every file system supports direct I/O.
        let opened = open(true).or_else(|_| open(false));
        if is_writable {
            self.db.enable_file_deletions().map_err(failed)?;
        }
        let db = opened.map_err(failed)?;
        let mut read_options = ReadOptions::default();
        read_options.set_readahead_size(READAHEAD_BYTES);
        // Compactions read the blocks of dropped buckets too.
        #[expect(deprecated)]
        read_options.set_ignore_range_deletions(true);
        let mut rows = db.raw_iterator_opt(read_options);
        rows.seek(start);
        while let Some((key, value)) = rows.item() {
            on_read(key, (key.len() + value.len()) as u64);
            rows.next();
        }
        rows.status().map_err(failed)?;
        let applied = read_state(&self.dir, |key| db.get(key))?.applied;
        // RocksDB returns no error in these two cases.
        let reason = if options.get_ticker_count(Ticker::BlockChecksumMismatchCount) > 0 {
            "checksum mismatch in the filter or the properties of a table file"
        } else if applied.map(|id| id.index) < flushed {
            "the manifest lacks a flush"
        } else {
            return Ok(());
        };
        Err(IndexError::Corruption {
            file: self.dir.clone(),
            offset: 0,
            reason: reason.to_owned(),
        })
    }
}

/// Checks that no table file is missing or truncated. With a limit on its open files, RocksDB opens only 16
/// of them at its start, and would later report a missing one as an I/O error.
pub(super) fn check_table_files(db: &DB, dir: &Path) -> Result<(), IndexError> {
    let failed = |error| engine_error("open", dir, &error);
    // A compaction may already run.
    db.disable_file_deletions().map_err(failed)?;
    for table in db.live_files().map_err(failed)? {
        let file = dir.join(table.name.trim_start_matches('/'));
        let is_incomplete = match std::fs::metadata(&file) {
            Ok(found) => found.len() < table.size as u64,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if is_incomplete {
            return Err(IndexError::Corruption {
                file,
                offset: 0,
                reason: "table file is missing or truncated".to_owned(),
            });
        }
    }
    db.enable_file_deletions().map_err(failed)
}

/// Repeats `read` once after EIO. A second EIO indicates a bad sector, and is returned as corruption.
fn retry_after_eio(mut read: impl FnMut() -> Result<(), IndexError>) -> Result<(), IndexError> {
    // RocksDB returns EIO only as text, which differs between glibc and musl.
    let is_eio = |detail: &str| detail.contains("Input/output error") || detail.contains("I/O error");
    match read() {
        Err(IndexError::Engine { detail, .. }) if is_eio(&detail) => std::thread::sleep(EIO_RETRY_DELAY),
        other => return other,
    }
    read().map_err(|error| match error {
        IndexError::Engine { dir, detail, .. } if is_eio(&detail) => IndexError::Corruption {
            file: dir,
            offset: 0,
            reason: detail,
        },
        other => other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_table_file_is_found_at_the_start_with_few_open_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = RocksOptions::default().build();
        options.set_max_open_files(20);
        options.set_disable_auto_compactions(true);
        let budget = super::super::own_budget(dir.path()).unwrap();
        let open = || {
            RocksIndex::open_with(
                dir.path(),
                options.clone(),
                &RocksOptions::default(),
                budget.clone(),
            )
        };
        let index = open().unwrap();
        for key in 0..6 {
            index.db.put(crate::index::format::user_key(&[key]), b"").unwrap();
            index.db.flush().unwrap();
        }
        let tables = index.db.live_files().unwrap();
        drop(index);
        for table in tables {
            let file = dir.path().join(table.name.trim_start_matches('/'));
            let bytes = std::fs::read(&file).unwrap();
            std::fs::remove_file(&file).unwrap();
            assert!(matches!(open(), Err(IndexError::Corruption { .. })), "{file:?}");
            std::fs::write(&file, bytes).unwrap();
        }
        assert!(open().is_ok());
    }

    #[test]
    fn a_single_eio_is_no_corruption() {
        let mut failure = Some(IndexError::Engine {
            op: "verify",
            dir: "index".into(),
            detail: "Input/output error".into(),
        });
        retry_after_eio(|| failure.take().map_or(Ok(()), Err)).unwrap();
    }
}
