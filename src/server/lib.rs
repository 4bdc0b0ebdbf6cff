//! The servers of the client port and of the peer port. A call passes these folders:
//!
//! 1. `port` accepts the connection, speaks TLS and HTTP, and routes each call to its handler.
//! 2. `http` serves what is not gRPC: metrics, probes, the status page, and the JSON gateway, which
//!    converts its calls to gRPC.
//! 3. `gate` admits the call, and decides which member runs it.
//! 4. `memory` counts the memory that each connection holds, and shares it fairly.
//! 5. `api` has the handlers.

mod api;
mod gate;
mod http;
mod memory;
mod port;

pub use api::Services;
pub use api::etcd::VERSION as ETCD_VERSION;
pub use gate::methods::{Ports, ROWS};
pub use http::ui::StatusPage;
pub use memory::Accountant;
pub use memory::SCAN_THREADS_MAX;
pub use port::connection::PortService;
pub use port::limits::{METRICS_PORT, port_limits, raise_open_files_limit};
pub use port::listener::PortServer;
pub use port::peer_port::{DirContents, PeerPort};
pub use port::router::{AddresseeCheck, PeerRouter, Router};
