//! The segmented Raft log of Nezha, which is also its value log.
//!
//! A command is encoded once ([`Command`]) and gets its log index when it is appended. From then on its bytes are the
//! same on the wire, in the log, in sorted value segments and in snapshots. Votes, entries, truncations and purges are
//! written to one sequence of files, and one `fdatasync` covers everything that is queued.
//!
//! Start at [`Log`] (submits and reads), [`Writer`] (group commit), [`mod@format`] (file format) and [`recover`] (table of
//! the recovery cases).
//!
//! Architecture invariant: this crate is synchronous and does not depend on tokio, openraft, rocksdb or prost. All file
//! operations go through [`fs::Fs`].
#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

#[doc(hidden)]
#[macro_use]
pub mod planted;

mod command;
mod copy;
mod entry;
mod entry_cache;
mod error;
pub mod format;
mod frame_reader;
pub mod fs;
mod group_builder;
mod hard_state;
mod ids;
pub mod inspect;
mod log;
mod log_id_list;
mod log_inner;
mod log_state;
mod options;
mod read;
mod record;
pub mod recover;
mod recovery_case;
mod sectors;
mod segment_bytes;
mod segment_content;
mod segment_files;
mod segment_keys;
mod segment_ranges;
mod space_wait;
mod write_queue;
mod writer;

pub use command::{Command, RecordRef};
pub use entry::{Entry, Payload};
pub use error::{DecodeError, Error};
pub use hard_state::HardState;
pub use ids::{LogId, SegmentId, Seq, ValueRef, Vote};
pub use log::Log;
pub use options::Options;
pub use record::{Record, decode_record, encode_record, record_len, verify_record};
pub use recover::RecoveryReport;
pub use recovery_case::RecoveryCase;
pub use segment_bytes::SegmentBytes;
pub use segment_content::SegmentInfo;
pub use segment_keys::{GroupKeys, SegmentKeyReader};
pub use write_queue::SyncCallback;
pub use writer::Writer;
