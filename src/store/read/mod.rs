//! Reads of keys and values from a pinned state.

pub mod children;
#[cfg(test)]
mod children_test;
pub mod super_version;
pub mod value_reader;
#[cfg(test)]
mod value_reader_test;
