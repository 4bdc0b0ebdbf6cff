//! Connects openraft to Nezha's store and network. No other crate uses openraft; the server goes through
//! [`RaftHandle`] and the narrower handles that it hands out. Each of openraft's traits is implemented in its
//! own file, and `OPENRAFT.md` lists what openraft requires of them.
//!
//! A write takes this path:
//!
//! 1. [`RaftWriter::propose`] hands the command to openraft.
//! 2. `log::storage` sets the entry's log index and checksum, makes it readable, and queues it for the
//!    log-writer thread. In parallel, `network` sends it to the followers.
//! 3. Once the entry is committed and durable on this node, `log::reader` returns its keys and value
//!    locations.
//! 4. `state_machine` applies them to the index, and the caller's callback receives the result.
#![forbid(unsafe_code)]

#[macro_use(planted)]
extern crate nezha_vlog;

mod clock;
mod drop_on_blocking;
mod handle;
mod leadership;
mod log;
mod majority_clock;
pub mod metrics;
mod network;
mod settings;
mod snapshot;
mod state_machine;
mod timing;
mod types;

pub use handle::RaftHandle;
pub use handle::leadership::LeaderTransfer;
pub use handle::log_usage::LogRetention;
pub use handle::membership::RaftMembership;
pub use handle::peers::{FollowerSpace, PeerQueries};
pub use handle::reads::RaftReader;
pub use handle::status::{MemberInfo, RaftMonitor, RaftStatus};
pub use handle::writes::RaftWriter;
pub use leadership::contact::LeaderContact;
pub use log::conflict::EXIT_CONFLICT;
pub use log::offline_store::OfflineStore;
pub use log::writer::EXIT_LOG_FAILED;
pub use majority_clock::{MajorityClock, TimeBounds};
pub use network::links::LinkStatus;
pub use network::{AdvertisedAddrs, EXIT_REFUSED, PeerIdentity, PeerServer, call_stream, check_release};
pub use openraft::ServerState;
pub use settings::RaftSettings;
pub use snapshot::{ChunkWriter, IncomingSnapshot, SnapshotRefusal, SnapshotStep, TransferLimits};
pub use state_machine::Applier;
pub use state_machine::health::CORRUPT_ALARM;
pub use state_machine::health::stall::StallCause;
pub use state_machine::recent_writes::WriteOutcome;
pub use timing::Timing;
pub use types::codec::{decode_entries, encode_entries};
pub use types::errors::{AdminError, EXIT_DATA_REFUSED, ReadError, StartError, WriteError};
pub use types::{KnownLeader, MemberAddrs, NodeId, addr_problem};

#[cfg(feature = "testing")]
mod planted_bugs;

#[cfg(test)]
mod tests;
