//! Discovery of the other members, and protection against wiped and outdated data directories.

pub mod announce;
pub mod bootstrap;
mod discovery;
mod error;

pub use error::BootstrapError;
