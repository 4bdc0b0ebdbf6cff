//! Interfaces for threads, network and process exit, which a simulation replaces.
//!
//! The default uses the operating system. A simulation runs everything on one thread, and decides when work
//! runs, what the network does and what the end of a process means.

mod transport;

use nezha_store::Executor;

pub use transport::{Accept, Accepted, Io, Listener, SimulatedNetwork, Transport};

/// Threads and network of a node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Platform {
    /// Runs blocking work.
    pub executor: Executor,
    /// Connects and listens.
    pub transport: Transport,
}

/// Writes the queued log lines and ends the process. In a simulation, returns and ends the node soon.
pub fn exit(executor: &Executor, code: i32) {
    if !executor.is_simulated() {
        crate::logging::flush();
    }
    executor.exit(code);
}
