//! Fault harness: injects faults into real clusters of `kvd`, records the responses to clients, and checks
//! them. The method is that of [Jepsen](https://jepsen.io). This crate never links the node.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod neighbour;
pub mod nemesis;
pub mod report;
pub mod run;
pub mod space;
pub mod workload;
