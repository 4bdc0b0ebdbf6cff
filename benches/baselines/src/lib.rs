//! The systems that Nezha is compared with. Production code never uses them.
//!
//! [`Baseline`] is a Nezha node with another storage engine; the binary `baseline` runs it as `kvd` runs Nezha.
#![forbid(unsafe_code)]

mod server;
#[cfg(test)]
mod store;

pub use server::{Baseline, Settings, Storage};
