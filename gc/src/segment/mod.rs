//! Value segments: files with value records in key order.
//!
//! Gc copies the records unchanged from the log or from other segments, and every read verifies them. A
//! segment gets its final name only when it is complete and durable, so the directory listing is always
//! right.

mod directory;
mod error;
pub mod format;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use directory::ValueSegments;
pub use error::Error;
pub use reader::{ValueSegment, ValueSegmentSummary};
pub use writer::SegmentWriter;
