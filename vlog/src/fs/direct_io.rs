//! Writes and reads with direct I/O (`O_DIRECT`), which bypasses the page cache.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use memmap2::{Advice, MmapMut};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use crate::copy::copy;

/// Alignment of a direct write's offset and length. A disk with larger sectors refuses such writes, which
/// then go through the page cache.
const BLOCK_BYTES: u64 = 4 << 10;
/// Largest direct write in bytes, which is the size of a huge page.
const CHUNK_BYTES: usize = 2 << 20;
/// Size and alignment of every direct read in bytes, so a disk that accepts the first read accepts all of
/// them, whatever its sector size. It is kept small because a log sync may have to wait behind it.
const READ_BYTES: u64 = 512 << 10;

/// Writes one file with direct I/O.
///
/// Complete blocks are copied to an aligned buffer and written directly. The bytes before the first and after
/// the last complete block go through the page cache. So the length of the file stays exact, and an append
/// never writes a cached block directly.
#[derive(Debug, Default)]
pub(super) struct DirectIo(Mutex<Option<DirectFile>>);

#[derive(Debug)]
enum DirectFile {
    Open(File, AlignedBuffer),
    /// The file system does not support direct I/O.
    Unsupported,
}

impl DirectIo {
    /// Writes the concatenation of `bufs` at `offset` of `cached`. Returns false if there is no complete
    /// block, or if the file system does not support direct I/O. Any part may be written then, and the caller
    /// must write everything again without it.
    ///
    /// Blocking: until the blocks are at least in the cache of the disk.
    pub(super) fn write_all(&self, cached: &File, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<bool> {
        let end = offset + bufs.iter().map(|buf| buf.len() as u64).sum::<u64>();
        let blocks = offset.next_multiple_of(BLOCK_BYTES)..end / BLOCK_BYTES * BLOCK_BYTES;
        if blocks.is_empty() {
            return Ok(false);
        }
        let mut state = self.0.lock();
        let DirectFile::Open(direct, buffer) = state.get_or_insert_with(|| DirectFile::open(cached)) else {
            return Ok(false);
        };
        let mut source = UnwrittenBuffers { bufs, used: 0 };
        cached.write_all_at(source.fill(buffer.slice(blocks.start - offset)), offset)?;
        let mut at = blocks.start;
        while at < blocks.end {
            let piece = source.fill(buffer.slice(blocks.end - at));
            match direct.write_all_at(piece, at) {
                Ok(()) => at += piece.len() as u64,
                // This is also the error if a short write leaves an unaligned rest. The cached write then
                // returns the actual error.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    *state = Some(DirectFile::Unsupported);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        cached.write_all_at(source.fill(buffer.slice(end - at)), at)?;
        Ok(true)
    }
}

impl DirectFile {
    fn open(cached: &File) -> DirectFile {
        let opened = reopen(cached, OpenOptions::new().write(true));
        opened.map_or(DirectFile::Unsupported, |(file, buffer)| {
            DirectFile::Open(file, buffer)
        })
    }
}

/// Opens the file of `cached` again for direct I/O, even if it was renamed.
fn reopen(cached: &File, options: &mut OpenOptions) -> io::Result<(File, AlignedBuffer)> {
    let file = options
        .custom_flags(OFlags::DIRECT.bits().cast_signed())
        .open(format!("/proc/self/fd/{}", cached.as_raw_fd()))?;
    Ok((file, AlignedBuffer::new()?))
}

/// Reads one file with direct I/O.
#[derive(Debug)]
pub(super) struct DirectReader {
    file: File,
    buffer: AlignedBuffer,
    /// The part of the file that is in the buffer.
    buffered: Range<u64>,
}

impl DirectReader {
    /// Returns `None` if the file system does not support direct I/O.
    pub(super) fn open(cached: &File) -> Option<DirectReader> {
        let (file, buffer) = reopen(cached, OpenOptions::new().read(true)).ok()?;
        let mut reader = DirectReader {
            file,
            buffer,
            buffered: 0..0,
        };
        // Some file systems refuse only the read.
        reader.read_at(&mut [], 0).is_ok().then_some(reader)
    }

    pub(super) fn read_at(&mut self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if !self.buffered.contains(&offset) {
            let start = offset / READ_BYTES * READ_BYTES;
            self.buffered = start..start;
            self.buffered.end += self.file.read_at(self.buffer.slice(READ_BYTES), start)? as u64;
        }
        let Range { start, end } = self.buffered;
        let rest = self.buffer.slice(end - start).get((offset - start) as usize..);
        rest.unwrap_or_default().read(buf)
    }
}

/// A buffer in one huge page, which is contiguous in physical memory. A disk transfers it in a few pieces
/// instead of one for each page of 4 KiB: on a virtual disk, this takes a third of the time.
#[derive(Debug)]
struct AlignedBuffer {
    memory: MmapMut,
    start: usize,
}

impl AlignedBuffer {
    fn new() -> io::Result<AlignedBuffer> {
        // Twice the size of a huge page, so that the mapping always contains an aligned one. Only that page
        // takes memory.
        let memory = MmapMut::map_anon(2 * CHUNK_BYTES)?;
        // Without huge pages, the writes are only slower.
        let _ = memory.advise(Advice::HugePage);
        let start = memory.as_ptr().align_offset(CHUNK_BYTES).min(CHUNK_BYTES);
        Ok(AlignedBuffer { memory, start })
    }

    /// Returns `len` bytes of the buffer, or all if it is shorter.
    fn slice(&mut self, len: u64) -> &mut [u8] {
        let len = usize::try_from(len).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        self.memory
            .get_mut(self.start..self.start + len)
            .unwrap_or_default()
    }
}

/// The buffers that are not written yet.
struct UnwrittenBuffers<'a, 'b> {
    bufs: &'a [IoSlice<'b>],
    /// Number of bytes of the first buffer that are already taken.
    used: usize,
}

impl UnwrittenBuffers<'_, '_> {
    /// Fills `piece` with the next bytes. The caller checks that there are enough.
    fn fill<'p>(&mut self, piece: &'p mut [u8]) -> &'p [u8] {
        let mut filled = 0;
        while let Some(rest) = piece.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            let (first, others) = self
                .bufs
                .split_first()
                .expect("the caller knows the length of its buffers");
            let left = first.get(self.used..).unwrap_or_default();
            let len = left.len().min(rest.len());
            if let (Some(to), Some(from)) = (rest.get_mut(..len), left.get(..len)) {
                copy(to, from);
            }
            filled += len;
            self.used += len;
            if self.used == first.len() {
                self.bufs = others;
                self.used = 0;
            }
        }
        piece
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::super::{Fs, OsFs};
    use super::*;

