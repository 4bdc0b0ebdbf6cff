//! Runs the jobs that `nezha_gc` plans, and deletes the files that they make obsolete.
//!
//! A job copies the live records of some segments into value segments, and relocates their keys in the index.

#[cfg(test)]
pub(crate) mod gc_test;
mod key_batch;
mod live_entries;
#[cfg(test)]
mod many_segments_test;
pub(crate) mod obsolete_files;
mod recheck;
mod rewrite;
pub(crate) mod segment_stats;

pub use recheck::Recheck;
pub use rewrite::{GcStep, RewriteStats, rewrite};
