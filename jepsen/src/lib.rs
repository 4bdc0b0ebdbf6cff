//! Fault harness: injects faults into real clusters of `kvd`, records the responses to clients, and checks
//! them. Never links the node.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod neighbour;
pub mod nemesis;
pub mod report;
pub mod run;
pub mod space;
pub mod workload;
