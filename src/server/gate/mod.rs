//! Admits each call, and decides which member runs it.

pub mod call_context;
pub mod forward;
pub mod leader_connection;
pub mod node_state;
mod slow_requests;
pub mod watch_connection;
