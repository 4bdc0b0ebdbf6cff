//! One file or folder per command.

pub mod bench;
pub mod check;
pub mod compact;
pub mod del;
mod each_endpoint;
pub mod gc;
pub mod get;
pub mod health;
pub mod history;
pub mod import;
pub mod leader;
pub mod lease;
pub mod lock;
pub mod log_level;
pub mod member;
pub mod purge;
pub mod put;
pub mod scan;
pub mod status;
pub mod txn;
pub mod watch;
