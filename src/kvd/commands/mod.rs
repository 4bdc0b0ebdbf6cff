//! The commands of `kvd` that run no node.

pub mod certs;
pub mod check_backup;
pub mod local;
pub mod offline;
