//! The bad neighbour: a client that misbehaves on purpose, to show that it cannot hurt other clients.
//!
//! The nemesis runs it as a fault, and the process tests run it with each method.

mod attack;
mod http2;
mod requests;
mod run;

pub use attack::{Attack, Protocol, Way};
pub use http2::{GRPC, Http2Connection, Window};
pub use requests::{REQUESTS, Request, expand_template, find_method, grpc_message};
pub use run::{Activity, Neighbour};
