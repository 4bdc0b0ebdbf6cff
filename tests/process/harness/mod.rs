//! Shared parts of the process tests. `nezha_jepsen` provides their clusters, workloads and checks.

pub mod collection;
pub mod load;
pub mod membership;
pub mod random;
