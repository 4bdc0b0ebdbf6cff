//! Accepts connections, and keeps any one client from exhausting a member's memory. This crate knows
//! nothing about keys or Raft: it passes each request to the service that its caller provides.
//!
//! - [`transport`] listens and connects, by TCP, by Unix sockets or in a simulated network.
//! - [`port`] speaks TLS and HTTP on the accepted connections, and limits their number.
//! - [`guard`] keeps the peer port for members.
//! - [`memory`] counts what each connection holds, and shares one budget fairly between them.
#![forbid(unsafe_code)]

pub mod guard;
pub mod memory;
pub mod metrics;
pub mod port;
pub mod transport;
