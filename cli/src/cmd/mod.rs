//! One file or folder per command.

pub mod admin;
pub mod auth;
pub mod backup;
pub mod bench;
pub mod data;
