//! Messages between members. `client` sends requests, `server` handles them, and `identity` verifies the
//! other member.

mod appends;
pub mod call_stream;
mod client;
mod connections;
pub mod dead_leader;
pub mod discard_permit;
pub mod fences;
mod identity;
mod inflights;
pub mod links;
pub mod local_state;
mod read_calls;
pub mod read_index;
mod read_quorum;
mod server;

pub(crate) use client::NetworkFactory;
pub use identity::{AdvertisedAddrs, EXIT_REFUSED, PeerIdentity, check_release};
pub use server::PeerServer;
pub(crate) use server::Running;
