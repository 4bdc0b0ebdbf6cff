//! The checks of a history. The documentation of the crate compares them.

pub(crate) mod corruption;
pub(crate) mod durability;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod revisions;
pub(crate) mod scans;
pub(crate) mod sets;
pub(crate) mod transactions;
pub(crate) mod watches;
pub(crate) mod witness;
