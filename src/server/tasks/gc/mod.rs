//! Measures the space of this node, and executes the decisions of `nezha_gc::policy`. [`GcWorker`] runs one
//! job at a time, on the files of this node only. `nezha_store::gc` copies the records.

mod idle;
mod reclaim;
mod repair;
mod space_monitor;
mod status;
mod worker;

pub use worker::GcWorker;
