//! One file or folder per command.

pub mod admin;
pub mod bench;
pub mod data;
