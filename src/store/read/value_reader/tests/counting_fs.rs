//! A file system that counts reads and can simulate a cold cache.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nezha_vlog::fs::{CrashFs, DiskSpace, File, Fs};
use parking_lot::Mutex;

const PAGE_BYTES: u64 = 4096;

/// Counts operations on files.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) opens: AtomicU64,
    pub(super) reads: AtomicU64,
    pub(super) read_bytes: AtomicU64,
    pub(super) sequential_reads: AtomicU64,
    pub(super) prefetches: AtomicU64,
    pub(super) prefetch_bytes: AtomicU64,
    /// Simulates a cold cache: each read waits for the disk.
    cold: AtomicBool,
    /// Whether a cold cache keeps the pages that were prefetched.
    pub(super) keeps_pages: AtomicBool,
}

impl Counts {
    pub(super) fn reset(&self, cold: bool) {
        for count in [
            &self.opens,
            &self.reads,
            &self.read_bytes,
            &self.sequential_reads,
            &self.prefetches,
            &self.prefetch_bytes,
        ] {
            count.store(0, Ordering::Relaxed);
        }
        self.cold.store(cold, Ordering::Relaxed);
    }

    pub(super) fn get(count: &AtomicU64) -> u64 {
        count.load(Ordering::Relaxed)
    }
}

/// A file system that counts operations.
#[derive(Debug, Clone)]
pub(super) struct CountingFs {
    pub(super) fs: CrashFs,
    pub(super) counts: Arc<Counts>,
}

impl CountingFs {
    fn count(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        self.counts.opens.fetch_add(1, Ordering::Relaxed);
        Arc::new(CountingFile {
            file,
            counts: Arc::clone(&self.counts),
            pages: Mutex::default(),
        })
    }
}

impl Fs for CountingFs {
    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.fs.space(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.create(path).map(|file| self.count(file))
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open(path).map(|file| self.count(file))
    }
    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open_write(path).map(|file| self.count(file))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }
    fn len(&self, path: &Path) -> io::Result<u64> {
        self.fs.len(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.fs.remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.remove_dir_all(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.sync_dir(dir)
    }
}

#[derive(Debug)]
struct CountingFile {
    file: Arc<dyn File>,
    counts: Arc<Counts>,
    pages: Mutex<BTreeSet<u64>>,
}

fn pages(offset: u64, len: u64) -> impl Iterator<Item = u64> {
    offset / PAGE_BYTES..(offset + len).div_ceil(PAGE_BYTES)
}

impl File for CountingFile {
    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.file.write_all_vectored_at(bufs, offset)
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.counts.reads.fetch_add(1, Ordering::Relaxed);
        let read = self.file.read_at(buf, offset)?;
        self.counts.read_bytes.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        let is_kept = pages(offset, buf.len() as u64).all(|page| self.pages.lock().contains(&page));
        if self.counts.cold.load(Ordering::Relaxed) && !is_kept {
            Ok(None)
        } else {
            self.read_at(buf, offset).map(Some)
        }
    }
    fn read_sequential(&self, len: usize, offset: u64) -> io::Result<Vec<u8>> {
        self.counts.sequential_reads.fetch_add(1, Ordering::Relaxed);
        self.read_vec_at(len, offset)
    }
    fn prefetch(&self, offset: u64, len: u64) {
        if self.counts.keeps_pages.load(Ordering::Relaxed) {
            self.pages.lock().extend(pages(offset, len));
        }
        self.counts.prefetches.fetch_add(1, Ordering::Relaxed);
        self.counts.prefetch_bytes.fetch_add(len, Ordering::Relaxed);
    }
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}
