//! Garbage collection (GC) of values, and the policy that decides how a member uses its disk space.
//!
//! Nezha leaves each value in the Raft log segment where it arrived, so overwritten and deleted values pile
//! up as garbage, and the live ones are not in key order. GC solves both problems by copying live values into
//! sorted files and deleting the old ones. This is the leveled garbage collector of the paper "Nezha" (ICDE
//! 2026), but the four levels below are our own: the paper's prototype has a single sorted file.
//!
//! # The life of a value
//!
//! 1. **Raft appends it to the log.** The index points into the log segment, so the value is written once.
//!    Sealed log segments form level **L0**, and a value may stay there forever.
//! 2. **Raft purges its entry.** The file stays, but Raft no longer reads the entry, and a member that lacks
//!    it receives a snapshot. The purge point never passes the flushed index, so a restart does not need to
//!    replay the entry either (I4).
//! 3. **A job copies it into a sorted run in L1** once the garbage in its segment, or the credit that scans
//!    have earned for it, pays for the copy. The job syncs the copy and then points the key at it, unless a
//!    client has replaced the value meanwhile (I6). Locations are local to a member, so this needs no log
//!    entry, and the replicas stay equal.
//! 4. **The old file is deleted** when neither the flushed index nor a reader refers to it (I5).
//! 5. **A job merges the run with others into L2** if scans pay for that too. The rules of steps 3 and 4 make
//!    this safe as well.
//! 6. **A client replaces the value.** It stays live in the history, whose values jobs copy to **L3**. It
//!    becomes garbage when a log entry compacts its revision, so all members drop the same revisions.
//!
//! `docs/internals/invariants.md` defines the invariants I4 to I6.
//!
//! # Where to find each step
//!
//! | Step | Where |
//! |---|---|
//! | Decide about jobs, rates, pins, the purge point and the history | [`policy::decide`] |
//! | Decide which copies are paid for | `gc/src/plan/rule.rs`, [`credit::earned`] |
//! | Choose the inputs of a job | [`plan::plan`] |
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

pub mod credit;
pub mod plan;
pub mod policy;
pub mod rate_limiter;
mod segment;
pub mod sort;

pub use segment::{Error, SegmentWriter, ValueSegment, ValueSegmentSummary, ValueSegments, format};
