//! The read path. A read first pins a consistent state, so that neither apply nor GC can change what it sees.

pub mod children;
pub mod cursor;
pub mod pins;
pub(crate) mod scan_credit;
pub mod super_version;
pub mod tier;
pub mod value_reader;
