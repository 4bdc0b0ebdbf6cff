//! Decides which member leads: whether there is a leader, when an election starts, and when a leader is
//! replaced. openraft performs the elections.

pub mod backoff;
pub mod contact;
pub mod election_timer;
pub mod rank;
pub mod successor;
pub mod takeover;