    /// Bytes that differ between blocks and within them.
    fn bytes(len: usize, seed: usize) -> Vec<u8> {
        (0..len)
            .map(|i| (i.wrapping_mul(31) / 7 + i / 4096 + seed) as u8)
            .collect()
    }

    #[test]
    fn cached_and_direct_writes_to_one_file_can_be_mixed() {
        let dir = tempfile::tempdir().unwrap();
        let file = OsFs.create(&dir.path().join("f")).unwrap();
        let mut whole = Vec::new();
        let lens = [
            1,
            4095,
            4096,
            10_000,
            3 << 20,
            0,
            8191,
            8192,
            1 << 20,
            5,
            (1 << 20) + 12_345,
        ];
        for (turn, len) in lens.into_iter().cycle().take(40).enumerate() {
            let more = bytes(len, turn);
            let bufs: Vec<IoSlice<'_>> = more.chunks(1 + len / 3).map(IoSlice::new).collect();
            let at = whole.len() as u64;
            match turn % 3 {
                0 => file.write_all_vectored_at(&bufs, at).unwrap(),
                _ => file.write_all_uncached_at(&bufs, at).unwrap(),
            }
            whole.extend(more);
            assert_eq!(file.len().unwrap(), whole.len() as u64);
        }
        file.sync_data().unwrap();
        let mut back = vec![0; whole.len()];
        file.read_exact_at(&mut back, 0).unwrap();
        assert!(back == whole, "the file differs from what was written");
    }

    /// Regression: reads were aligned to 4 KiB, so scrubs failed with EINVAL on disks with larger sectors.
    #[test]
    fn direct_reads_are_aligned_for_the_largest_sectors() {
        const SECTOR_BYTES: u64 = 64 << 10;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let whole = bytes((1 << 20) + 5000, 0);
        std::fs::write(&path, &whole).unwrap();
        let mut reader = DirectReader::open(&File::open(&path).unwrap()).unwrap();
        for offset in [600_000, 4096, whole.len() - 1, 70_000, whole.len()] {
            let mut back = [0; 100];
            let len = reader.read_at(&mut back, offset as u64).unwrap();
            assert_eq!(reader.buffered.start % SECTOR_BYTES, 0, "offset {offset}");
            assert_eq!(back.get(..len), whole.get(offset..whole.len().min(offset + 100)));
        }
    }

    #[test]
    fn complete_blocks_bypass_the_page_cache() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let more = bytes(1 << 20, 0);
        let file = std::fs::File::create_new(&path).unwrap();
        let write = |direct_io: &DirectIo, len: usize| {
            let bufs = [IoSlice::new(more.get(..len).unwrap())];
            direct_io.write_all(&file, &bufs, 100).unwrap()
        };
        let direct_io = DirectIo::default();
        assert!(!write(&direct_io, 3000), "no complete block");
        assert!(write(&direct_io, 1 << 20), "the file system supports direct I/O");
        let mut back = [0; 4096];
        let read = OsFs.open(&path).unwrap().try_read_at(&mut back, 8192).unwrap();
        assert_eq!(read, None, "bytes in the page cache");
        assert!(!write(
            &DirectIo(Mutex::new(Some(DirectFile::Unsupported))),
            1 << 20
        ));
    }
}
