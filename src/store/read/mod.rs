//! Reads of keys and values from a pinned state.

pub mod children;
pub mod cursor;
pub mod pins;
pub mod super_version;
pub mod value_reader;
