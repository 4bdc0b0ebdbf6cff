//! Value segments, the immutable files that GC writes. They hold value records, sorted by key in L1 and L2.
//!
//! Records are copied byte for byte from the log or from other segments, so their original checksums still
//! protect every read. A segment gets its final name only once it is complete and durable, so the directory
//! listing can be trusted after a crash.

mod directory;
mod error;
pub mod format;
mod reader;
mod record_sample;
#[cfg(test)]
mod tests;
mod writer;

pub use directory::ValueSegments;
pub use error::Error;
pub use reader::{ValueSegment, ValueSegmentSummary};
pub use writer::SegmentWriter;
