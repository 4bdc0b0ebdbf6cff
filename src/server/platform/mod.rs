//! Interfaces for threads and network, which a simulation replaces.
//!
//! The default uses the operating system. A simulation runs everything on one thread, and decides when work
//! runs, what the network does and what the end of a process means.

mod panics;
mod transport;

use nezha_store::Executor;

pub use panics::{Mutex, MutexGuard, is_fatal_panic, isolate, spawn_isolated};
pub use transport::{Accept, Accepted, Io, Listener, SimulatedNetwork, Transport};

/// Threads and network of a node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Platform {
    /// Runs blocking work.
    pub executor: Executor,
    /// Connects and listens.
    pub transport: Transport,
}
