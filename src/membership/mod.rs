//! Decides which nodes are members: forms and joins a cluster, and follows the desired number of members.

pub mod bootstrap;
pub mod cluster_size;
pub mod kubernetes;
