//! Implements the storage, network and state machine of openraft, one trait per file. The interface for the server is
//! [`RaftHandle`]. No other module uses openraft. `OPENRAFT.md` lists what openraft requires.
//!
//! Path of a write: [`RaftHandle::propose`] -> openraft -> `log::storage` (append: sets log index and checksum, makes the
//! entry readable, and queues it for the log-writer thread) -> `network` (in parallel) -> `log::reader` (keys and value
//! locations, once they are durable on this node) -> `state_machine` -> callback of the caller.

mod clock;
mod codec;
mod drop_on_blocking;
mod errors;
mod handle;
mod leader_contact;
mod log;
mod membership;
mod network;
mod pending_commit;
mod read_index;
mod remote_records;
mod responder;
mod settings;
mod snapshot;
mod state_machine;
mod status;
mod types;
mod wait_for_space;
mod write_stages;

#[cfg(test)]
mod raft_test;
#[cfg(test)]
mod wait_for_space_test;

pub use errors::{AdminError, EXIT_DATA_REFUSED, ReadError, StartError, WriteError};
pub use handle::{Purgeable, RaftHandle};
pub use log::conflict::EXIT_CONFLICT;
pub use log::force_new_cluster::force_new_cluster;
pub use log::writer::EXIT_LOG_FAILED;
pub use network::{EXIT_REFUSED, PeerIdentity, PeerServer};
pub use openraft::ServerState;
pub use settings::RaftSettings;
pub use status::{MemberDisk, MemberInfo, RaftStatus};
pub use types::{MemberAddrs, NodeId};

planted!(mod "../../jepsen/planted/raft.rs");
