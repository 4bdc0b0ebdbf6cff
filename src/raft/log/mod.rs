//! The Raft log as openraft sees it: appends, reads, truncation and purge.

pub mod catch_up_limiter;
pub mod conflict;
pub mod offline_store;
pub mod purge_limit;
#[cfg(test)]
mod purge_test;
pub mod reader;
pub mod storage;
pub mod wait_for_space;
#[cfg(test)]
mod wait_for_space_test;
pub mod write_stages;
pub mod writer;
