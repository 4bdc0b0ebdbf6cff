//! Decides when gc runs, and how fast. [`GcWorker`] runs one job at a time, on the files of this node only.
//!
//! The crate `nezha_gc` plans the jobs, and `nezha_store::gc` copies their records.

mod blocking_rate_limiter;
mod rate_controller;
mod reclaim;
mod repair;
mod space_monitor;
mod status;
mod worker;

pub use worker::{GcSettings, GcWorker};
