//! Finds and records defects of a store: inconsistent files, corrupt records, differences from other replicas.

pub mod consistency;
#[cfg(test)]
mod corruption_test;
pub mod hash;
#[cfg(test)]
mod hash_test;
pub mod marks;
