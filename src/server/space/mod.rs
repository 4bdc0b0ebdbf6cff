//! Protects the disk and the clients from too much writing: stalls and rejects writes, and limits background
//! rates.

pub mod catch_up_controller;
pub mod write_admission;

pub use write_admission::{WriteController, WriteStallCause};
