//! The background loops of a node.

pub mod certificate_expiry;
pub mod compactor;
pub mod gc;
pub mod lease_expiry;
