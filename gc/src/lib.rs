//! The leveled garbage collector of the paper "Nezha" (ICDE 2026), and all decisions about space. The four
//! levels below are our own: the prototype of the paper has one sorted file.
//!
//! # The life of a value
//!
//! 1. **Raft appends it to the log.** The index points into the log segment, so the value is written once.
//!    Sealed log segments are level **L0**. A value may stay there for ever.
//! 2. **Raft purges its entry.** The purge point is never above the flushed index, so a restart does not
//!    replay the entry (I4). A member that lacks it receives a snapshot. The file stays.
//! 3. **A job copies it into a sorted run of L1**, if its segment has much garbage, or if scans read it.
//!    In a store that has outgrown its memory, short values are copied without a scan.
//!    The job syncs the copy, and then relocates the key unless a client has replaced the value (I6).
//!    Only the location changes. Locations are local, so no log entry is needed, and members stay equal.
//! 4. **The old file is deleted** when neither the flushed index nor a reader refers to it (I5).
//! 5. **A job merges the run into L2**, whose segments do not overlap, if scans read too many runs.
//!    Steps 3 and 4 make this safe, too.
//! 6. **A client replaces the value.** It stays live in the history, whose values jobs copy to **L3**. It
//!    becomes garbage when a log entry compacts its revision, so all members drop the same revisions.
//!
//! `docs/internals/invariants.md` defines the invariants I4 to I6.
//!
//! # Where the steps are
//!
//! | Step | Where |
//! |---|---|
//! | Decide about jobs, rates, pins, the purge point and the history | [`policy::decide`] |
//! | Choose the inputs of a job | [`plan::plan`], [`plan::Background`] |
//! | Sort the records of the inputs in limited memory | [`sort::Sorter`] |
//! | Write and read value segments | [`SegmentWriter`], [`ValueSegments`], [`mod@format`] |
//! | Find, copy and relocate live values; needs the index | `src/store/gc/rewrite.rs` |
//! | Delete obsolete files; needs the index | `src/store/gc/obsolete_files.rs` |
//! | Measure the member, and execute the decisions | `src/server/tasks/gc/` |
//!
//! Architecture invariant: this crate is synchronous and does not depend on tokio, openraft, rocksdb or
//! prost. All file operations go through [`nezha_vlog::fs::Fs`].
#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

pub mod plan;
pub mod policy;
pub mod rate_limiter;
mod segment;
pub mod sort;

pub use segment::{Error, SegmentWriter, ValueSegment, ValueSegmentSummary, ValueSegments, format};
