//! Commands that read and write keys, leases and the history.

pub mod compact;
pub mod del;
mod expired;
pub mod file;
pub mod get;
pub mod history;
pub mod import;
pub mod lease;
pub mod load;
pub mod lock;
pub mod put;
pub mod scan;
pub mod tree;
pub mod ttl;
pub mod txn;
pub mod undo;
pub mod watch;

/// The default of kvd's `--max-txn-ops`.
const TXN_OPS_DEFAULT: usize = 128;
