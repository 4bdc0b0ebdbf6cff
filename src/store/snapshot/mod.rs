//! The parts of a Raft snapshot that need no network: a sender pins its log, and a receiver stages a new store.

pub mod pins;
pub mod stager;
#[cfg(test)]
pub(crate) mod stager_test;
