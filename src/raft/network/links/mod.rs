//! The links of this member. A *link* is the ability of one member to call another, so it has a direction.
//!
//! `monitor` probes the links, and `state` draws the conclusions. No probe depends on Raft or on a disk: a
//! slow vote is no broken link.

mod failure;
mod monitor;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use monitor::LinkMonitor;
pub use state::LinkStatus;
pub(crate) use state::Links;
