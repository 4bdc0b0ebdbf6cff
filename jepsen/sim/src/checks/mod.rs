//! Checks that run while the cluster runs, and the model of the expected state.

pub(crate) mod backup;
pub(crate) mod invariants;
pub(crate) mod many_leases;
pub(crate) mod model;
pub(crate) mod past;
pub(crate) mod revisions;
mod user_model;
pub(crate) mod users;
