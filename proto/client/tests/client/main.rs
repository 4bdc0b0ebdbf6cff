//! The Rust client against fake servers in this process.
#![allow(
    clippy::unwrap_used,
    reason = "the lint's exception for tests does not reach helpers; a failed unwrap is a failed test"
)]

mod calls;
mod login;
mod pipeline;
mod scan;
mod session;
mod support;
mod watch;
