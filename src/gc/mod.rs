//! Garbage collection of one node, and the write stalls that keep its files below their space limit.
//!
//! [`GcWorker`] plans and runs one job at a time. A job copies the live records of some segments into value segments, so
//! that the old files can be deleted. Gc works on the files of this node only, and the planner is in the crate `nezha_gc`.

mod blocking_rate_limiter;
mod catch_up_controller;
mod key_batch;
mod live_entries;
mod rate_controller;
mod recheck;
mod rewrite;
mod space_monitor;
mod status;
mod worker;
mod write_stall;

#[cfg(test)]
pub use recheck::Recheck;
pub use rewrite::rewrite;
#[cfg(test)]
pub use rewrite::{GcStep, RewriteStats};
pub use status::{LevelStats, PinnedFile, RunningJob, Status};
pub use worker::{GcSettings, GcWorker};
pub use write_stall::{Space, WriteController, WriteStallCause, WriteStalls};
