//! Accepts connections, speaks TLS and HTTP, and routes each call to its handler.

mod authority_filter;
pub mod connection;
mod connection_limit;
mod http2;
pub mod limits;
pub mod listener;
pub mod peer_port;
mod request_body;
pub mod router;
mod socket;
mod upload_window;
mod write_buffer;
