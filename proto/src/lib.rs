//! The messages and errors of Nezha's gRPC API. The messages are generated from the .proto files in
//! `schema/`.
//!
//! Applications should depend on `nezha-client` instead, which re-exports them.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod chunks;
#[doc(hidden)]
pub mod codec;
pub mod errors;
pub mod field_count;
#[doc(hidden)]
pub mod import;
mod messages;
mod redacted;

pub use messages::prefix_range;

/// One module for each package.
#[allow(
    missing_docs,
    dead_code,
    clippy::all,
    clippy::pedantic,
    reason = "generated code"
)]
mod generated {
    tonic::include_proto!("api");
}

/// Client API, package `nezha.v1`.
pub use generated::nezha::v1;

/// Messages of the etcd v3 API, packages `authpb`, `etcdserverpb`, `mvccpb`, `v3electionpb` and `v3lockpb`.
pub mod etcd {
    pub use crate::generated::authpb::*;
    pub use crate::generated::etcdserverpb::*;
    pub use crate::generated::mvccpb::*;
    pub use crate::generated::v3electionpb::*;
    pub use crate::generated::v3lockpb::*;
}

/// Requests in the Raft log, package `nezha.log.v1`. Not public.
#[doc(hidden)]
pub use generated::nezha::log::v1 as log;

/// API between members, package `nezha.peer.v1`. Not public.
#[doc(hidden)]
pub use generated::nezha::peer::v1 as peer;

/// The .proto files of the client API, as an encoded `FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Metadata with an encoded [`v1::WriteId`].
pub const WRITE_ID_HEADER: &str = "nezha-write-id-bin";

/// The methods that a node calls before its start is recorded, so that its identity cannot be checked yet.
#[doc(hidden)]
pub const UNCHECKED_PEER_PATHS: [&str; 2] = [
    "/nezha.peer.v1.PeerService/Identify",
    "/nezha.peer.v1.PeerService/AnnounceStart",
];

/// Highest configurable limit on the size of a value, in bytes.
pub const VALUE_BYTES_CEILING: usize = 64 << 20;

/// Maximum size of a gRPC message, in bytes: above [`VALUE_BYTES_CEILING`] plus a scan chunk, so that users
/// get the errors of the API and not those of the transport.
pub const MESSAGE_BYTES_MAX: usize = VALUE_BYTES_CEILING + (4 << 20);

/// Maximum number of submessages that a server decodes from one request. A submessage of two bytes needs more
/// than 100 bytes after decoding. Valid transactions have fewer submessages.
#[doc(hidden)]
pub const SUBMESSAGES_MAX: usize = 100_000;

/// Maximum number of keys of a lease or of a deleted range, which one write of the index must delete. The
/// limit belongs to the format of the log, because all replicas must refuse the same requests.
#[doc(hidden)]
pub const DELETED_KEYS_MAX: u64 = 1_000_000;
/// Maximum sum of the lengths of these keys.
#[doc(hidden)]
pub const DELETED_KEY_BYTES_MAX: u64 = 128 << 20;
/// The feature level from which keys can have deadlines.
pub const DEADLINES_LEVEL: u32 = 8;
/// Interval at which a leader logs its clock, in milliseconds. Below feature level 8, writes have no other
/// time, so their times may be early by this much.
#[doc(hidden)]
pub const CLOCK_INTERVAL_MS: u64 = 1000;

/// Size above which a request has more time than its timeout, in bytes; see [`transfer_time`].
pub const LARGE_REQUEST_BYTES: usize = 64 << 10;

/// Returns the time that a request of `bytes` bytes may take in addition to its timeout: about a minute for
/// each MiB.
pub fn transfer_time(bytes: usize) -> std::time::Duration {
    let seconds = bytes.saturating_sub(LARGE_REQUEST_BYTES) / (16 << 10);
    std::time::Duration::from_secs(seconds as u64)
}
