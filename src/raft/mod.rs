//! Implements the storage, network and state machine of openraft, one trait per file. The interface for the server is
//! [`RaftHandle`]. No other module uses openraft. `OPENRAFT.md` lists what openraft requires.
//!
//! Path of a write: [`RaftHandle::propose`] -> openraft -> `log_storage` (append: sets log index and checksum, makes the
//! entry readable, and queues it for the log-writer thread) -> `network` (in parallel) -> `log_reader` (keys and value
//! locations, once they are durable on this node) -> `state_machine` -> callback of the caller.

mod catch_up_limiter;
mod clock;
mod codec;
mod conflict;
mod drop_on_blocking;
mod errors;
mod force_new_cluster;
mod full_disk;
mod handle;
mod leader_contact;
mod log_reader;
mod log_storage;
mod log_writer;
mod membership;
mod network;
mod pending_commit;
#[cfg(debug_assertions)]
mod planted_bugs;
mod purge_limit;
mod read_index;
mod remote_records;
mod responder;
mod settings;
mod snapshot;
mod state_machine;
mod status;
mod types;
mod upgrade;
mod write_stages;

#[cfg(test)]
mod full_disk_test;
#[cfg(test)]
mod purge_test;
#[cfg(test)]
mod raft_test;

pub use conflict::EXIT_CONFLICT;
pub use errors::{AdminError, EXIT_DATA_REFUSED, ReadError, StartError, WriteError};
pub use force_new_cluster::force_new_cluster;
pub use handle::{Purgeable, RaftHandle};
pub use log_writer::EXIT_LOG_FAILED;
pub use network::{EXIT_REFUSED, PeerIdentity, PeerServer};
pub use openraft::ServerState;
pub use settings::RaftSettings;
pub use status::{MemberDisk, MemberInfo, RaftStatus};
pub use types::{MemberAddrs, NodeId};
