//! Options of the log.

use std::time::Duration;

use crate::error::Error;

/// Options of the log, among them every limit on its memory (I12).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// Length at which a segment is sealed. Bytes, default 128 MiB, 4 KiB to 2 GiB.
    pub segment_bytes: u64,
    /// Limit of the entry cache. Entries that are not durable yet may exceed it. Bytes, default 32 MiB, 0 to
    /// 64 GiB.
    pub cache_bytes: u64,
    /// Limit of one group. A larger append becomes a group of its own. Bytes, default 8 MiB, 1 to 256 MiB.
    pub group_bytes: u64,
    /// Longest time that a group waits for more entries. It waits only if 16 or more entries are in flight
    /// (submitted, and not known to be committed) and the group has less than half of them. Duration, default
    /// 1 ms, 0 disables waiting.
    pub group_wait: Duration,
    /// If no sync is requested for this time, the writer writes the committed log id that is still queued.
    /// Recovery then knows that the group before it, which may contain the last write of a client, was
    /// durable. Duration, default 100 ms.
    pub idle_wait: Duration,
    /// Groups of at least this length are written with direct I/O: copying a large value into the page cache
    /// costs more CPU than everything else. For shorter groups the additional wait for the disk costs more.
    /// Does not apply to a group that starts in prepared blocks. Bytes, default 256 KiB, at least 1.
    pub uncached_group_bytes: u64,
    /// Minimum number of groups from which the writer decides whether it writes zeros ahead of the next ones:
    /// see [`crate::Log::allow_preparation`]. Groups, default 16.
    pub preparation_sample_groups: u64,
    /// Limit of the cached offset tables of sealed segments. Bytes, default 32 MiB, 0 to 4 GiB.
    pub table_bytes: u64,
    /// Limit of the [`crate::Log::file_cache`]. Files, default 512, 4 to 65536.
    pub open_files: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 128 << 20,
            cache_bytes: 32 << 20,
            group_bytes: 8 << 20,
            group_wait: Duration::from_millis(1),
            idle_wait: Duration::from_millis(100),
            uncached_group_bytes: 256 << 10,
            preparation_sample_groups: 16,
            table_bytes: 32 << 20,
            open_files: 512,
        }
    }
}

impl Options {
    /// Sets the length at which a segment is sealed: [`Options::segment_bytes`].
    pub fn with_segment_bytes(mut self, bytes: u64) -> Options {
        self.segment_bytes = bytes;
        self
    }

    /// Sets the limit of the entry cache: [`Options::cache_bytes`].
    pub fn with_cache_bytes(mut self, bytes: u64) -> Options {
        self.cache_bytes = bytes;
        self
    }

    /// Sets the limit of one group: [`Options::group_bytes`].
    pub fn with_group_bytes(mut self, bytes: u64) -> Options {
        self.group_bytes = bytes;
        self
    }

    /// Sets the longest time that a group waits for more entries: [`Options::group_wait`].
    pub fn with_group_wait(mut self, wait: Duration) -> Options {
        self.group_wait = wait;
        self
    }

    /// Sets the time after which an idle log writes the committed log id: [`Options::idle_wait`].
    pub fn with_idle_wait(mut self, wait: Duration) -> Options {
        self.idle_wait = wait;
        self
    }

    /// Sets the sample size for preparing segments: [`Options::preparation_sample_groups`].
    pub fn with_preparation_sample_groups(mut self, groups: u64) -> Options {
        self.preparation_sample_groups = groups;
        self
    }

    /// Sets the limit of the cached offset tables: [`Options::table_bytes`].
    pub fn with_table_bytes(mut self, bytes: u64) -> Options {
        self.table_bytes = bytes;
        self
    }

    /// Sets the limit of the open segment files: [`Options::open_files`].
    pub fn with_open_files(mut self, files: u64) -> Options {
        self.open_files = files;
        self
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let ranges = [
            ("segment_bytes", self.segment_bytes, 4 << 10, 2 << 30),
            ("cache_bytes", self.cache_bytes, 0, 64 << 30),
            ("group_bytes", self.group_bytes, 1, 256 << 20),
            ("uncached_group_bytes", self.uncached_group_bytes, 1, u64::MAX),
            ("table_bytes", self.table_bytes, 0, 4 << 30),
            ("open_files", self.open_files, 4, 65536),
        ];
        for (name, value, min, max) in ranges {
            if value < min || value > max {
                return Err(Error::OptionRange {
                    name,
                    value,
                    min,
                    max,
                });
            }
        }
        Ok(())
    }
}
