//! Protects the disk and the clients from too much writing: stalls and rejects writes, and limits background
//! rates.

pub mod catch_up_controller;
pub mod rate_limiter;
pub mod write_stall;

pub use write_stall::{Space, WriteController, WriteStallCause, WriteStalls};
