//! Decides which nodes are members: forms and joins a cluster, and changes its members.

pub mod bootstrap;
pub mod changes;
pub mod cluster_size;
pub mod kubernetes;
pub mod member_client;
pub mod restore;
