//! Export and install of the whole replicated state as a stream of bytes. `raft/snapshot/` transports it.
//!
//! An install builds a staged store next to the live one, and [`crate::Store::install`] switches to it.

pub mod export;
mod format;
pub mod install;
pub mod pins;
pub mod stager;
#[cfg(test)]
pub(crate) mod tests;
