//! The leveled garbage collector: its value segments, and the planner of the jobs that write them.
//!
//! Start at [`plan()`](plan::plan), which chooses the next job, and at [`SegmentWriter`], [`ValueSegments`]
//! and [`mod@format`]. A job changes the index, so `src/store/gc/` runs it. `src/server/tasks/gc/` decides
//! when.
//!
//! Architecture invariant: this crate is synchronous and does not depend on tokio, openraft, rocksdb or
//! prost. All file operations go through [`nezha_vlog::fs::Fs`].
#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

pub mod plan;
pub mod rate_limiter;
mod segment;

pub use segment::{Error, SegmentWriter, ValueSegment, ValueSegmentSummary, ValueSegments, format};
