//! Tests of output, errors and exit codes of the `kvctl` binary, against a real kvd and scripted fakes.
#![allow(
    clippy::unwrap_used,
    reason = "the lint's exception for tests does not reach helpers; a failed unwrap is a failed test"
)]

mod auth;
mod check;
mod cluster;
mod data;
mod exits;
mod gc;
mod lease;
mod load;
mod login;
mod support;
mod terminal;
mod tree;
mod ttl;
mod txn;
mod undo;
