//! Divides a member's memory between its clients, its caches and GC.
//!
//! The clients' share comes first, because the limits on connections and leases follow from it. The index
//! cache and GC get what the worst cases of everything else leave over, so from 2 GiB on the sum fits into
//! the memory. "Node memory" in docs/using/limits.md lists the same sum.

use nezha_connection::memory::ceiling_bytes;

use super::MIB;
use super::options::Config;

/// Memory that no option controls, in bytes: 192 MiB of memtables, 170 MiB of small caches and queues, and
/// the rest for the program itself and its working buffers.
const FIXED_BYTES: u64 = 480 * MIB;

impl Config {
    /// Computes the sizes that the options leave open, for a member with `memory_bytes`.
    pub(super) fn divide_memory(&mut self, memory_bytes: u64) {
        self.memory_bytes = memory_bytes;
        if self.client_memory_bytes == 0 {
            self.client_memory_bytes = (memory_bytes / 8).max(64 * MIB);
        }
        if self.log_cache_bytes == 0 {
            self.log_cache_bytes = default_log_cache_bytes(memory_bytes);
        }
        let spare_bytes = memory_bytes
            .saturating_sub(FIXED_BYTES)
            .saturating_sub(ceiling_bytes(self.client_memory_bytes))
            .saturating_sub(self.log_cache_bytes)
            .saturating_sub(self.watch_cache_bytes);
        // Both keep half of their full share even if nothing is left, since the worst case is rare.
        let gc_bytes = (spare_bytes / 3).clamp(memory_bytes / 16, memory_bytes / 8);
        self.gc_memory_bytes = gc_bytes.clamp(16 * MIB, nezha_store::gc::MEMORY_BYTES_MAX);
        if self.index_cache_bytes == 0 {
            let rest = spare_bytes.saturating_sub(self.gc_memory_bytes);
            self.index_cache_bytes = rest.clamp(memory_bytes / 8, memory_bytes / 4).max(32 * MIB);
        }
    }
}

/// Returns the entry cache limit for a member with `memory_bytes`. From 2 GiB on, it holds all large writes
/// in flight, with space left for a follower that is a few values behind.
pub(super) fn default_log_cache_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes / 16).clamp(32 * MIB, 256 * MIB)
}
