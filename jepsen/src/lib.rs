//! The fault harness. In the style of [Jepsen](https://jepsen.io), it injects faults into real `kvd`
//! clusters, records what clients observe, and checks that history for violations. It never links the node,
//! so it sees a cluster only from the outside.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod neighbour;
pub mod nemesis;
pub mod random;
pub mod report;
pub mod run;
pub mod space;
pub mod workload;
