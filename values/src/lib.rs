//! Value segments, and the planner of the gc jobs that write them. `src/gc/` runs the jobs.
//!
//! A value segment contains value records in key order. Gc copies the records unchanged from the log or from other
//! segments, and every read verifies them. A segment gets its final name only when it is complete and durable, so the
//! directory listing is always right.
//!
//! Start at [`SegmentWriter`], [`ValueSegments`], [`mod@gc_plan`] (chooses the next job) and [`mod@format`] (file format).
//!
//! Architecture invariant: this crate is synchronous and does not depend on tokio, openraft, rocksdb or prost. All file
//! operations go through [`nezha_vlog::fs::Fs`].
#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

mod error;
pub mod format;
pub mod gc_plan;
mod segment_writer;
mod value_segment;
mod value_segments;

#[cfg(test)]
mod segment_test;

pub use error::Error;
pub use segment_writer::SegmentWriter;
pub use value_segment::{ValueSegment, ValueSegmentSummary};
pub use value_segments::ValueSegments;
