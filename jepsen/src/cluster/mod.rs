//! The launcher of clusters, for the fault harness and for all tests.
//!
//! A [`Node`] runs one `kvd` process. The nodes of a [`Cluster`] share this machine. In an
//! [`IsolatedCluster`], each node has its own network namespace and disk, into which faults can be injected.

pub mod command;
mod conn;
pub mod disk;
mod isolated;
mod leftovers;
mod loopback;
pub mod net;
mod node;
pub mod process;
pub mod programs;
pub mod tls;
pub mod trace;
mod wait;
pub mod wall_clock;

pub use conn::{CALL_PATIENCE, Conn, assert_refused};
pub use isolated::{Exit, IsolatedCluster, Refused, Spec};
pub use loopback::{Cluster, STEADY_CAMPAIGN, claim_subnet, loopback_host};
pub use net::Network;
pub use net::rules::{ClosedPorts, Side};
pub use node::{CLIENT_PORT, Node, PEER_PORT, STOP_PATIENCE, check};
pub use wait::{SERVING_PATIENCE, block_on, eventually, retry};
