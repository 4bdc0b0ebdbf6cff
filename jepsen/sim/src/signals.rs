//! Signals between the simulation and its clients.

use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;

/// Signals between the simulation and its clients.
#[derive(Default)]
pub struct Signals {
    /// Clients have set up the cluster, and run the workloads.
    pub started: AtomicBool,
    /// Clients must stop.
    pub stop: AtomicBool,
    /// Clients have stopped.
    pub stopped: AtomicBool,
    /// Clients must read everything.
    pub read: AtomicBool,
    /// Members to read from.
    pub members: Mutex<Vec<String>>,
    /// The final reads are complete.
    pub done: AtomicBool,
    /// Failed reads, stalled watches, and other violations that the clients have found.
    pub violations: Mutex<Vec<String>>,
    /// Number of pairs of revisions that were compared.
    pub compared_revisions: AtomicU64,
    /// Number of renewals of the client with many leases.
    pub renewals: AtomicU64,
    /// Number of revocations after which no member has allowed a call that one had allowed before.
    pub revocations: AtomicU64,
}
