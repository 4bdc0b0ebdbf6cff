//! The Nezha node, as the library of the program `kvd`.
//!
//! The root of the crate exports what `kvd` uses. [`internals`] exports parts of the node for benchmarks and
//! simulations.
#![forbid(unsafe_code)]

#[macro_use(planted)]
extern crate nezha_vlog;

mod commands;
mod config;
mod logging;
mod membership;
mod metrics;
mod node;
mod node_state;
#[cfg(all(test, debug_assertions))]
mod planted_bugs_test;
mod platform;
mod raft;
mod server;
mod space;
mod tasks;
#[cfg(test)]
#[path = "store/tests/seeds.rs"]
mod test_seeds;
mod watch;

pub use commands::certs::{CertsOptions, write_certificates};
pub use commands::check_backup::{CheckBackupOptions, check_backup};
pub use commands::local::{LocalOptions, run_local};
pub use commands::offline::{DumpFormat, OfflineError, Recovered, check, dump, recover};
pub use config::{Config, Options};
pub use logging::flush_and_exit;
pub use membership::kubernetes::{SecretsOptions, fill_secrets};
pub use node::exit;
pub use node::{NodeParts, run_as_etcd, run_process};

/// Parts of the node for `benches/baselines`, `jepsen/sim` and the tests. This interface is not stable.
pub mod internals {
    // Configuration and console output.
    pub use crate::config::{HistoryConfig, HistoryMode, Retention, parse_bytes};
    pub use nezha_api::{errln, outln};

    // A node, its Raft, and the interfaces that a simulation replaces.
    pub use crate::node::Node;
    pub use crate::platform::{Accept, Accepted, Io, Platform, SimulatedNetwork, Transport};
    pub use crate::raft::{RaftHandle, RaftStatus, ServerState};

    // The table of methods, and the limit of open files.
    pub use crate::server::{Ports, ROWS, raise_open_files_limit};
}
