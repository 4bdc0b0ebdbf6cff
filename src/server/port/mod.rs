//! Accepts connections, speaks TLS and HTTP, and routes each call to its handler.

mod authority_filter;
mod connection_limit;
pub mod listener;
pub mod peer_port;
pub mod router;
