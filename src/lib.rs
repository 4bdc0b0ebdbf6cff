//! The Nezha node, as the library of the program `kvd`.
//!
//! The root of the crate exports what `kvd` uses. [`internals`] exports parts of the node for benchmarks and simulations.
#![forbid(unsafe_code)]

mod bootstrap;
mod cluster_size;
mod compactor;
mod config;
mod data_dir;
mod gc;
mod kubernetes;
mod lease;
mod local;
mod logging;
mod metrics;
mod node;
mod offline;
#[cfg(all(test, debug_assertions))]
mod planted_bugs_test;
mod platform;
mod raft;
mod rate_limiter;
mod server;
mod storage;
#[cfg(test)]
mod test_seeds;
mod watch;

pub use config::{Config, Options};
pub use kubernetes::{SecretsOptions, fill_secrets};
pub use local::{LocalOptions, run_local};
pub use logging::flush_and_exit;
pub use node::exit;
pub use node::{NodeParts, run_process};
pub use offline::{DumpFormat, OfflineError, Recovered, check, dump, recover};

/// Parts of the node for `benches/baselines` and `jepsen/sim`. This interface is not stable.
pub mod internals {
    // Configuration and console output.
    pub use crate::config::{GcMode, HistoryConfig, HistoryMode, Retention, parse_bytes};
    pub use nezha_api::{errln, outln};

    // A node, its Raft, and the interfaces that a simulation replaces.
    pub use crate::node::Node;
    pub use crate::platform::{
        Accept, Accepted, Executor, Io, Platform, SimulatedExecutor, SimulatedNetwork, Transport, Work,
    };
    pub use crate::raft::{RaftHandle, RaftStatus, ServerState};

    // Storage without Raft.
    pub use crate::data_dir::DataDir;
    pub use crate::gc::rewrite;
    pub use crate::storage::history::HistoryReader;
    pub use crate::storage::{
        ApplyContext, HashOptions, Store, StoreError, StoreOptions, SuperVersion, ValueReader, command,
    };

    // The index: its interface, its engines and its entries.
    pub use crate::storage::index::{
        AppliedState, Engine, Index, IndexEntry, IndexEntryMeta, IndexError, IndexView, Lease, MapEngine,
        RocksEngine, RocksOptions, ScanItem, ScanRange, ValueLocation, WriteSet, block_cache,
    };
    pub use nezha_api::etcd::AlarmMember;
}
