//! Probes of the machine's limits, without a store.

pub(crate) mod disk;
pub(crate) mod echo;
