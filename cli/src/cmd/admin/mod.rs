//! Commands that inspect and manage the cluster.

pub mod check;
pub mod clients;
pub(crate) mod each_endpoint;
pub mod gc;
pub mod health;
pub mod leader;
pub mod log_level;
pub mod member;
mod members;
pub mod purge;
pub mod scrub;
pub mod status;
mod statuses;
