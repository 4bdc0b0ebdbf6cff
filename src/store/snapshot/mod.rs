//! Export and import of the whole replicated state as a stream of bytes. `raft/snapshot/` transports it.
//!
//! An import builds a staged store next to the live one, and [`crate::Store::install`] switches to it.

pub mod export;
mod format;
pub mod import;
pub mod pins;
pub mod stager;
#[cfg(test)]
pub(crate) mod tests;
