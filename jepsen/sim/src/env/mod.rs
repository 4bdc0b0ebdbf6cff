//! The simulated environment of a node: its machine, its threads and the network.

pub(crate) mod executor;
pub(crate) mod firewall;
pub(crate) mod host;
pub(crate) mod net;
