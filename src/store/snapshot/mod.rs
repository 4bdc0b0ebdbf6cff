//! Snapshots, which carry the whole replicated state as a byte stream. This module exports and installs them,
//! and `raft/snapshot/` transports them.
//!
//! An install builds a staged store next to the live one, which stays intact until [`crate::Store::install`]
//! switches over.

mod discard;
pub mod export;
mod format;
pub mod install;
pub mod pins;
pub mod stager;
#[cfg(test)]
pub(crate) mod tests;
