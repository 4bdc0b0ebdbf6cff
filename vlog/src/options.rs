//! The log's tuning options and their valid ranges.

use std::time::Duration;

use crate::error::Error;

/// Tuning options for the log, including every limit on its memory use (I12).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// Size at which a segment is sealed, in bytes. Default 128 MiB, range 4 KiB to 2 GiB.
    pub segment_bytes: u64,
    /// Entry cache limit in bytes. Entries that are not yet durable stay cached even beyond it. More than
    /// 32 MiB is used only for large entries that are still needed: see [`crate::Log::trim_cache`]. Default
    /// 32 MiB, at most 64 GiB.
    pub cache_bytes: u64,
    /// Group size limit in bytes. A larger append becomes a group of its own. Default 8 MiB, range 1 byte to
    /// 256 MiB.
    pub group_bytes: u64,
    /// Longest time that a group waits for more entries, to share its sync among them. Default 1 ms; 0
    /// disables waiting.
    ///
    /// A group waits only under load: when at least 16 entries are in flight (submitted, but not known to be
    /// committed) and it holds fewer than half of them.
    pub group_wait: Duration,
    /// How long the durable mark and the committed log id wait to share the sync of a group, before they get
    /// one of their own. Default 100 ms.
    ///
    /// Both prove to recovery that the groups before them, which may hold a client's last write, were
    /// durable.
    pub idle_wait: Duration,
    /// Groups of at least this many bytes are written with direct I/O. Default 256 KiB, at least 1.
    ///
    /// For large values, the copy into the page cache costs more CPU than everything else together. For
    /// smaller groups, the extra wait for the disk outweighs that. A group that starts in prepared blocks
    /// always goes through the page cache.
    pub uncached_group_bytes: u64,
    /// How many groups the writer must sample before it decides whether to write zeros ahead of the next
    /// ones, which makes a [prepared segment](crate::format). Default 16.
    pub preparation_sample_groups: u64,
    /// Cache size for the offset tables of sealed segments, in bytes. Default 32 MiB, at most 4 GiB.
    pub table_bytes: u64,
    /// Most files that the [`crate::Log::file_cache`] keeps open. Default 512, range 4 to 65536.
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

    /// Sets the entry cache size: [`Options::cache_bytes`].
    pub fn with_cache_bytes(mut self, bytes: u64) -> Options {
        self.cache_bytes = bytes;
        self
    }

    /// Sets the group size limit: [`Options::group_bytes`].
    pub fn with_group_bytes(mut self, bytes: u64) -> Options {
        self.group_bytes = bytes;
        self
    }

    /// Sets the longest time that a group waits for more entries: [`Options::group_wait`].
    pub fn with_group_wait(mut self, wait: Duration) -> Options {
        self.group_wait = wait;
        self
    }

    /// Sets how long the durable mark and the committed log id wait for a group: [`Options::idle_wait`].
    pub fn with_idle_wait(mut self, wait: Duration) -> Options {
        self.idle_wait = wait;
        self
    }

    /// Sets the sample size for preparing segments: [`Options::preparation_sample_groups`].
    pub fn with_preparation_sample_groups(mut self, groups: u64) -> Options {
        self.preparation_sample_groups = groups;
        self
    }

    /// Sets the offset table cache size: [`Options::table_bytes`].
    pub fn with_table_bytes(mut self, bytes: u64) -> Options {
        self.table_bytes = bytes;
        self
    }

    /// Sets the open-file limit for segments: [`Options::open_files`].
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
